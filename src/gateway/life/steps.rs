//! What a request's life consists of: steps, how each went, and why an engine gave no answer.

use std::fmt;

use super::super::fleet::Chosen;
use crate::core::Mono;
use crate::model::{DecisionId, LeaseId, NodeName};

/// Where a request may decode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The decode host.
    pub node: NodeName,
    /// Its place there; none where its class is only observed, or no agent could be asked.
    pub lease: Option<LeaseId>,
    /// The decision that says why.
    pub decision: Option<DecisionId>,
    /// Why that one: the decision's outcome, or words where none was made.
    pub why: String,
}

/// Why a prefill host's agent named no place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoPlace {
    /// It found none, in its own words.
    Refused(String),
    /// It does not answer.
    Silent,
}

/// What to do next. Each step is told how it went.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Ask the prefill host's agent for a place, before anything is computed there.
    Place {
        /// Who computes the prompt.
        prefill: Chosen,
    },
    /// Have the prompt computed, and ask for a place meanwhile if there is none yet.
    Prefill {
        /// By whom.
        prefill: Chosen,
        /// Whether the place is known.
        is_placed: bool,
    },
    /// Have the answer given, from the KV that is at `prefill`.
    Decode {
        /// Where the KV is.
        prefill: Chosen,
        /// Who answers.
        place: Place,
        /// Its engine.
        url: String,
    },
    /// Send both legs at once, and say [`Life::handed_over`](super::Life::handed_over) when the first has ended well.
    /// Its failure is told as that of [`Step::Prefill`], the other's as that of [`Step::Decode`].
    Together {
        /// Who computes the prompt.
        prefill: Chosen,
        /// Who answers.
        place: Place,
        /// Its engine.
        url: String,
    },
    /// Have one engine do all of it, with a place that is asked for.
    Alone {
        /// Which.
        host: Chosen,
    },
    /// Wait until something changes, at most until then.
    Wait(Mono),
    /// Give up.
    Refuse(Refusal),
}

/// How a step went. What was answered ends the life, and is not told.
#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    /// Of [`Step::Place`].
    Placed(Result<Place, NoPlace>),
    /// Of [`Step::Prefill`]; the place where it was asked for.
    Computed(Result<(), Failure>, Option<Result<Place, NoPlace>>),
    /// Of [`Step::Decode`] and [`Step::Alone`], before the first byte of an answer.
    Failed(Failure),
    /// Of [`Step::Alone`]: its host has no room, in its own words.
    NoRoom(String),
    /// Of [`Step::Wait`].
    Waited,
}

/// Why an engine gave no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Nobody took the request.
    Unreached(String),
    /// The connection broke.
    Broken(String),
    /// It answered that it cannot.
    Unable(String),
    /// It answered that it has too much to do.
    Busy(String),
    /// It has no such route.
    Absent(String),
    /// It took the request, and will not answer.
    Lost(String),
    /// It computed the prompt, and handed over no KV.
    NoKv,
    /// It offers its KV where no other host can fetch it.
    Hidden(String),
}

impl Failure {
    /// A word for metrics.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Unreached(_) | Self::Broken(_) => "broken",
            Self::Unable(_) => "unable",
            Self::Busy(_) => "busy",
            Self::Absent(_) => "absent",
            Self::Lost(_) => "lost",
            Self::NoKv => "no_kv",
            Self::Hidden(_) => "hidden",
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreached(how)
            | Self::Broken(how)
            | Self::Unable(how)
            | Self::Busy(how)
            | Self::Absent(how)
            | Self::Lost(how)
            | Self::Hidden(how) => how,
            Self::NoKv => {
                "it handed over no KV: start vLLM with --kv-transfer-config and a connector such as NixlConnector"
            }
        })
    }
}

/// What a client gets that no engine answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The HTTP status.
    pub status: u16,
    /// A stable word for it.
    pub code: &'static str,
    /// What happened and what to do.
    pub message: String,
    /// When to come again, in seconds.
    pub retry_after_s: Option<u64>,
}
