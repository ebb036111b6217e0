//! The KV paths between engines as gateways have timed them, and what their faults mean for each class.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::policy::limits::Limits;
use seam_engines::connector::Connector;
use seam_router::{EndpointName, Fleet, MatrixCell, PathFinding, Resolution, Rules, engine_path};
use seam_types::api::{Doubt, OverrideLine, PathLine};
use seam_types::core::{Mono, Now};
use seam_types::diagnosis::Fault;
use seam_types::model::{Blame, Evidence, NodeName, PathHealth, PathId, WorkloadName};
use seam_types::stats::quantile;
use serde::{Deserialize, Serialize};

use super::PathDetail;

/// The most entries in one response.
pub const MAX_PAIRS: usize = 4_096;

/// `GET /v1/mesh/pairs`. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pairs {
    /// The entries, the worst first.
    pub pairs: Vec<EnginePair>,
    /// The number of entries that did not fit.
    pub omitted: usize,
    /// Members that did not respond, or whose version does not list pairs.
    pub not_asked: Vec<NodeName>,
    /// How precisely the handovers of each base model are timed. A model with too few recent handovers is absent.
    pub resolutions: BTreeMap<String, Resolution>,
}

/// The KV transfers between two engines, or between some of their ranks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EnginePair {
    /// The sending engine.
    pub prefill: NodeName,
    /// The receiving engine.
    pub decode: NodeName,
    /// The sending rank; `None` if the entry covers all sending ranks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefill_rank: Option<u32>,
    /// The receiving rank; `None` if the entry covers all receiving ranks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decode_rank: Option<u32>,
    /// The hosts of the two engines, if both have agents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hosts: Option<(NodeName, NodeName)>,
    /// The engines' KV connector, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connector: Option<Connector>,
    /// The durations of the two engines' recent transfers; `None` in an entry for specific ranks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfers: Option<TransferTimes>,
    /// The age of the latest transfer that finished on time; `None` if there is no recent one.
    pub age_ms: Option<u64>,
    /// The number of on-time transfers between the two engines that the gateway has on record.
    #[serde(default)]
    pub samples: u32,
    /// Set if the path is suspect or gray.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<PairFault>,
    /// The order that has taken the pair out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub taken_out: Option<OverrideLine>,
}

/// The time that a pair's recent requests spent in the `transfer` stage.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct TransferTimes {
    /// The number of requests.
    pub count: usize,
    /// The median, in milliseconds.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
}

impl TransferTimes {
    pub fn of(mut times_ms: Vec<f64>) -> Option<Self> {
        let p50_ms = quantile(&mut times_ms, 0.5)?;
        let p99_ms = quantile(&mut times_ms, 0.99)?;
        Some(Self { count: times_ms.len(), p50_ms, p99_ms })
    }
}

/// The worst part of a path that is suspect or gray.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PairFault {
    /// The measurements of the faulty part. Their latency is the delay that this part adds to a transfer. Their state
    /// is a degraded one if the part is gray.
    pub health: PathHealth,
    /// The start of its first late transfer, in milliseconds since the Unix epoch; `None` if only probes have found it.
    pub since_ms: Option<u64>,
    /// What was measured, as text.
    pub evidence: String,
    /// Where the fault lies, if the path is gray.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blame: Option<Blame>,
    /// The classes whose limits it exceeds.
    pub inadmissible_for: Vec<WorkloadName>,
}

impl Pairs {
    /// Merges the gateways' responses. If several list the same path, the entry with the worse GFS wins, and a tie goes
    /// to the newer entry.
    pub fn merge(responses: Vec<Self>, not_asked: Vec<NodeName>) -> Self {
        let omitted = responses.iter().map(|it| it.omitted).max().unwrap_or(0);
        let mut resolutions = BTreeMap::<String, Resolution>::new();
        for (model, resolution) in responses.iter().flat_map(|it| &it.resolutions) {
            if resolutions.get(model).is_none_or(|known| known.least_stall_ms < resolution.least_stall_ms) {
                resolutions.insert(model.clone(), *resolution);
            }
        }
        let mut by_path = BTreeMap::new();
        for pair in responses.into_iter().flat_map(|it| it.pairs) {
            let key = (pair.prefill.clone(), pair.decode.clone(), pair.prefill_rank, pair.decode_rank);
            let weight = |it: &EnginePair| (it.fault_gfs(), it.age_ms.map(std::cmp::Reverse));
            if by_path.get(&key).is_none_or(|known| weight(known) < weight(&pair)) {
                by_path.insert(key, pair);
            }
        }
        let mut pairs = Vec::from_iter(by_path.into_values());
        pairs.sort_by(|one, other| other.fault_gfs().unwrap_or(0.0).total_cmp(&one.fault_gfs().unwrap_or(0.0)));
        let omitted = omitted.max(pairs.len().saturating_sub(MAX_PAIRS));
        pairs.truncate(MAX_PAIRS);
        Self { pairs, omitted, not_asked, resolutions }
    }
}

impl EnginePair {
    /// The path's id, in the form that decision records use. If the pair names a rank at only one end, the id has a
    /// rail name such as `to-rank2`, which stands for all paths to rank 2.
    #[must_use]
    pub fn path(&self) -> PathId {
        let end = |engine: &NodeName, rank| EndpointName { engine: engine.clone(), rank };
        let path = engine_path(&end(&self.prefill, self.prefill_rank), &end(&self.decode, self.decode_rank));
        let rail = match (self.prefill_rank, self.decode_rank) {
            (Some(rank), None) => format!("from-rank{rank}"),
            (None, Some(rank)) => format!("to-rank{rank}"),
            _ => return path,
        };
        PathId { rail: rail.parse().unwrap_or(path.rail), ..path }
    }

    /// The path's display name. Unlike the id, it ends with the connector that the engines actually use.
    #[must_use]
    pub fn name(&self) -> String {
        let path = self.path();
        self.connector.map_or_else(|| path.to_string(), |connector| path.with_connector(&connector.name()))
    }

    /// The path's figures; `None` if it is not measured.
    #[must_use]
    pub fn health(&self) -> Option<PathHealth> {
        match &self.fault {
            Some(fault) => Some(fault.health),
            None => self.age_ms.map(|_| PathHealth { sample_count: self.samples, ..PathHealth::UNKNOWN }),
        }
    }

    fn fault_gfs(&self) -> Option<f64> {
        self.fault.as_ref().map(|fault| fault.health.gfs)
    }

    /// Whether a list of paths can omit this pair of engines, and show only the path between their agents. This is the
    /// case if both engines have agents, unless the pair's own transfers have shown it to be degraded.
    pub fn is_covered_by_agents(&self) -> bool {
        let is_gray = self.fault.as_ref().is_some_and(|it| it.health.state.is_degraded() && it.since_ms.is_some());
        self.hosts.is_some() && !is_gray
    }

    /// The pair's entry in a list of paths. A pair that is not measured is left out, because every entry has to have a
    /// state.
    pub fn line(&self) -> Option<PathLine> {
        let health = self.health()?;
        let age_ms = if self.fault.is_some() { None } else { self.age_ms };
        Some(PathLine { path: self.path(), pool: None, health, doubt: self.doubt(), evidence: Evidence::Own, age_ms })
    }

    /// A pair that is suspected of a fault has been proven neither gray nor healthy.
    fn doubt(&self) -> Option<Doubt> {
        let is_suspect = self.fault.as_ref().is_some_and(|fault| !fault.health.state.is_degraded());
        if is_suspect { Some(Doubt::Unproven) } else { None }
    }

    pub fn detail(&self) -> Option<PathDetail> {
        Some(PathDetail {
            health: self.health()?,
            path: self.path(),
            doubt: self.doubt(),
            since_ms: self.fault.as_ref().and_then(|fault| fault.since_ms),
            blame: self.fault.as_ref().and_then(|fault| fault.blame),
            gbps: 0.0,
            overridden: self.taken_out.clone(),
            samples: Vec::new(),
            rules: Vec::new(),
        })
    }
}

/// Completes the router's view of the paths with two things that the router does not know: the class names and the
/// wall-clock time.
pub struct PathReporter {
    pub classes: Vec<(WorkloadName, Limits)>,
    /// The classes that have had requests recently.
    pub in_use: BTreeSet<WorkloadName>,
    pub now: Now,
}

impl PathReporter {
    pub fn pair(&self, fleet: &Fleet, cell: MatrixCell) -> EnginePair {
        let MatrixCell { path, from, to, hosts, connector, measured_at, samples, fault } = cell;
        let exceeded =
            self.classes.iter().filter(|(_, limits)| !fleet.paths.assess(path, (*limits).into()).is_admissible);
        EnginePair {
            prefill: from.engine,
            decode: to.engine,
            prefill_rank: from.rank,
            decode_rank: to.rank,
            hosts,
            connector: Some(connector),
            transfers: None,
            age_ms: measured_at.map(|at| self.now.mono.ms_since(at)),
            fault: fault.map(|fault| PairFault {
                health: fault.health,
                since_ms: fault.since.map(|at| self.wall_ms(at)),
                evidence: fault.evidence,
                blame: fault.blame,
                inadmissible_for: exceeded.map(|(name, _)| name.clone()).collect(),
            }),
            samples,
            taken_out: None,
        }
    }

    /// The fault of a finding, with its start and the classes that avoid its paths.
    pub fn fault(&self, fleet: &Fleet, rules: &Rules, finding: &PathFinding) -> Fault {
        let effect = fleet.effect_on_classes(finding, rules, &self.classes, &self.in_use);
        let figures = format!("{}; {effect}", finding.fault.figures);
        Fault { since_ms: Some(self.wall_ms(finding.since)), figures, ..finding.fault.clone() }
    }

    fn wall_ms(&self, at: Mono) -> u64 {
        self.now.wall_ms.saturating_sub(self.now.mono.ms_since(at))
    }
}

#[cfg(test)]
mod tests {
    use seam_types::model::PathState;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_start_of_a_fault_is_shown_on_the_wall_clock() {
        let start = Mono::default().plus_ms(5_000);
        let now = Now { mono: start.plus_ms(600_000), wall_ms: 3_600_000 };
        assert_eq!(PathReporter { classes: Vec::new(), in_use: BTreeSet::new(), now }.wall_ms(start), 3_000_000);
    }

    #[test]
    fn the_worst_view_wins_and_lists_have_no_unmeasured_pairs() {
        let health = PathHealth { state: PathState::DegradedUsable, gfs: 0.3, ..PathHealth::UNKNOWN };
        let fault = json!({"health": health, "evidence": "", "inadmissible_for": []});
        let gateway = |pairs: Value| serde_json::from_value(json!({"pairs": pairs})).unwrap();
        let one = gateway(json!([
            {"prefill": "p0", "decode": "d0"},
            {"prefill": "p0", "decode": "d1"},
            {"prefill": "p0", "decode": "d2", "age_ms": 1, "hosts": ["a", "b"]},
            {"prefill": "p0", "decode": "d3", "age_ms": 1, "hosts": ["a", "c"]},
        ]));
        let other = gateway(json!([
            {"prefill": "p0", "decode": "d1", "age_ms": 9},
            {"prefill": "p0", "decode": "d2", "fault": fault, "hosts": ["a", "b"]},
        ]));
        let Pairs { pairs, .. } = Pairs::merge(vec![one, other], Vec::new());
        let listed = pairs.iter().map(|it| (it.decode.as_str(), it.line().map(|line| line.health.gfs)));
        assert_eq!(Vec::from_iter(listed), [("d2", Some(0.3)), ("d0", None), ("d1", Some(0.0)), ("d3", Some(0.0))]);
    }
}
