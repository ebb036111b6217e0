//! The pairs as operators, metrics and agents see them.

use std::fmt;

use super::baseline::Reference;
use super::record::{Fault, MEMORY_MS, Symptom};
use super::{Pair, Paths, has};
use crate::base::model::{NodeName, PathHealth, PathState};
use crate::cores::health::gfs_of_state;
use crate::cores::routing::fleet::{Engine, EngineId, Fleet};
use crate::cores::routing::{Diagnosis, Topic};

/// A pair that is gray, or has lately carried a good transfer.
#[derive(Clone, Debug, PartialEq)]
pub struct PairView {
    /// The name of the sending engine.
    pub prefill: NodeName,
    /// The name of the receiving engine.
    pub decode: NodeName,
    /// The hosts of the two engines, if both have agents.
    pub hosts: Option<(NodeName, NodeName)>,
    /// The state, the Gray Failure Score and the share of the usual speed. Handovers measure no latency and no loss.
    pub health: PathHealth,
}

/// A gray pair, or an engine whose own end makes its pairs gray.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathFinding {
    /// The sending engine, unless the fault is the receiver's.
    pub prefill: Option<NodeName>,
    /// The receiving engine, unless the fault is the sender's.
    pub decode: Option<NodeName>,
    fault: Fault,
}

impl PathFinding {
    /// The part and its symptom, without figures.
    #[must_use]
    pub fn headline(&self) -> String {
        let from = self.prefill.as_ref().map(|name| format!(" from {name}")).unwrap_or_default();
        let to = self.decode.as_ref().map(|name| format!(" to {name}")).unwrap_or_default();
        let symptom = match self.fault.symptom {
            Symptom::Slow | Symptom::Overdue => "slow",
            Symptom::Hanging => "hanging",
            Symptom::Failed => "failing",
        };
        format!("KV transfers{from}{to} are {symptom}")
    }

    pub(crate) fn diagnosis(&self) -> Diagnosis {
        Diagnosis::new(Topic::Paths, self.headline())
            .with_evidence(self.fault.to_string())
            .with_advice(self.advice())
            .with_alert("SeamPathGray")
            .blaming(self.prefill.iter().chain(&self.decode))
    }

    fn advice(&self) -> &'static str {
        match (&self.prefill, &self.decode) {
            _ if self.fault.reference == Reference::Compute && !self.fault.is_total() => {
                "check that the engines' connector uses RDMA, and has not fallen back to TCP"
            }
            (Some(_), Some(_)) if self.fault.is_total() => "check the network between them, and its MTU",
            (Some(_), Some(_)) => "check the network between them",
            _ => "check that host's NIC and the transport that its connector uses",
        }
    }
}

impl fmt::Display for PathFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}), so strict requests avoid them: {}", self.headline(), self.fault, self.advice())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tokens, took_ms, usual_ms, .. } = *self;
        match self.symptom {
            Symptom::Failed => return write!(f, "the decode engine counted a fetch of {tokens} tokens as failed"),
            Symptom::Slow => write!(f, "{tokens} tokens took {took_ms} ms")?,
            Symptom::Overdue | Symptom::Hanging => write!(f, "{tokens} tokens took over {took_ms} ms")?,
        }
        match self.reference {
            Reference::Past => write!(f, ", against {usual_ms} ms before"),
            Reference::Peers => write!(f, ", against {usual_ms} ms on other pairs"),
            Reference::Compute => write!(f, ", against {usual_ms} ms to compute them"),
            Reference::None => Ok(()),
        }
    }
}

impl Fault {
    fn health(&self) -> PathHealth {
        let (state, ratio) = match self.is_total() {
            true => (PathState::QuarantineCandidate, 0.0),
            false => (PathState::DegradedRestricted, (self.usual_ms as f64 / self.took_ms.max(1) as f64).min(1.0)),
        };
        // Two decimals keep each new measurement from being news for the mesh.
        let bandwidth_ratio = Some((ratio * 100.0).round() / 100.0);
        PathHealth { state, gfs: gfs_of_state(state), sample_count: 1, bandwidth_ratio, ..PathHealth::UNKNOWN }
    }
}

impl Paths {
    /// Why the pair is avoided, for `explain`.
    pub(crate) fn describe(&self, pair: Pair) -> Option<String> {
        if let Some(fault) = self.link_fault(pair) {
            return Some(format!("its KV path is gray: the network {}", fault.text));
        }
        let culprit = self.culprit(pair)?;
        let trouble = self.trouble(culprit)?;
        let state = if trouble.is_gray { "gray" } else { "in doubt" };
        Some(match culprit {
            _ if culprit == pair => format!("its KV path is {state}: {}", trouble.fault),
            (prefill, _) if prefill == pair.0 => format!("another KV path of the prefill engine is {state}"),
            _ => format!("another KV path of the decode engine is {state}"),
        })
    }

    /// The fault of a pair that is gray, or of an engine of it that is blamed.
    fn gray_fault(&self, pair: Pair) -> Option<Fault> {
        let of_blamed = || {
            let engine = [pair.0, pair.1].into_iter().find(|engine| self.is_blamed(*engine))?;
            self.pairs_with_gray_transfers().find(|gray| has(*gray, engine))
        };
        let gray = if self.has_gray_transfers(pair) { pair } else { of_blamed()? };
        self.trouble(gray).map(|trouble| trouble.fault)
    }
}

impl Fleet {
    /// Whether some pair is in doubt or gray.
    #[must_use]
    pub fn has_troubled_pairs(&self) -> bool {
        !self.paths.is_all_clear()
    }

    /// The pairs about which something is known. One that is in doubt still has its last verdict.
    #[must_use]
    pub fn pair_views(&self) -> Vec<PairView> {
        let view = |(pair, record): (&Pair, &super::Record)| {
            let (prefill, decode) = self.engines.by_id(pair.0).zip(self.engines.by_id(pair.1))?;
            let health = match self.paths.gray_fault(*pair) {
                Some(fault) => fault.health(),
                None if record.trouble.is_some_and(|trouble| trouble.is_gray) => return None,
                None if record.passed_at.is_none_or(|at| self.now.ms_since(at) >= MEMORY_MS) => return None,
                None => PathHealth { sample_count: 1, ..PathHealth::UNKNOWN },
            };
            Some(PairView {
                prefill: prefill.contact.name.clone(),
                decode: decode.contact.name.clone(),
                hosts: prefill.live_agent().cloned().zip(decode.live_agent().cloned()),
                health,
            })
        };
        self.paths.records.iter().filter_map(view).collect()
    }

    /// The blamed engines, and then the gray pairs that those do not explain.
    #[must_use]
    pub fn path_findings(&self) -> Vec<PathFinding> {
        let name = |id: EngineId| self.engines.by_id(id).map(|engine| engine.contact.name.clone());
        // An engine that answers nothing delays its transfers too, and has a finding of its own.
        let answers = |id| {
            self.engines.by_id(id).is_some_and(|it: &Engine| it.endpoints.iter().any(|rank| !rank.silence.is_silent()))
        };
        let (mut of_engines, mut of_pairs) = (Vec::<PathFinding>::new(), Vec::new());
        for pair in self.paths.pairs_with_gray_transfers().filter(|pair| answers(pair.0) && answers(pair.1)) {
            let Some(fault) = self.paths.trouble(pair).map(|trouble| trouble.fault) else { continue };
            let finding = match (self.paths.is_blamed(pair.0), self.paths.is_blamed(pair.1)) {
                (true, _) => PathFinding { prefill: name(pair.0), decode: None, fault },
                (false, true) => PathFinding { prefill: None, decode: name(pair.1), fault },
                (false, false) => {
                    of_pairs.push(PathFinding { prefill: name(pair.0), decode: name(pair.1), fault });
                    continue;
                }
            };
            if !of_engines.iter().any(|it| (&it.prefill, &it.decode) == (&finding.prefill, &finding.decode)) {
                of_engines.push(finding);
            }
        }
        of_engines.extend(of_pairs);
        of_engines
    }
}
