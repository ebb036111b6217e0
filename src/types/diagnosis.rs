//! A problem as its source reports it. The overview of a mesh merges these into findings.

mod network;

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::{NodeName, WorkloadName};
pub use network::{NetworkFault, Sensor, Site};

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

/// One problem. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnosis {
    /// The faulty part and its symptom, in one short line.
    pub line: String,
    /// The figures or the error behind it; may be empty.
    pub evidence: String,
    /// What to do; may be empty.
    pub advice: String,
    /// The drained hosts or engines that have this fault. If there are any, the fault raises no alert.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub drained: BTreeSet<NodeName>,
    /// The engines or hosts at fault.
    pub parts: Vec<NodeName>,
    /// Set if the fault lies in the network that carries KV caches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<NetworkFault>,
    /// The class whose limits are at fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<WorkloadName>,
    pub topic: Topic,
    pub is_critical: bool,
    /// Draining the single engine or host in `parts` would help.
    pub wants_drain: bool,
    /// The alert whose runbook applies.
    pub alert: Option<String>,
}

impl Diagnosis {
    pub const CHECK_GPU: &str = "look for a throttled GPU, or another process on its host";

    pub fn new(topic: Topic, line: impl Into<String>) -> Self {
        Self { topic, line: line.into(), ..Self::default() }
    }

    /// Places the fault in the network, and blames the hosts of its site.
    pub fn in_network(self, fault: NetworkFault) -> Self {
        let blamed = self.blaming(fault.site.hosts());
        Self { network: Some(fault), ..blamed }
    }

    /// Whether the fault lies in the network, and makes transfers hang or fail.
    pub fn loses_transfers(&self) -> bool {
        self.network.as_ref().is_some_and(|fault| fault.is_lost)
    }

    pub fn with_evidence(self, evidence: impl Into<String>) -> Self {
        Self { evidence: evidence.into(), ..self }
    }

    pub fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: advice.into(), ..self }
    }

    pub fn with_alert(self, alert: &str) -> Self {
        Self { alert: Some(alert.to_owned()), ..self }
    }

    pub fn blaming<'a>(self, parts: impl IntoIterator<Item = &'a NodeName>) -> Self {
        Self { parts: parts.into_iter().cloned().collect(), ..self }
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
