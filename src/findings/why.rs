//! Explains how a request was routed: the answer first, and then all attempts and candidates.

mod answer;

use seam_cores::policy;
use seam_types::diagnosis::names;
use serde::{Deserialize, Serialize};

use super::found::Found;

/// `GET /v1/mesh/why`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Why {
    /// A one-line summary.
    pub line: String,
    /// Every attempt and candidate, as `seamctl explain --verbose` prints them.
    pub text: String,
}

/// A request or a decision, in three degrees of detail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// One short sentence.
    pub sentence: String,
    /// A summary whose first five lines say where the request went, where its time went, and what it avoided.
    pub answer: String,
    /// Every attempt and candidate.
    pub details: String,
}

impl Explanation {
    /// Explains the newest request that was found for `id`, or else the newest decision.
    ///
    /// # Errors
    /// A message for the operator, if nothing was found.
    pub fn of(id: &str, found: &Found) -> Result<Self, String> {
        let not_asked = format!("not searched (no response): {}", names(&found.not_asked));
        let (sentence, mut lines) = match (found.requests.first(), found.decisions.last()) {
            (Some(request), _) => (answer::sentence(request), answer::of_request(request, &found.decisions)),
            (None, Some(record)) => (policy::explain::conclusion(record), answer::of_decision(record)),
            (None, None) => {
                let not_asked = if found.not_asked.is_empty() { String::new() } else { format!("; {not_asked}") };
                return Err(format!(
                    "found no request or decision with id {id}; each agent keeps only its newest 10,000{not_asked}. A \
                     request's id is in the x-request-id header of its response"
                ));
            }
        };
        if found.requests.len() > 1 {
            lines.push(format!("this is the newest of {} requests with this id", found.requests.len()));
        }
        if !found.not_asked.is_empty() {
            lines.push(not_asked);
        }
        let requests = found.requests.iter().map(seam_router::explain);
        let all = requests.chain(found.decisions.iter().map(|record| policy::explain::explain(record)));
        Ok(Self { sentence, answer: lines.join("\n  ") + "\n", details: all.map(|text| text + "\n").collect() })
    }

    pub fn into_why(self) -> Why {
        Why { line: self.sentence, text: format!("{}\n{}", self.answer, self.details) }
    }
}
