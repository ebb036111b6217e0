//! Faults, and the sentences that they become.
//!
//! ```text
//! routers, probes, NICs, paths ──▶ Fault ──▶ merged by site and symptom ──▶ Diagnosis: line, evidence, advice
//! ```

mod fault;
mod site;
mod symptom;
mod words;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use fault::{Fault, Sensor};
pub use site::{Ends, Site};
pub use symptom::{Cause, Lateness, Suspicion, Symptom, Trouble};
pub use words::CHECK_GPU;

/// What a problem is about, ordered by the harm to clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    /// This member is outside its mesh, so it can say nothing about the rest.
    Membership,
    Output,
    /// An engine fails the requests that it gets, although it passes its health check.
    Errors,
    /// Path scoring keeps requests away from hosts that have capacity.
    PathScoring,
    Admission,
    /// A fault that agents have found on the KV network. It comes before `Paths`, because it is the cause of what the
    /// paths show.
    KvNetwork,
    Paths,
    /// An engine or host is down, which every router notices.
    Host,
    Speed,
    /// A problem in an agent itself.
    Agent,
    /// Requests have failed. This comes after the topics that can be the cause.
    Failures,
    /// A class misses its targets.
    Targets,
    Capacity,
    /// Evidence is missing.
    Unmeasured,
    /// Something looks unusual, but may be intended.
    Hint,
    #[default]
    #[serde(other)]
    Other,
}

/// A fault with its words. Members send each other both, so that a member which does not know the symptom can still
/// show it. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnosis {
    /// The faulty part and its symptom, in one short line.
    pub line: String,
    /// The figures or the error behind it; may be empty.
    pub evidence: String,
    /// What to do; may be empty.
    pub advice: String,
    #[serde(flatten)]
    pub fault: Fault,
}

impl From<Fault> for Diagnosis {
    fn from(mut fault: Fault) -> Self {
        Self { line: fault.line(), advice: fault.advice(), evidence: std::mem::take(&mut fault.figures), fault }
    }
}

impl From<Diagnosis> for Fault {
    fn from(Diagnosis { line, evidence, advice, mut fault }: Diagnosis) -> Self {
        if fault.symptom == Symptom::Unknown {
            fault.symptom = Symptom::Note { line, advice };
            // The line already gives the start.
            fault.since_ms = None;
        }
        fault.with_figures(evidence)
    }
}

/// All three texts as one sentence.
impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.line)?;
        if !self.evidence.is_empty() {
            write!(f, " ({})", self.evidence)?;
        }
        if !self.advice.is_empty() {
            write!(f, ": {}", self.advice)?;
        }
        Ok(())
    }
}

/// Lists the first few items and counts the rest.
pub fn names<T: ToString>(all: impl IntoIterator<Item = T>) -> String {
    const NAMED: usize = 3;
    let mut all = all.into_iter();
    let first: Vec<String> = all.by_ref().take(NAMED).map(|one| one.to_string()).collect();
    match all.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}
