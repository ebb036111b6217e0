//! Operator orders: validation of the request, and the form in which orders are displayed.

use seam_cores::policy::overrides::MAX_OVERRIDE_TTL_MS;
use seam_types::core::Now;
use seam_types::model::{Action, InvalidName, NodeName, Order, RailName, WorkloadName};
use serde::{Deserialize, Serialize};

use super::Book;
use super::text::when;

/// Maximum length of a reason, in characters.
pub const MAX_REASON: usize = 200;
/// Minimum lifetime of an order that cancels others, in milliseconds.
const END_MS: u64 = 60_000;
const ACTIONS: &str = "observe, advise, enforce, normal, drain, undrain, take_out or put_back";

/// `POST /v1/orders`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OrderRequest {
    /// The action to take.
    pub action: Action,
    /// The target host. An order that sets a mode applies to every host if this is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<NodeName>,
    /// Limits an order that sets a mode to this class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<WorkloadName>,
    /// The paths to take out or put back: `source>destination`, or one full path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The duration, such as "30m"; at most a week. Optional for an order that cancels another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// The reason, shown to all operators. Optional for an order that cancels another.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// An invalid order.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {detail}")]
pub struct BadOrder {
    /// The field at fault.
    pub field: &'static str,
    /// The value found and the values allowed.
    pub detail: String,
}

impl OrderRequest {
    /// A request with only an action: no target, duration or reason.
    #[must_use]
    pub fn of(action: Action) -> Self {
        Self { action, host: None, class: None, path: None, ttl: None, reason: String::new() }
    }

    /// Builds the order as issued by the agent `by`; `ttl_ms` is the parsed `ttl`. Does not check that the named hosts
    /// and class exist.
    ///
    /// # Errors
    /// A field is missing, out of range, or does not apply to the action.
    pub fn order(&self, by: &NodeName, now: Now, ttl_ms: Option<u64>, book: &Book) -> Result<Order, BadOrder> {
        let bad = |field, detail: String| Err(BadOrder { field, detail });
        let end = self.action.end();
        let reason = self.reason.trim();
        let (host, to, rail) = match (end, &self.host, &self.path) {
            (Action::Unknown, ..) => return bad("action", format!("found an unknown action, allowed {ACTIONS}")),
            (Action::PutBack, None, Some(path)) => {
                parse_path(path).map(|(from, to, rail)| (Some(from), Some(to), rail))?
            }
            (Action::PutBack, _, None) => return bad("path", "found none, allowed source>destination".to_owned()),
            (Action::PutBack, Some(host), _) => {
                return bad(
                    "host",
                    format!("found {host}, allowed none: take_out and put_back name their target in `path`"),
                );
            }
            (_, _, Some(_)) => return bad("path", "found a path, allowed only with take_out or put_back".to_owned()),
            (Action::Undrain, None, _) => return bad("host", "found none, allowed the name of a member".to_owned()),
            (_, host, None) => (host.clone(), None, None),
        };
        if end != Action::Normal
            && let Some(class) = self.class.as_ref()
        {
            return bad("class", format!("found {class}, allowed only with observe, advise, enforce or normal"));
        }
        let length = reason.chars().count();
        let min_length = usize::from(!self.action.is_end());
        if !(min_length..=MAX_REASON).contains(&length) {
            return bad("reason", format!("found {length} characters, allowed {min_length} to {MAX_REASON}"));
        }
        if let Some(control) = reason.chars().find(|letter| letter.is_control()) {
            return bad("reason", format!("found {control:?}, allowed one line of text"));
        }
        let mut order = Order {
            action: self.action,
            host,
            life: None,
            class: self.class.clone(),
            to,
            rail,
            reason: reason.to_owned(),
            by: by.clone(),
            given_ms: book.next_given_ms(now.wall_ms),
            for_ms: 0,
            replaces_until_ms: 0,
        };
        let replaced = book.current(now).filter(|(known, _)| order.covers(known));
        let until_ms = |(known, left_ms): (&Order, u64)| {
            if known.action.is_end() {
                known.replaces_until_ms
            } else {
                known.replaces_until_ms.max(now.wall_ms.saturating_add(left_ms))
            }
        };
        order.replaces_until_ms = replaced.map(until_ms).max().unwrap_or_default();
        order.for_ms = match ttl_ms {
            Some(ms @ 1_000..=MAX_OVERRIDE_TTL_MS) => ms,
            None if self.action.is_end() => {
                // A cancellation may undo only part of a wider order, for example by exempting one host from a
                // mesh-wide mode. Make it last as long as that wider order, which would otherwise apply again when the
                // cancellation expires.
                let is_wider = |known: &Order| known.overlaps(&order) && !order.covers(known) && !known.action.is_end();
                let wider = book.holding(now.mono).filter(|(known, _)| is_wider(known));
                wider.map(|(_, ends)| ends.ms_since(now.mono) + 1).fold(END_MS, u64::max)
            }
            _ => {
                let found = self.ttl.as_ref().map_or_else(|| "none".to_owned(), |ttl| format!("{ttl:?}"));
                return bad("ttl", format!("found {found}, allowed \"1s\" to \"7days\""));
            }
        };
        Ok(order)
    }

    /// The `seamctl` command that gives this order.
    #[must_use]
    pub fn command(&self) -> String {
        let host = self.host.as_ref().map_or("", NodeName::as_str);
        let path = self.path.as_deref().unwrap_or_default();
        let mode = |mode: &str| {
            let whom = if host.is_empty() { "--all".to_owned() } else { format!("--host {host}") };
            format!("mode {mode} {whom}{}", self.class.as_ref().map(|it| format!(" --class {it}")).unwrap_or_default())
        };
        let what = match self.action {
            Action::Observe => mode("observe"),
            Action::Advise => mode("advise"),
            Action::Enforce => mode("enforce"),
            Action::Normal | Action::Unknown => mode("normal"),
            Action::Drain => format!("drain {host}"),
            Action::Undrain => format!("undrain {host}"),
            Action::TakeOut => format!("take-out '{path}'"),
            Action::PutBack => format!("put-back '{path}'"),
        };
        format!("seamctl {what}{}", self.ttl.as_ref().map(|ttl| format!(" --for {ttl}")).unwrap_or_default())
    }
}

/// Parses `source>destination[/rail[/backend]]`. The backend is ignored because a rail has only one.
fn parse_path(path: &str) -> Result<(NodeName, NodeName, Option<RailName>), BadOrder> {
    let ends = |(source, rest): (&str, &str)| {
        let mut parts = rest.splitn(3, '/').map(str::trim);
        let to = parts.next().unwrap_or_default().parse()?;
        Ok::<_, InvalidName>((source.trim().parse()?, to, parts.next().map(str::parse).transpose()?))
    };
    path.split_once('>').and_then(|parts| ends(parts).ok()).ok_or_else(|| {
        let found: String = path.chars().take(120).collect();
        let allowed = "allowed source>destination, or a path as `seamctl paths` prints it; quote it in a shell";
        BadOrder { field: "path", detail: format!("found {found:?}, {allowed}") }
    })
}

/// An order in effect, for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderLine {
    /// The order.
    #[serde(flatten)]
    pub order: Order,
    /// The expiry, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// The order, its expiry and its reason as text.
    pub text: String,
    /// The request that cancels this order; `None` if this order is itself a cancellation.
    pub end: Option<OrderRequest>,
}

impl OrderLine {
    /// Lists the orders in effect. `orders` pairs each order with its remaining time in milliseconds. A cancellation is
    /// listed only while it overlaps an order that is still in effect, and so makes an exception to that order.
    #[must_use]
    pub fn all(orders: &[(Order, u64)], now_ms: u64) -> Vec<Self> {
        let holding = || orders.iter().filter(|(_, left_ms)| *left_ms > 0);
        let counts = |order: &Order| holding().any(|(other, _)| !other.action.is_end() && other.overlaps(order));
        holding().filter(|(order, _)| counts(order)).map(|(order, left_ms)| Self::of(order, now_ms, *left_ms)).collect()
    }

    /// The orders in effect that `new` ends or replaces, in whole or in part.
    pub fn replaced_by(new: &Order, orders: &[(Order, u64)], now_ms: u64) -> Vec<Self> {
        let mut lines = Self::all(orders, now_ms);
        lines.retain(|line| !line.order.action.is_end() && line.order.overlaps(new));
        lines
    }

    /// The line for an order that expires in `left_ms` milliseconds.
    #[must_use]
    pub fn of(order: &Order, now_ms: u64, left_ms: u64) -> Self {
        let until_ms = now_ms.saturating_add(left_ms);
        let path = order.path();
        let text =
            if order.action.is_end() { order.to_string() } else { format!("{order} until {}", when(until_ms, now_ms)) };
        let end = OrderRequest {
            host: if path.is_none() { order.host.clone() } else { None },
            class: order.class.clone(),
            path,
            ..OrderRequest::of(order.action.end())
        };
        let text = if order.reason.is_empty() { text } else { format!("{text}: {}", order.reason) };
        Self { order: order.clone(), until_ms, text, end: (!order.action.is_end()).then_some(end) }
    }
}

/// The response to `POST /v1/orders`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ordered {
    /// The order that took effect.
    pub order: OrderLine,
    /// Target hosts that have not confirmed the order. A stalled host applies it when it resumes; a host whose version
    /// does not support orders never does.
    pub unconfirmed: Vec<NodeName>,
    /// The orders that it ends or replaces, in whole or in part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<OrderLine>,
    /// What else the operator should know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
