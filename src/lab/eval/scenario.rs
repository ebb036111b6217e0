//! Runs the published scenarios: pools whose paths have a known fault, and the requests routed among them.
//!
//! ```text
//! seed ─▶ draws of each pool's fault pattern ─▶ path health of the profile ─▶ one route per request
//! ```

mod artifacts;
mod published;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use seam_cores::health::window::Point;
use seam_cores::health::{Thresholds, health_of};
use seam_cores::policy::decide::{Candidate, MAX_EXCLUDED_FRACTION, Target, Terms, decide};
use seam_cores::policy::record::{CandidateRecord, DecisionRecord};
use seam_cores::policy::round4;
use seam_cores::policy::select::Skipped;
use seam_types::fault::FaultPattern;
use seam_types::model::{
    Capacity, DecisionId, NodeName, Outcome, PathState, PoolName, Profile, Reason, Workload, WorkloadName, coded,
};

pub use artifacts::{PoolTally, RouteTally, TALLY_SEEDS, Tally, decision_trace, scenarios_json, tally};
pub use published::{named, published};
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// The default random seed. It is the smallest seed for which every faulty path is in a degraded state by the time that
/// the requests arrive. [`tally`] counts the path states over many seeds.
pub const DEFAULT_SEED: u64 = 9;

/// A published scenario by its letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum ScenarioName {
    /// Clean baseline.
    A,
    /// Latency.
    B,
    /// Jitter storm.
    C,
    /// Drop storm.
    D,
    /// Gray failure.
    E,
    /// Capacity pressure.
    F,
}

impl ScenarioName {
    /// Every scenario.
    pub const ALL: [Self; 6] = [Self::A, Self::B, Self::C, Self::D, Self::E, Self::F];

    /// The letter.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::A => "A",
            Self::B => "B",
            Self::C => "C",
            Self::D => "D",
            Self::E => "E",
            Self::F => "F",
        }
    }
}

impl fmt::Display for ScenarioName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for ScenarioName {
    type Err = InvalidScenario;
    fn from_str(text: &str) -> Result<Self, InvalidScenario> {
        let found = Self::ALL.into_iter().find(|name| name.as_str().eq_ignore_ascii_case(text));
        found.ok_or_else(|| InvalidScenario(text.chars().take(80).collect()))
    }
}

/// An unknown scenario name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("scenario {0:?}: unknown, allowed: A, B, C, D, E, F")]
pub struct InvalidScenario(String);

/// A scenario: pools, and the requests to route among them in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Scenario {
    /// Its letter.
    pub name: ScenarioName,
    /// A short description.
    pub title: &'static str,
    /// The node name used in decision ids.
    pub node: NodeName,
    /// The pools, in the order in which they are considered.
    pub pools: Vec<PoolSetup>,
    /// The requests.
    pub asks: Vec<Ask>,
}

/// One pool and its path's fault.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolSetup {
    /// Its name.
    pub pool: PoolName,
    /// The latency distribution.
    pub pattern: FaultPattern,
    /// The base latency, in milliseconds.
    pub base_ms: f64,
    /// Samples before the first request.
    pub samples: u32,
    /// The pool's active sessions and session limits.
    pub capacity: Capacity,
}

/// One request.
#[derive(Clone, Debug, PartialEq)]
pub struct Ask {
    /// The request's class.
    pub workload: Arc<Workload>,
    /// Where the prototype's published results place this request.
    pub expected: Expected,
}

/// Where the prototype's published results place a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Expected {
    /// The fault pattern of the expected pool's path.
    pub pattern: FaultPattern,
    /// Whether the placement is required or only allowed.
    pub binding: Binding,
}

coded!(
    /// Whether a published placement is required or only allowed.
    Binding {
        /// The request must be placed on the expected pool.
        Must = "must",
        /// The expected pool must be admissible for the request, but the request may go elsewhere.
        May = "may",
    }
);

/// The result of one scenario.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ScenarioResult {
    /// The summary.
    #[serde(flatten)]
    pub summary: Summary,
    /// The decision of each request, as it was recorded.
    pub records: Vec<DecisionRecord>,
}

/// The summary of one scenario's result. Milliseconds are rounded to 2 decimals, scores and shares to 4; the records
/// keep full precision.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Summary {
    /// Its letter.
    pub scenario: ScenarioName,
    /// A short description.
    pub title: &'static str,
    /// The profile used.
    pub profile: Profile,
    /// The seed of the samples.
    pub seed: u64,
    /// Each pool's state when the requests arrived.
    pub pools: Vec<PoolSummary>,
    /// The result of each request, in order.
    pub routes: Vec<RouteSummary>,
}

/// One pool's state when the requests arrived.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PoolSummary {
    /// Its name.
    pub pool: PoolName,
    /// The latency distribution.
    pub pattern: FaultPattern,
    /// The base latency, in milliseconds.
    pub base_ms: f64,
    /// The number of samples taken before the first request.
    pub samples: u32,
    /// The state of the pool's path.
    pub state: PathState,
    /// Gray Failure Score in [0, 1].
    pub gfs: f64,
    /// 99th percentile of the latency over the window, in milliseconds.
    pub p99_latency_ms: f64,
    /// Standard deviation of the latency over the window, in milliseconds.
    pub jitter_ms: f64,
    /// The fraction of samples in the window that were dropped.
    pub mean_drop_rate: f64,
    /// Sessions in use.
    pub active_sessions: u32,
    /// The capacity, in sessions.
    pub max_capacity: u32,
    /// The number of active sessions at which the pool counts as soft saturated.
    pub soft_limit: u32,
}

/// The result of routing one request.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RouteSummary {
    /// The request's class.
    pub workload: WorkloadName,
    /// The decision's outcome.
    pub outcome: Outcome,
    /// The chosen pool.
    pub chosen: Option<PoolName>,
    /// The chosen pool's active sessions, including this request.
    pub active_with_it: Option<u32>,
    /// The published placement.
    pub expected: Expected,
    /// Whether the placement matched the published one.
    pub held: bool,
    /// The verdict on each pool, in order.
    pub candidates: Vec<CandidateSummary>,
}

/// The verdict on one pool.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CandidateSummary {
    /// The pool.
    pub pool: PoolName,
    /// Whether the pool may take the request.
    pub admissible: bool,
    /// The reason code.
    pub code: Reason,
    /// The observed value, if the verdict compared a number.
    pub observed: Option<f64>,
    /// The limit that `observed` was compared with.
    pub limit: Option<f64>,
    /// The criterion on which the pool lost to another, if it was admissible but not chosen.
    pub skipped_reason: Option<Skipped>,
}

/// Runs `scenario` under `profile`, with that profile's default thresholds.
///
/// Each pool's samples come from its own random stream, which is determined by `seed`, the scenario and the pool's
/// index. Both profiles therefore see the same samples. The mesh profile needs timestamps, so the samples are spaced
/// one second apart and end at the current time. The requests are then routed in order. As in the published
/// experiments, each request releases its session before the next one arrives, so all requests see the same pools.
#[must_use]
pub fn run(scenario: &Scenario, profile: Profile, seed: u64) -> ScenarioResult {
    let thresholds = Thresholds::of(profile);
    let candidates: Vec<Candidate> = scenario
        .pools
        .iter()
        .zip(0..)
        .map(|(pool, index)| {
            let samples = pool.draw(&mut sequence(seed, scenario.name, index));
            pool.candidate(profile, &thresholds, &samples)
        })
        .collect();
    let mut records = Vec::with_capacity(scenario.asks.len());
    for (ask, number) in scenario.asks.iter().zip(1..) {
        let terms = Terms {
            max_excluded_fraction: MAX_EXCLUDED_FRACTION,
            tie: seed,
            ..Terms::new(profile, &thresholds, &ask.workload)
        };
        let decision = decide(&terms, &candidates);
        let id = DecisionId { node: scenario.node.clone(), generation: 0, input: number };
        let undecided = DecisionRecord::undecided(id, Arc::clone(&ask.workload), profile);
        records.push(undecided.with_decision(&candidates, &decision));
    }
    let pools = scenario.pools.iter().zip(&candidates).map(|(setup, found)| PoolSummary::of(setup, found));
    let routes = scenario.asks.iter().zip(&records).map(|(ask, record)| RouteSummary::of(scenario, ask, record));
    let summary = Summary {
        scenario: scenario.name,
        title: scenario.title,
        profile,
        seed,
        pools: pools.collect(),
        routes: routes.collect(),
    };
    ScenarioResult { summary, records }
}

/// The random generator for the pool at `index`.
fn sequence(seed: u64, name: ScenarioName, index: u64) -> ChaCha8Rng {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    rng.set_stream(((name as u64) << 32) | index);
    rng
}

impl PoolSetup {
    fn draw(&self, rng: &mut ChaCha8Rng) -> Vec<Point> {
        let sample = |_| {
            let drawn = self.pattern.draw(self.base_ms, rng);
            Point { latency_ms: drawn.latency_ms, drop_rate: f64::from(u8::from(drawn.dropped)), bytes: 0 }
        };
        (0..self.samples).map(sample).collect()
    }

    fn candidate(&self, profile: Profile, thresholds: &Thresholds, samples: &[Point]) -> Candidate {
        let target = Target { pool: self.pool.clone(), node: None, path: None };
        let health = health_of(profile, thresholds, samples, None);
        Candidate { health_age_ms: Some(0), ..Candidate::new(Arc::new(target), health, self.capacity) }
    }
}

impl PoolSummary {
    fn of(setup: &PoolSetup, found: &Candidate) -> Self {
        let health = &found.health;
        let capacity = &found.capacity;
        Self {
            pool: setup.pool.clone(),
            pattern: setup.pattern,
            base_ms: setup.base_ms,
            samples: setup.samples,
            state: health.state,
            gfs: round4(health.gfs),
            p99_latency_ms: round2(health.p99_latency_ms),
            jitter_ms: round2(health.jitter_ms),
            mean_drop_rate: round4(health.mean_drop_rate),
            active_sessions: capacity.active_sessions,
            max_capacity: capacity.max_capacity,
            soft_limit: capacity.soft_limit(),
        }
    }
}

impl RouteSummary {
    fn of(scenario: &Scenario, ask: &Ask, record: &DecisionRecord) -> Self {
        let judged = |(setup, found): (&PoolSetup, &CandidateRecord)| match ask.expected.binding {
            Binding::Must => setup.pattern == ask.expected.pattern && found.chosen,
            Binding::May => setup.pattern == ask.expected.pattern && found.admissible,
        };
        let chosen = record.candidates.iter().find(|candidate| candidate.chosen);
        Self {
            workload: record.workload.name.clone(),
            outcome: record.outcome,
            chosen: chosen.map(|candidate| candidate.target.pool.clone()),
            active_with_it: chosen.map(|candidate| candidate.capacity.active_sessions + 1),
            expected: ask.expected,
            held: scenario.pools.iter().zip(&record.candidates).any(judged),
            candidates: record.candidates.iter().map(CandidateSummary::of).collect(),
        }
    }
}

impl CandidateSummary {
    fn of(candidate: &CandidateRecord) -> Self {
        let rounded = |value: f64| match candidate.code {
            Reason::RejectedPrsTooHigh => round4(value),
            _ => round2(value),
        };
        Self {
            pool: candidate.target.pool.clone(),
            admissible: candidate.admissible,
            code: candidate.code,
            observed: candidate.observed.map(rounded),
            limit: candidate.limit.map(rounded),
            skipped_reason: candidate.skipped_reason,
        }
    }
}

/// Rounds `value` to 2 decimals, as when printed.
fn round2(value: f64) -> f64 {
    format!("{value:.2}").parse().unwrap_or(value)
}

#[cfg(test)]
mod tests;
