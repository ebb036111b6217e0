//! Why a request went where it did.

use serde::{Deserialize, Serialize};

use super::refusals::passed_over;
use super::words::names;
use crate::api::Found;
use crate::{policy, routing};

/// `GET /v1/mesh/why`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Why {
    /// In one line.
    pub line: String,
    /// Each try and each candidate, as `seamctl explain` says them.
    pub text: String,
}

impl Why {
    /// Of what was found under `id`.
    ///
    /// # Errors
    /// Nothing was, in words.
    pub fn of(id: &str, found: &Found) -> Result<Self, String> {
        let not_asked = match &found.not_asked[..] {
            [] => String::new(),
            hosts => format!("; not asked, since they do not answer or are older: {}", names(hosts)),
        };
        let request = found.requests.first().map(routing::summarize);
        let decision = found.decisions.last().map(|record| {
            let others = Some(passed_over(record)).filter(|others| !others.is_empty());
            let others = others.map(|others| format!("; not {others}")).unwrap_or_default();
            format!("{}{others}", policy::explain::conclusion(record))
        });
        let said: Vec<String> = request.into_iter().chain(decision).collect();
        if said.is_empty() {
            return Err(format!(
                "no agent knows a decision or a request {id}: each remembers its newest 10,000{not_asked}. A \
                 request goes by the header x-request-id of its answer"
            ));
        }
        let requests = found.requests.iter().map(routing::explain);
        let all = requests.chain(found.decisions.iter().map(|record| policy::explain::explain(record)));
        Ok(Self { line: said.join("; ") + &not_asked, text: all.map(|text| text + "\n").collect() })
    }
}
