//! Runs the episodes of the prototype's published experiments, under a profile or a baseline policy. An episode is the
//! log of the operations in one trial.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::sync::Arc;

use flate2::read::GzDecoder;
use seam_cores::health::score::ThresholdField;
use seam_cores::health::window::Point;
use seam_cores::health::{ProfileTrack, SAMPLES_APART_MS, Settings, Thresholds};
use seam_cores::policy::decide::{Candidate, Decision, MAX_EXCLUDED_FRACTION, Target, Terms, decide};
use seam_sim::baselines::{Ask, Choosable, Finished, Policy, Rival, Sight};
use seam_types::core::Mono;
use seam_types::model::{Capacity, PathState, PoolName, Profile, Workload};
use serde::Deserialize;
use serde_json::Value;

const EPISODES: &[u8] = include_bytes!("data/experiments.jsonl.gz");
/// The simulated time between episodes, in milliseconds. It is long enough for a baseline's state to go stale.
const EPISODES_APART_MS: f64 = 3_600_000.0;

/// An invalid episode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("episode {line}: {what}")]
pub struct BadEpisode {
    /// The episode's line number in the data file, from 1.
    pub line: usize,
    /// A description of the problem.
    pub what: String,
}

/// The log of the operations in one trial of an experiment.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Episode {
    /// The experiment that it belongs to.
    pub experiment: String,
    /// Its number within the experiment, from 0.
    pub trial: u32,
    /// The thresholds that differ from the defaults.
    pub thresholds: BTreeMap<String, f64>,
    /// The operations, in order.
    pub ops: Vec<Op>,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "Vec<Value>")]
pub enum Op {
    /// Adds a pool. The fields are its name, its capacity in sessions, and its soft limit as a fraction of that
    /// capacity.
    Pool(String, u32, f64),
    /// A latency in milliseconds and a drop rate, measured on the path to a pool.
    Sample(String, f64, f64),
    /// Sets a pool's number of active sessions.
    Active(String, u32),
    /// Routes a request of this class.
    Route(Box<Workload>),
    /// Releases the session that the last request took.
    Release,
}

impl TryFrom<Vec<Value>> for Op {
    type Error = String;

    fn try_from(fields: Vec<Value>) -> Result<Self, String> {
        let at = |index: usize| fields.get(index).cloned().unwrap_or_default();
        let text = |index: usize| serde_json::from_value::<String>(at(index)).map_err(|error| error.to_string());
        let number = |index: usize| serde_json::from_value::<f64>(at(index)).map_err(|error| error.to_string());
        let whole = |index: usize| serde_json::from_value::<u32>(at(index)).map_err(|error| error.to_string());
        match text(0)?.as_str() {
            "pool" => Ok(Self::Pool(text(1)?, whole(2)?, number(3)?)),
            "sample" => Ok(Self::Sample(text(1)?, number(2)?, number(3)?)),
            "active" => Ok(Self::Active(text(1)?, whole(2)?)),
            "route" => serde_json::from_value(at(1)).map(Self::Route).map_err(|error| error.to_string()),
            "release" => Ok(Self::Release),
            other => Err(format!("operation: found {other:?}, allowed pool, sample, active, route, release")),
        }
    }
}

/// The 326 published episodes, in order.
///
/// # Errors
/// Names the first episode that cannot be parsed.
pub fn published() -> Result<Vec<Episode>, BadEpisode> {
    let lines = BufReader::new(GzDecoder::new(EPISODES)).lines().enumerate();
    let parse = |(index, line): (usize, std::io::Result<String>)| {
        let bad = |what: String| BadEpisode { line: index + 1, what };
        let line = line.map_err(|error| bad(error.to_string()))?;
        serde_json::from_str(&line).map_err(|error| bad(error.to_string()))
    };
    lines.map(parse).collect()
}

/// The result of running an episode.
#[derive(Clone, Debug, Default)]
pub struct Played {
    /// The path state after each sample.
    pub states: Vec<PathState>,
    /// Every request.
    pub routes: Vec<Routed>,
}

/// One request and its placement.
#[derive(Clone, Debug)]
pub struct Routed {
    /// The request's class.
    pub workload: Workload,
    /// The candidates.
    pub candidates: Vec<Candidate>,
    /// Seam's decision.
    pub decision: Decision,
    /// The index of the chosen candidate: Seam's choice, or the baseline's.
    pub chosen: Option<usize>,
}

impl Routed {
    /// The chosen candidate.
    #[must_use]
    pub fn on(&self) -> Option<&Candidate> {
        self.chosen.and_then(|index| self.candidates.get(index))
    }
}

/// The policy under test, whose state persists across episodes.
///
/// A baseline may choose any pool that is neither quarantined nor full, as the published baselines did. Before each
/// request, the baseline is told about the path samples taken since the previous request, as if they were the results
/// of its own requests. The samples are sorted by time, and then by pool.
pub struct Chooser {
    baseline: Option<Box<dyn Rival + Send>>,
    began_ms: f64,
}

impl Chooser {
    /// Creates a chooser with no state. `seed` is for random policies.
    #[must_use]
    pub fn new(policy: Policy, seed: u64) -> Self {
        Self { baseline: policy.rival(seed), began_ms: 0.0 }
    }
}

impl Episode {
    /// Runs the episode under the rules of `profile`, with `chooser` placing the requests.
    ///
    /// # Errors
    /// Describes the invalid operation or threshold.
    pub fn play(&self, profile: Profile, chooser: &mut Chooser) -> Result<Played, String> {
        let settings = Settings { profile, thresholds: self.thresholds_under(profile)?, ..Settings::default() };
        let began_ms = chooser.began_ms + EPISODES_APART_MS;
        chooser.began_ms = began_ms;
        let baseline = chooser.baseline.as_deref_mut();
        let mut state = EpisodeState {
            settings,
            pools: Vec::new(),
            baseline,
            ideal_ms: self.ideal_ms(),
            began_ms,
            unreported: Vec::new(),
        };
        let mut played = Played::default();
        let mut taken = None;
        for op in &self.ops {
            match op {
                Op::Pool(name, max, soft) => state.pools.push(Pool::new(profile, name, *max, *soft)?),
                Op::Sample(name, latency_ms, drop_rate) => {
                    played.states.push(state.sample(name, *latency_ms, *drop_rate)?);
                }
                Op::Active(name, count) => state.pool(name)?.1.capacity.active_sessions = *count,
                Op::Route(workload) => {
                    let routed = state.route(workload, u64::from(self.trial));
                    if let Some(pool) = routed.chosen.and_then(|index| state.pools.get_mut(index)) {
                        pool.capacity.active_sessions += 1;
                    }
                    taken = routed.chosen;
                    played.routes.push(routed);
                }
                // Release the session on the pool that this run chose. The episode records the prototype's choice,
                // which may be another pool.
                Op::Release => {
                    if let Some(pool) = taken.take().and_then(|index: usize| state.pools.get_mut(index)) {
                        pool.capacity.active_sessions -= 1;
                    }
                }
            }
        }
        Ok(played)
    }

    /// The lowest latency of any sample, used as the latency of an idle, healthy path.
    fn ideal_ms(&self) -> f64 {
        let latency = |op: &Op| if let Op::Sample(_, latency_ms, _) = op { Some(*latency_ms) } else { None };
        self.ops.iter().filter_map(latency).reduce(f64::min).unwrap_or(1.0)
    }

    fn thresholds_under(&self, profile: Profile) -> Result<Thresholds, String> {
        let mut thresholds = Thresholds::of(profile);
        for (name, value) in &self.thresholds {
            let field = ThresholdField::ALL.iter().find(|field| field.name == name);
            let field = field.ok_or_else(|| format!("thresholds.{name}: unknown threshold"))?;
            field
                .set(&mut thresholds, *value)
                .map_err(|error| format!("thresholds.{name}: found {value}, allowed {}", error.allowed))?;
        }
        Ok(thresholds)
    }
}

/// The pools of one episode.
struct EpisodeState<'a> {
    settings: Settings,
    pools: Vec<Pool>,
    baseline: Option<&'a mut (dyn Rival + Send + 'static)>,
    ideal_ms: f64,
    began_ms: f64,
    /// Samples not yet reported to the baseline.
    unreported: Vec<Unreported>,
}

/// A sample not yet reported to the baseline.
struct Unreported {
    /// The sample's position among the samples of its path, counted from 1. Samples are evenly spaced, so this also
    /// determines the sample's time.
    number: u64,
    /// The pool's index.
    pool: usize,
    latency_ms: f64,
    drop_rate: f64,
}

struct Pool {
    target: Arc<Target>,
    track: ProfileTrack,
    capacity: Capacity,
    samples: u64,
}

impl Pool {
    fn new(profile: Profile, name: &str, max_capacity: u32, soft_fraction: f64) -> Result<Self, String> {
        let pool = PoolName::new(name).map_err(|error| error.to_string())?;
        Ok(Self {
            target: Arc::new(Target { pool, node: None, path: None }),
            track: ProfileTrack::new(profile),
            capacity: Capacity { active_sessions: 0, max_capacity, soft_fraction },
            samples: 0,
        })
    }
}

impl EpisodeState<'_> {
    /// Finds a pool and its index by name.
    fn pool(&mut self, name: &str) -> Result<(usize, &mut Pool), String> {
        let mut pools = self.pools.iter_mut().enumerate();
        pools
            .find(|(_, pool)| pool.target.pool.as_str() == name)
            .ok_or_else(|| format!("pool {name:?} is used before the episode adds it"))
    }

    fn sample(&mut self, name: &str, latency_ms: f64, drop_rate: f64) -> Result<PathState, String> {
        let (index, found) = self.pool(name)?;
        found.samples += 1;
        let number = found.samples;
        self.unreported.push(Unreported { number, pool: index, latency_ms, drop_rate });
        let Some(found) = self.pools.get_mut(index) else { return Ok(PathState::Healthy) };
        let at = Mono(0).plus_ms(number * SAMPLES_APART_MS);
        Ok(found.track.feed(&self.settings, at, Point { latency_ms, drop_rate, bytes: 0 }).state)
    }

    /// Reports all pending samples to the baseline, and returns the current time.
    fn report_samples(&mut self) -> f64 {
        self.unreported.sort_by_key(|sample| (sample.number, sample.pool));
        let newest = self.pools.iter().map(|pool| pool.samples).max().unwrap_or(0);
        let at_ms = |number: u64| self.began_ms + (number * SAMPLES_APART_MS) as f64;
        if let Some(baseline) = &mut self.baseline {
            for sample in &self.unreported {
                let Some(pool) = self.pools.get(sample.pool) else { continue };
                baseline.finished(&Finished {
                    at_ms: at_ms(sample.number),
                    name: pool.target.pool.as_str(),
                    elapsed_ms: sample.latency_ms,
                    ideal_ms: self.ideal_ms,
                    ok: sample.drop_rate < self.settings.thresholds.drop_quarantine,
                });
            }
        }
        let now_ms = at_ms(newest);
        self.unreported.clear();
        now_ms
    }

    fn route(&mut self, workload: &Workload, tie: u64) -> Routed {
        let now_ms = self.report_samples();
        let thresholds = &self.settings.thresholds;
        let candidate = |pool: &Pool| Candidate {
            health_age_ms: Some(0),
            ..Candidate::new(Arc::clone(&pool.target), pool.track.health(thresholds), pool.capacity)
        };
        let candidates: Vec<Candidate> = self.pools.iter().map(candidate).collect();
        let terms = Terms {
            max_excluded_fraction: MAX_EXCLUDED_FRACTION,
            tie,
            ..Terms::new(self.settings.profile, thresholds, workload)
        };
        let decision = decide(&terms, &candidates);
        let chosen = match &mut self.baseline {
            None => decision.choice.chosen,
            Some(baseline) => {
                let judged = candidates.iter().zip(&decision.assessments).enumerate();
                let open = judged.filter(|(_, (one, found))| Choosable::UpAndNotFull.includes(one, &found.verdict));
                let (open, sights): (Vec<usize>, Vec<Sight<'_>>) =
                    open.map(|(index, (one, _))| (index, Sight::of(one))).unzip();
                let ask = Ask { at_ms: now_ms, prefix_blocks: None };
                baseline.choose(&ask, &sights).and_then(|index| open.get(index).copied())
            }
        };
        Routed { workload: workload.clone(), candidates, decision, chosen }
    }
}
