//! The requests that failed at a gateway in the last minute.

use seam_types::diagnosis::{Fault, Topic, names};
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::text::counted;

/// One gateway's requests that ended in the last minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failures {
    pub requests: u64,
    /// The requests that ended with a 5xx status or a broken response. Client errors and disconnects do not count.
    pub failed: u64,
    pub last: Option<LastFailure>,
}

/// A gateway's most recent failed request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastFailure {
    pub age_ms: u64,
    pub error: String,
    /// The request's id; `None` if the request was rejected before it had a record.
    pub request_id: Option<String>,
}

impl Failures {
    /// Sums up the gateways' failures. Returns `None` if no request has failed.
    pub fn fault<'a>(gateways: impl IntoIterator<Item = (&'a NodeName, &'a Failures)>) -> Option<Fault> {
        let failing: Vec<_> = gateways.into_iter().filter(|(_, it)| it.failed > 0).collect();
        let sum = |of: fn(&Failures) -> u64| failing.iter().map(|(_, it)| of(it)).fold(0, u64::saturating_add);
        let failed = sum(|it| it.failed);
        let requests = sum(|it| it.requests);
        let last = failing.iter().filter_map(|(_, it)| it.last.as_ref()).min_by_key(|last| last.age_ms);
        let error = last.map(|last| format!("last error: {}", last.error)).unwrap_or_default();
        let next = match last.map(|last| &last.request_id) {
            Some(Some(id)) => format!("run seamctl explain {}", shell_argument(id)),
            Some(None) => "see the gateway's log".to_owned(),
            None => "run seamctl explain with the x-request-id of a failed request".to_owned(),
        };
        let all = counted(requests, "request");
        let gateways = names(failing.iter().map(|(node, _)| node));
        if failed == 0 {
            return None;
        }
        let found =
            Fault::note(Topic::Failures, format!("{failed} of {all} failed in the last minute at {gateways}"), next);
        // The alert `SeamGatewayFailures` uses the same threshold.
        let is_critical = failed >= 3 && failed.saturating_mul(50) > requests;
        Some(Fault { is_critical, ..found.with_figures(error).with_alert("SeamGatewayFailures") })
    }
}

/// Quotes a request id for a shell. Clients choose these ids, and operators paste the suggested command.
fn shell_argument(id: &str) -> String {
    let separator = if id.starts_with('-') { "-- " } else { "" };
    // Quoting fails only for a NUL byte, which no header has.
    format!("{separator}{}", shlex::try_quote(id).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ids_are_safe_to_paste() {
        assert_eq!(shell_argument("g0.17.g3"), "g0.17.g3");
        assert_eq!(shell_argument("--agent"), "-- --agent");
        assert_eq!(shell_argument("a'; $(b)"), r#""a'; "'$(b)'"#);
    }
}
