//! Validates a decode engine's capacity report and passes it to the ledger.

use seam_config::CapacityKind;
use seam_cores::ledger::{self, EngineWord};
use seam_types::api::{CapacityReport, Done};

use super::{Service, ServiceError, done};
use crate::clock::wall_ms;
use crate::settings::{MAX_AHEAD_MS, MAX_SESSIONS};

impl Service {
    /// Accepts a decode engine's capacity report.
    ///
    /// # Errors
    /// Bad input, or this node is not a decode host.
    pub async fn capacity(&self, report: CapacityReport) -> Result<Done, ServiceError> {
        let inner = self.inner()?;
        if inner.parts.hosted.get().is_some() {
            let why = "[engine] is configured: this agent polls the engine itself and accepts no capacity reports";
            return Err(ServiceError::Conflict(why.to_owned()));
        }
        if let Some(found) = report.token_time_ms.filter(|ms| !(ms.is_finite() && *ms >= 0.0)) {
            let detail = format!("found {found}, allowed a finite number of at least 0");
            return Err(ServiceError::BadInput { field: "token_time_ms", detail });
        }
        if let Some(max) = report.max_sessions
            && !(1..=MAX_SESSIONS).contains(&max)
        {
            let detail = format!("found {max}, allowed 1 to {}", MAX_SESSIONS);
            return Err(ServiceError::BadInput { field: "max_sessions", detail });
        }
        if report.active_sessions > MAX_SESSIONS {
            let detail = format!("found {}, allowed 0 to {}", report.active_sessions, MAX_SESSIONS);
            return Err(ServiceError::BadInput { field: "active_sessions", detail });
        }
        if let Some(as_of) = report.as_of
            && as_of > wall_ms().saturating_add(MAX_AHEAD_MS)
        {
            let detail = format!("found {as_of}, allowed milliseconds since the Unix epoch, not in the future");
            return Err(ServiceError::BadInput { field: "as_of", detail });
        }
        if inner.config.borrow().decode.as_ref().is_some_and(|decode| decode.capacity_kind() == CapacityKind::Static) {
            let why = "decode.engine.kind is \"static\": leases count as sessions, and no reports are accepted";
            return Err(ServiceError::Conflict(why.to_owned()));
        }
        let word = EngineWord {
            active_sessions: report.active_sessions,
            max_sessions: report.max_sessions,
            kv_bytes_free: report.kv_bytes_free,
            token_time_ms: report.token_time_ms,
            adopted: report.adopted,
            as_of_ms: report.as_of,
            started_ms: report.started,
        };
        let changed = inner.request_ledger(move |key| ledger::Input::Engine { key, word }).await?;
        Ok(done(changed, "accepted".to_owned(), "ignored: a later report was already accepted".to_owned()))
    }
}
