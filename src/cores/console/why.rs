//! Explains how a request was routed.

use serde::{Deserialize, Serialize};

use super::refusals::passed_over;
use super::text::names;
use crate::cores::console::found::Found;
use crate::cores::{policy, routing};

/// `GET /v1/mesh/why`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Why {
    /// A one-line summary.
    pub line: String,
    /// Every attempt and candidate, as `seamctl explain` prints them.
    pub text: String,
}

impl Why {
    /// Explains the requests and decisions found for `id`.
    ///
    /// # Errors
    /// A message for the operator, if nothing was found.
    pub fn of(id: &str, found: &Found) -> Result<Self, String> {
        let not_asked = match &found.not_asked[..] {
            [] => String::new(),
            hosts => format!("; not searched (no response, or an older version): {}", names(hosts)),
        };
        let request = found.requests.first().map(routing::summarize);
        let decision = found.decisions.last().map(|record| {
            let others = Some(passed_over(record)).filter(|others| !others.is_empty());
            let others = others.map(|others| format!("; not chosen: {others}")).unwrap_or_default();
            format!("{}{others}", policy::explain::conclusion(record))
        });
        let parts: Vec<String> = request.into_iter().chain(decision).collect();
        if parts.is_empty() {
            return Err(format!(
                "found no request or decision with id {id}; each agent keeps only its newest 10,000{not_asked}. A \
                 request's id is in the x-request-id header of its response"
            ));
        }
        let requests = found.requests.iter().map(routing::explain);
        let all = requests.chain(found.decisions.iter().map(|record| policy::explain::explain(record)));
        Ok(Self { line: parts.join("; ") + &not_asked, text: all.map(|text| text + "\n").collect() })
    }
}
