//! A fault as a value, so that what several sensors and members see of it can be merged before it is worded.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{Diagnosis, Ends, Site, Symptom, Topic};
use crate::model::NodeName;

/// What has seen a fault of the network. Those that say most about its cause come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sensor {
    /// The state and the counters of a NIC.
    Nic,
    /// Probes of the engines' KV network.
    KvProbes,
    /// The health of the paths between agents.
    Paths,
    /// The engines' KV transfers, as a gateway has timed them.
    Transfers,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fault {
    #[serde(deserialize_with = "or_default")]
    pub site: Site,
    /// The engines, ranks or ports at the site that have the fault, if the sensor can tell.
    pub ends: Ends,
    #[serde(deserialize_with = "or_default")]
    pub symptom: Symptom,
    /// Set if the fault lies in the network that carries KV caches.
    #[serde(deserialize_with = "or_default")]
    pub source: Option<Sensor>,
    /// The start, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// What was measured, or the error that was received. It differs between witnesses, so it is never compared.
    #[serde(skip)]
    pub figures: String,
    /// KV transfers hang or fail. Otherwise they are at most late.
    pub is_lost: bool,
    /// The engines or hosts at fault.
    pub parts: Vec<NodeName>,
    /// The drained hosts or engines that have this fault. If there are any, the fault raises no alert.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub drained: BTreeSet<NodeName>,
    pub topic: Topic,
    pub is_critical: bool,
    /// Draining the single engine or host in `parts` would help.
    pub wants_drain: bool,
    /// The alert whose runbook applies.
    pub alert: Option<String>,
}

/// A later release may send a variant that this one lacks. The fault is then shown in the words that came with it.
fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(from: D) -> Result<T, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(from)?).unwrap_or_default())
}

impl Fault {
    pub fn new(topic: Topic, site: Site, symptom: Symptom) -> Self {
        Self { topic, site, symptom, ..Self::default() }
    }

    pub fn of_engine(topic: Topic, engine: &NodeName, symptom: Symptom) -> Self {
        Self::new(topic, Site::Node(engine.clone()), symptom).blaming([engine])
    }

    /// A fault of the network, which blames the hosts of its site.
    pub fn of_network(source: Sensor, site: Site, symptom: Symptom) -> Self {
        let topic = if source == Sensor::KvProbes { Topic::KvNetwork } else { Topic::Paths };
        Self { source: Some(source), ..Self::new(topic, site.clone(), symptom).blaming(site.hosts()) }
    }

    /// See [`Symptom::Note`].
    pub fn note(topic: Topic, line: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(topic, Site::Mesh, Symptom::Note { line: line.into(), advice: advice.into() })
    }

    pub fn with_figures(self, figures: impl Into<String>) -> Self {
        Self { figures: figures.into(), ..self }
    }

    pub fn with_alert(self, alert: &str) -> Self {
        Self { alert: Some(alert.to_owned()), ..self }
    }

    pub fn blaming<'a>(self, parts: impl IntoIterator<Item = &'a NodeName>) -> Self {
        Self { parts: parts.into_iter().cloned().collect(), ..self }
    }

    /// Whether both have the same symptom in the same place.
    pub fn is_like(&self, other: &Self) -> bool {
        self.site == other.site && self.ends == other.ends && self.symptom == other.symptom
    }

    /// Whether probes have found both, and have told their causes apart.
    pub fn has_other_cause(&self, other: &Self) -> bool {
        match (&self.symptom, &other.symptom) {
            (Symptom::LostProbes { cause, .. }, Symptom::LostProbes { cause: other, .. }) => !cause.is_like(*other),
            _ => false,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Diagnosis::from(self.clone()).fmt(f)
    }
}
