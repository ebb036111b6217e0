//! Operator overrides of the state of a path or host.

use seam_config::parse_duration;
use seam_cores::policy;
use seam_cores::policy::overrides::{MAX_OVERRIDE_TTL_MS, MAX_OVERRIDES, Override, OverrideTarget};
use seam_findings::Kind;
use seam_types::api::{Done, OverrideLine, OverrideRequest};

use super::{Service, ServiceError, done, overloaded};
use crate::clock::wall_ms;
use crate::store::Event;

/// Maximum length of a reason, in characters.
const MAX_REASON: usize = 500;

impl Service {
    /// Sets an override, replacing any earlier one on the same target.
    ///
    /// # Errors
    /// Bad input, a path that an order has taken out, or too many overrides.
    pub(crate) async fn set_override(&self, request: OverrideRequest) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        let target = target_of(&request.target)?;
        let ttl_ms = match parse_duration(&request.ttl) {
            Ok(ttl) => u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            Err(detail) => return Err(ServiceError::BadInput { field: "ttl", detail: detail.to_string() }),
        };
        if !(1..=MAX_OVERRIDE_TTL_MS).contains(&ttl_ms) {
            let detail = format!("found {:?}, allowed \"1ms\" to \"7days\"", request.ttl);
            return Err(ServiceError::BadInput { field: "ttl", detail });
        }
        let reason = request.reason.trim().to_owned();
        let length = reason.chars().count();
        if !(1..=MAX_REASON).contains(&length) {
            let detail = format!("found {length} characters, allowed 1 to {MAX_REASON}");
            return Err(ServiceError::BadInput { field: "reason", detail });
        }
        if let OverrideTarget::Path(path) = &target
            && let Some((order, _)) = inner.parts.console.orders.book().takes_out(inner.cores.clock.now().mono, path)
        {
            return Err(ServiceError::Conflict(format!(
                "{order} by an order: cancel it first with `seamctl put-back`"
            )));
        }
        let said = Override { target: target.clone(), state: request.state, reason: reason.clone() };
        if !inner.request_policy_change(move |key| policy::Input::Override { key, said, ttl_ms }).await? {
            inner.cores.metrics.dropped("overrides");
            return Err(ServiceError::Overloaded { what: "the table of overrides", limit: MAX_OVERRIDES });
        }
        let ts = wall_ms();
        let state = Some(request.state);
        inner.parts.store.publish(&Event::Override { ts, target: &target, state, reason: Some(&reason) });
        let text = format!(
            "{target} counts as {} on {}: {}",
            request.state,
            inner.node,
            reason.replace(char::is_control, " ")
        );
        inner.parts.console.history.record(&inner.node, Kind::Order, text);
        tracing::warn!(%target, state = %request.state, ttl_ms, %reason, "override set");
        let matches_a_path = match &target {
            OverrideTarget::Path(path) => self.rail_paths().await?.iter().any(|line| line.path == *path),
            OverrideTarget::Node(node) => self.rail_paths().await?.iter().any(|line| line.path.destination == *node),
        };
        let unmet = if matches_a_path { "" } else { "; it matches no known path of this node" };
        Ok(Done { changed: true, detail: format!("{target} counts as {} for {ttl_ms} ms{unmet}", request.state) })
    }

    /// Withdraws an override.
    ///
    /// # Errors
    /// Bad input. A missing override is not an error.
    pub(crate) async fn withdraw_override(&self, target: &str) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        let target = target_of(target)?;
        let withdrawn = target.clone();
        let changed =
            inner.request_policy_change(move |key| policy::Input::Withdraw { key, target: withdrawn }).await?;
        if changed {
            let event = Event::Override { ts: wall_ms(), target: &target, state: None, reason: None };
            inner.parts.store.publish(&event);
            let text = format!("override of {target} withdrawn on {}", inner.node);
            inner.parts.console.history.record(&inner.node, Kind::Order, text);
            tracing::warn!(%target, "override withdrawn");
        }
        Ok(done(changed, format!("override of {target} withdrawn"), format!("{target} was not overridden")))
    }

    /// The overrides in effect.
    ///
    /// # Errors
    /// The agent is overloaded or shutting down.
    pub async fn overrides(&self) -> Result<Vec<OverrideLine>, ServiceError> {
        let policy = self.inner()?.cores.policy.get().ok_or(ServiceError::ShuttingDown)?;
        let read = policy.read(move |core, now| core.overrides().list(now.mono).map(override_line).collect()).await;
        read.map_err(|full| overloaded("policy", full))?.ok_or(ServiceError::ShuttingDown)
    }
}

/// Converts an override and its remaining milliseconds.
pub(super) fn override_line((entry, expires_in_ms): (Override, u64)) -> OverrideLine {
    OverrideLine { target: entry.target.to_string(), state: entry.state, reason: entry.reason, expires_in_ms }
}

fn target_of(text: &str) -> Result<OverrideTarget, ServiceError> {
    let allowed = "allowed a path as `seamctl paths` prints it (source>destination/rail/backend), or a node's name";
    let shown: String = text.chars().take(120).collect();
    text.parse().map_err(|_| ServiceError::BadInput { field: "target", detail: format!("found {shown:?}, {allowed}") })
}
