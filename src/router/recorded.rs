//! Judges KV paths by the transfers that another router has recorded, using the same baseline, estimates and wording
//! as a gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use seam_cores::lateness::{Baseline, Lateness, Limit, Size, Timed};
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

/// A recorded transfer. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Recorded {
    pub route: Route,
    pub began_ms: f64,
    pub size: Size,
    /// The tokens that were not cached.
    pub new_tokens: u64,
    /// The time until the first token or, if the transfer `is_lost`, until the request's end.
    pub took_ms: f64,
    /// The request has ended without a token.
    pub is_lost: bool,
    /// The time of two steps of the decode worker.
    pub steps_ms: f64,
    /// The longest that the request may have waited for a slot on the decode worker; `None` if it may never have had
    /// one.
    pub waited_ms: Option<f64>,
}

impl Recorded {
    fn timed(&self) -> Timed<u32> {
        let Self { route, size, new_tokens, .. } = *self;
        let ends = [route.from, route.to].map(|end| (end.worker, end.rank));
        Timed { ends, size, new_tokens, took_ms: self.took_ms.round() as u64, steps_ms: self.steps_ms.round() as u64 }
    }
}

/// What a recorded transfer has shown.
#[derive(Clone, Copy, Debug)]
pub struct Judgement {
    pub lateness: Lateness,
    /// It was late, but may have waited for a slot, so it says nothing about its path.
    pub is_excused: bool,
    /// The usual time of such a transfer with the worker's steps, in milliseconds, if it is known.
    pub usual_ms: Option<f64>,
    /// The paths have been judged again.
    pub has_news: bool,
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
    /// The baseline of each model.
    baselines: BTreeMap<u32, Baseline<u32>>,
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
        Self {
            paths: Paths::default(),
            workers: Vec::new(),
            baselines: BTreeMap::new(),
            transfers: 0,
            now: Mono(0),
            credit: MAX_CREDIT,
            cost: 0,
        }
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

    /// The usual time of a transfer without the worker's steps, in milliseconds; 0 if it is not known.
    pub fn usual_ms(&self, transfer: &Recorded) -> f64 {
        self.limit(transfer).usual_ms as f64
    }

    fn limit(&self, transfer: &Recorded) -> Limit {
        self.baselines
            .get(&transfer.route.model)
            .map_or_else(Limit::unknown, |it| it.limit(&transfer.timed(), transfer.size))
    }

    /// Judges a transfer, and adds what it shows to the estimates. Transfers must be passed in order of start time.
    pub fn add(&mut self, transfer: &Recorded) -> Judgement {
        let began = Mono(0).plus(duration(transfer.began_ms));
        let (lateness, limit) = if transfer.is_lost {
            (Lateness::Late, self.limit(transfer))
        } else {
            let is_gray = self.state(transfer.route).is_degraded();
            self.baselines.entry(transfer.route.model).or_default().judge(began, &transfer.timed(), is_gray)
        };
        let outcome = match lateness {
            Lateness::Timely => Some(Outcome::Timely { tokens: transfer.new_tokens }),
            Lateness::Unclear => None,
            Lateness::Late => transfer.late(limit).map(Outcome::Late),
        };
        Judgement {
            lateness,
            is_excused: lateness == Lateness::Late && outcome.is_none(),
            usual_ms: (limit.reference != Reference::None).then_some(limit.usual_ms as f64 + transfer.steps_ms),
            has_news: outcome.is_some_and(|outcome| self.observe(transfer.route, began, outcome)),
        }
    }

    /// Returns whether the paths have been judged again.
    fn observe(&mut self, route: Route, began: Mono, outcome: Outcome) -> bool {
        self.now = self.now.max(began);
        self.transfers += 1;
        let transfer = TransferId { gateway: 0, number: self.transfers };
        let path = self.path(route);
        self.paths.add_recorded(Observation { transfer, path, began, outcome });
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
                prefill: finding.prefill.map(|_| worker(from)),
                decode: finding.decode.map(|_| worker(to)),
                scope: finding.fault.scope(),
                since_ms: finding.since.ms_since(Mono(0)),
                is_lost: finding.fault.is_lost,
                diagnosis: finding.fault.into(),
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

impl Recorded {
    /// Describes a transfer that was lost or exceeded `limit`. Returns `None` if its wait for a slot can explain that.
    fn late(&self, limit: Limit) -> Option<Late> {
        let [usual_ms, ranked_ms, widest_ms] =
            [limit.usual_ms, limit.ms, limit.widest_ms].map(|ms| ms as f64 + self.steps_ms);
        let fetched_ms = self.took_ms - self.waited_ms?;
        let late = Late {
            symptom: Symptom::Slow,
            tokens: self.size.tokens,
            took: duration(self.took_ms),
            limit: duration(widest_ms),
            ranked_limit: Some(duration(ranked_ms)),
            usual: duration(usual_ms),
            reference: limit.reference,
            is_confirmed: true,
        };
        if !self.is_lost {
            return (fetched_ms > ranked_ms).then_some(late);
        }
        let symptom = if fetched_ms >= widest_ms + HANGS_AFTER_MS as f64 { Symptom::Hanging } else { Symptom::Failed };
        Some(Late {
            symptom,
            took: duration(fetched_ms.max(1.0)),
            usual: Duration::ZERO,
            reference: Reference::None,
            ..late
        })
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

    fn lacks_rack(&self, _: End) -> bool {
        false
    }
}
