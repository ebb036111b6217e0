//! Judges KV paths by the transfers that another router has recorded, using the same estimates and wording as a
//! gateway.

use std::collections::BTreeSet;
use std::time::Duration;

use seam_types::core::Mono;
use seam_types::diagnosis::Diagnosis;
use seam_types::model::{NodeName, PathState};

use super::engines::EngineId;
use super::paths::{
    End, HANGS_AFTER_MS, Late, Observation, Outcome, Path, PathCondition, Paths, Reference, Symptom, TransferId,
};
use super::report::PathNames;

/// The cap on the budget for judging paths, counted in late transfers. See [`RecordedPaths::credit`].
const MAX_CREDIT: u64 = 100_000;

/// One rank of a worker that [`RecordedPaths::add_worker`] has numbered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub worker: u32,
    pub rank: u16,
}

/// The two ends of a transfer, and a number for the workers that serve the same model.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    pub model: u32,
    pub from: Rank,
    pub to: Rank,
}

/// What a transfer has shown about its path. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub enum Measured {
    Timely {
        tokens: u64,
    },
    Slow {
        tokens: u64,
        took_ms: f64,
        usual_ms: f64,
        limit_ms: f64,
        has_peers: bool,
    },
    /// The request has ended without a token.
    Lost {
        tokens: u64,
        took_ms: f64,
        limit_ms: f64,
    },
}

/// A gray part of the paths.
#[derive(Debug)]
pub struct Fault {
    /// A description of the affected transfers, such as `to d0 rank 3`.
    pub scope: String,
    pub diagnosis: Diagnosis,
    /// The sending and the receiving worker, unless the fault spans several.
    pub prefill: Option<String>,
    pub decode: Option<String>,
    pub since_ms: u64,
    pub is_lost: bool,
    /// The route of its last late transfer.
    pub example: Route,
}

#[derive(Debug)]
struct Worker {
    name: String,
    ranks: BTreeSet<u16>,
}

#[derive(Debug)]
pub struct RecordedPaths {
    paths: Paths,
    workers: Vec<Worker>,
    transfers: u64,
    now: Mono,
    /// A token bucket that limits how often paths are judged. Judging costs one unit for each late transfer that is
    /// kept, and each observed transfer adds one unit. The total work is thus linear in the length of a recording,
    /// while a short recording is still judged after every transfer.
    credit: u64,
    cost: u64,
}

impl Default for RecordedPaths {
    fn default() -> Self {
        Self { paths: Paths::default(), workers: Vec::new(), transfers: 0, now: Mono(0), credit: MAX_CREDIT, cost: 0 }
    }
}

impl RecordedPaths {
    /// Adds a worker, and returns its number.
    pub fn add_worker(&mut self, name: String) -> u32 {
        self.workers.push(Worker { name, ranks: BTreeSet::new() });
        self.workers.len() as u32 - 1
    }

    pub fn add_rank(&mut self, Rank { worker, rank }: Rank) {
        if let Some(worker) = self.workers.get_mut(worker as usize) {
            worker.ranks.insert(rank);
        }
    }

    pub fn worker_name(&self, worker: u32) -> &str {
        self.workers.get(worker as usize).map_or("", |worker| &worker.name)
    }

    /// The worker's name, with the rank if it has several.
    pub fn rank_name(&self, rank: Rank) -> String {
        self.name_of(self.end(rank)).unwrap_or_default()
    }

    /// Records a transfer. Transfers must be passed in order of start time. Returns whether the paths have been judged
    /// again.
    pub fn observe(&mut self, route: Route, began_ms: f64, measured: Measured) -> bool {
        let began = Mono(0).plus(duration(began_ms));
        self.now = self.now.max(began);
        self.transfers += 1;
        let transfer = TransferId { gateway: 0, number: self.transfers };
        let path = self.path(route);
        self.paths.add_recorded(Observation { transfer, path, began, outcome: measured.outcome() });
        self.credit = (self.credit + 1).min(MAX_CREDIT);
        if self.credit < self.cost || !self.paths.needs_judging(self.now) {
            return false;
        }
        self.credit -= self.cost;
        self.judge();
        true
    }

    pub fn judge(&mut self) {
        self.cost = self.paths.judge_recorded(self.now) as u64;
    }

    pub fn faults(&self) -> Vec<Fault> {
        let rank = |end: End| Rank { worker: end.engine.0, rank: end.rank.unwrap_or(0) };
        let worker = |end: End| self.worker_name(end.engine.0).to_owned();
        let faults = self.findings().into_iter().map(|finding| {
            let Path { model, from, to } = finding.example;
            Fault {
                diagnosis: finding.diagnosis(),
                prefill: finding.prefill.map(|_| worker(from)),
                decode: finding.decode.map(|_| worker(to)),
                scope: finding.scope,
                since_ms: finding.since.ms_since(Mono(0)),
                is_lost: finding.is_lost,
                example: Route { model: model as u32, from: rank(from), to: rank(to) },
            }
        });
        faults.collect()
    }

    pub fn state(&self, route: Route) -> PathState {
        match self.paths.worst(self.path(route)) {
            Some(worst) if worst.condition == PathCondition::Gray => worst.suspect.health(worst.condition).state,
            Some(_) | None => PathState::Healthy,
        }
    }

    fn path(&self, Route { model, from, to }: Route) -> Path {
        Path { model: model.into(), from: self.end(from), to: self.end(to) }
    }

    fn end(&self, Rank { worker, rank }: Rank) -> End {
        let has_siblings = self.workers.get(worker as usize).is_some_and(|worker| worker.ranks.len() > 1);
        End { engine: EngineId(worker), rank: Some(rank), has_siblings, rack: None }
    }
}

impl Measured {
    fn outcome(self) -> Outcome {
        let late = |symptom, tokens, [took, usual, limit]: [f64; 3], reference| {
            let took = duration(took);
            let usual = duration(usual);
            let limit = duration(limit);
            Outcome::Late(Late {
                symptom,
                tokens,
                took,
                limit,
                ranked_limit: None,
                usual,
                reference,
                is_confirmed: true,
            })
        };
        match self {
            Self::Timely { tokens } => Outcome::Timely { tokens },
            Self::Slow { tokens, took_ms, usual_ms, limit_ms, has_peers } => {
                let reference = if has_peers { Reference::Peers } else { Reference::Past };
                late(Symptom::Slow, tokens, [took_ms, usual_ms, limit_ms], reference)
            }
            Self::Lost { tokens, took_ms, limit_ms } => {
                let has_hung = took_ms >= limit_ms + HANGS_AFTER_MS as f64;
                let symptom = if has_hung { Symptom::Hanging } else { Symptom::Failed };
                late(symptom, tokens, [took_ms.max(1.0), 0.0, limit_ms], Reference::None)
            }
        }
    }
}

fn duration(ms: f64) -> Duration {
    Duration::try_from_secs_f64(ms / 1e3).unwrap_or_default()
}

impl PathNames for RecordedPaths {
    fn paths(&self) -> &Paths {
        &self.paths
    }

    /// Sanitizes the worker's name, because it may be an address with characters that node names do not allow.
    fn engine_name(&self, id: EngineId) -> Option<NodeName> {
        let name = self.worker_name(id.0);
        let plain = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
        name.parse().or_else(|_| plain.parse()).or_else(|_| format!("worker-{}", id.0).parse()).ok()
    }

    fn name_of(&self, end: End) -> Option<String> {
        let name = self.worker_name(end.engine.0);
        Some(match end.rank {
            Some(rank) if end.has_siblings => format!("{name} rank {rank}"),
            Some(_) | None => name.to_owned(),
        })
    }

    fn ranks_of(&self, id: EngineId) -> Vec<(u32, End)> {
        let ranks = self.workers.get(id.0 as usize).into_iter().flat_map(|worker| &worker.ranks);
        ranks.map(|&rank| (rank.into(), self.end(Rank { worker: id.0, rank }))).collect()
    }

    fn rack_of(&self, _: End) -> Option<&str> {
        None
    }

    fn nic_of(&self, _: End) -> Option<&str> {
        None
    }

    fn hint_on_racks(&self, _: End) -> &'static str {
        ""
    }
}
