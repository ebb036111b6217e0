//! Offline replay: decides recorded requests again, with Seam's rules and with baseline policies.
//!
//! [`replay`] reads a CSV request trace. Each row is one candidate, and adjacent rows with the same request id form one
//! request. The trace is streamed one request at a time, and all other state is bounded. A candidate's state follows
//! from its row alone ([`state_of`]), so the result depends only on the trace and the settings.
//! `docs/reference/replay.md` describes the format and the metrics.

mod choices;
mod class_changes;
mod columns;
pub mod dynamo;
pub mod journal;
mod judge;
mod known;
mod outcomes;
mod request_names;
mod requests;
pub mod retrial;
pub mod routing;
mod summary;
pub mod tally;
pub(crate) mod timestamp;

use std::io::Read;

use seam_cores::health::Thresholds;
use seam_cores::health::score::ThresholdError;
use seam_cores::policy::decide::{Candidate, Decision, MAX_EXCLUDED_FRACTION, Terms, decide};
use seam_io::trace::TraceError;
use seam_sim::baselines::{Ask, Choosable, Finished, Policy, Rival, Sight};
use seam_types::model::{InvalidName, Outcome, Profile, WorkloadName};

pub use choices::ChoicesCsv;
pub use judge::state_of;
pub use known::{MAX_POOLS, REMEMBERED_REQUESTS};
use known::{Pools, RequestIds};
use outcomes::{InFlight, Losses, Ms, Outcomes};
pub use requests::MAX_CANDIDATES;
use requests::{Request, Requests};
use summary::{Counts, Facts, Totals};
pub use summary::{Metrics, STRICT_CLASSES, Summary, TOLERANT_CLASS, TOLERANT_UP_TO};

/// Settings for replaying a CSV trace.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The profile that Seam decides by, which also defines the admissible pools.
    pub profile: Profile,
    /// The profile's thresholds.
    pub thresholds: Thresholds,
    /// The policies to compare, in order; duplicates are ignored. An empty list selects all policies. In that case, the
    /// policies that need prefix blocks are skipped if the trace has none.
    pub policies: Vec<Policy>,
    /// The pools that baseline policies may choose from.
    pub rivals_see: Choosable,
    /// Seeds the random policies, the simulated failures and tie-breaks.
    pub seed: u64,
}

impl Settings {
    /// Settings that compare all policies, using the default thresholds of `profile`. Baselines see only admissible
    /// pools, as in the published replay.
    #[must_use]
    pub fn of(profile: Profile) -> Self {
        let policies = Vec::new();
        let rivals_see = Choosable::AdmissibleOnly;
        Self { profile, thresholds: Thresholds::of(profile), policies, rivals_see, seed: 1 }
    }
}

/// Receives each request as soon as it is decided.
pub trait Sink {
    /// Receives one request and each policy's choice for it.
    ///
    /// # Errors
    /// Any write error. An error ends the replay.
    fn placed(&mut self, placed: &Placed<'_>) -> std::io::Result<()>;
}

/// Discards everything.
impl Sink for () {
    fn placed(&mut self, _: &Placed<'_>) -> std::io::Result<()> {
        Ok(())
    }
}

/// One request and each policy's choice for it.
#[derive(Clone, Copy, Debug)]
pub struct Placed<'a> {
    /// The request's id.
    pub request_id: &'a str,
    /// The request's class.
    pub workload: &'a WorkloadName,
    /// The number of rows, one per candidate.
    pub rows: usize,
    /// The outcome of Seam's decision, even if Seam is not among `policies`.
    pub outcome: Outcome,
    /// The policies being compared.
    pub policies: &'a [Policy],
    /// The pool that each policy chose, if any, in the order of `policies`.
    pub chosen: &'a [Option<&'a str>],
}

/// An error that ends a replay early.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The trace is unreadable or malformed.
    #[error(transparent)]
    Trace(#[from] TraceError),
    /// A threshold is out of range.
    #[error("thresholds.{0}")]
    Threshold(#[from] ThresholdError),
    /// A built-in name is invalid.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The sink failed to write.
    #[error("{0}")]
    Sink(std::io::Error),
}

/// Replays one trace. `name` identifies it in errors.
///
/// # Errors
/// Names the file, line and column at fault, what was found and what is allowed.
pub fn replay(
    name: &str,
    input: impl Read + Send + 'static,
    settings: Settings,
    sink: &mut impl Sink,
) -> Result<Summary, ReplayError> {
    let mut replay = Replay::new(settings)?;
    replay.feed(name, input, sink)?;
    Ok(replay.finish())
}

/// A replay of one trace, which may be split across consecutive files.
pub struct Replay {
    settings: Settings,
    players: Vec<Player>,
    /// The policy of each entry in `players`. This is filled in when the first file is read, because the default set of
    /// policies depends on that file's columns.
    policies: Vec<Policy>,
    pools: Pools,
    ids: RequestIds,
    outcomes: Outcomes,
    chosen: u64,
    clock: Clock,
    totals: Totals,
}

/// One policy under comparison, with its results.
struct Player {
    /// The baseline policy; `None` for Seam itself.
    baseline: Option<Box<dyn Rival + Send>>,
    tally: Counts,
    losses: Losses,
}

impl Player {
    fn new(baseline: Option<Box<dyn Rival + Send>>, seed: u64) -> Self {
        Self { baseline, tally: Counts::default(), losses: Losses::new(seed) }
    }
}

/// The time that baselines see: milliseconds since the first request, never decreasing.
#[derive(Default)]
struct Clock {
    first_ms: Option<f64>,
    now_ms: f64,
}

impl Clock {
    fn at(&mut self, arrival_ms: f64) -> f64 {
        let first_ms = *self.first_ms.get_or_insert(arrival_ms);
        self.now_ms = self.now_ms.max(arrival_ms - first_ms);
        self.now_ms
    }
}

impl Replay {
    /// Creates a replay with no input yet.
    ///
    /// # Errors
    /// Names the threshold that is out of range.
    pub fn new(settings: Settings) -> Result<Self, ReplayError> {
        settings.thresholds.validate()?;
        Ok(Self {
            settings,
            players: Vec::new(),
            policies: Vec::new(),
            pools: Pools::default(),
            ids: RequestIds::new(REMEMBERED_REQUESTS),
            outcomes: Outcomes::default(),
            chosen: 0,
            clock: Clock::default(),
            totals: Totals::default(),
        })
    }

    /// Replays the next file of the trace. Request ids must be unique across files, and policies keep their state.
    /// After an error the replay must be discarded.
    ///
    /// # Errors
    /// Names the file, line and column at fault, what was found and what is allowed.
    pub fn feed(
        &mut self,
        name: &str,
        input: impl Read + Send + 'static,
        sink: &mut impl Sink,
    ) -> Result<(), ReplayError> {
        let mut requests = Requests::open(name, input)?;
        self.init_players(&requests)?;
        let mut request = Request::empty()?;
        let mut candidates: Vec<Candidate> = Vec::new();
        while requests.next_request(self.totals.requests + 1, &mut request, &mut self.pools, &mut self.ids)? {
            candidates.clear();
            for row in &request.rows {
                let pool = self.pools.get(row.pool);
                candidates.extend(pool.map(|pool| judge::candidate(&self.settings.thresholds, row, pool)));
            }
            let terms = Terms {
                max_excluded_fraction: MAX_EXCLUDED_FRACTION,
                // Any 64 bits of the hash serve equally well for tie-breaks.
                tie: request.hash as u64 ^ self.settings.seed,
                ..Terms::new(self.settings.profile, &self.settings.thresholds, &request.workload)
            };
            let decision = decide(&terms, &candidates);
            let prefix_blocks = requests.have_prefix_blocks().then_some(request.prefix_blocks.as_slice());
            let chosen = self.play(&request, prefix_blocks, &candidates, &decision);
            sink.placed(&Placed {
                request_id: &request.id,
                workload: &request.workload.name,
                rows: request.rows.len(),
                outcome: decision.choice.outcome,
                policies: &self.policies,
                chosen: &chosen,
            })
            .map_err(ReplayError::Sink)?;
        }
        Ok(())
    }

    /// Returns the summary of all files.
    #[must_use]
    pub fn finish(self) -> Summary {
        let totals = self.totals;
        let metrics = self.players.iter().map(|player| player.tally.metrics());
        Summary {
            profile: self.settings.profile,
            rivals_see: self.settings.rivals_see,
            seed: self.settings.seed,
            policy_metrics: self.policies.iter().copied().zip(metrics).collect(),
            replay_requests: totals.requests,
            replay_rows: totals.rows,
            pools: self.pools.len() as u64,
            strict_requests: totals.strict,
            tolerant_requests: totals.tolerant,
            neither_requests: 0,
            strict_workloads_protected_by_seam: totals.protected_by_seam,
            headroom_preserved_by_seam: totals.preserved_by_seam,
            strict_protected_extra_ms: totals.protected_extra_ms(),
            headroom_preserved_extra_ms: totals.preserved_extra_ms(),
            no_pool_by_seam: totals.not_placed_by_seam,
            unlisted_alternates: totals.unlisted_alternates,
        }
    }

    /// Creates one `Player` per policy when the first file is read. For every file, also checks that it has the columns
    /// that those policies need.
    fn init_players(&mut self, requests: &Requests) -> Result<(), ReplayError> {
        let has_blocks = requests.have_prefix_blocks();
        if self.players.is_empty() {
            let named = &self.settings.policies;
            let wanted = if named.is_empty() { Policy::ALL } else { named };
            for &policy in wanted {
                let left_out = named.is_empty() && policy.needs_prefix_blocks() && !has_blocks;
                if !left_out && !self.policies.contains(&policy) {
                    self.policies.push(policy);
                    self.players.push(Player::new(policy.rival(self.settings.seed), self.settings.seed));
                }
            }
        }
        match self.policies.iter().find(|policy| policy.needs_prefix_blocks() && !has_blocks) {
            None => Ok(()),
            Some(policy) => {
                let found = format!("no column {}", columns::PREFIX_BLOCKS);
                let allowed = format!("only a header with that column when policy {policy} is selected");
                Err(requests.malformed("the header", &found, &allowed).into())
            }
        }
    }

    /// Runs every policy on one request, counts the choices and returns the chosen pools' names.
    fn play<'a>(
        &mut self,
        request: &Request,
        prefix_blocks: Option<&[u64]>,
        candidates: &'a [Candidate],
        decision: &Decision,
    ) -> Vec<Option<&'a str>> {
        let at_ms = self.clock.at(request.arrival_ms);
        self.report_finished(at_ms);
        let state = |index: usize| candidates.get(index).map(|candidate| candidate.health.state);
        let facts = Facts::of(&request.workload, candidates, decision);
        self.totals.rows += request.rows.len() as u64;
        self.totals.unlisted_alternates += u64::from(!request.alternates_listed);
        self.totals.count(&facts, decision.choice.chosen.and_then(|index| candidates.get(index)));

        let (seen, sights) = self.view(candidates, decision);
        let ask = Ask { at_ms, prefix_blocks };
        let mut names = Vec::with_capacity(self.players.len());
        for (number, player) in self.players.iter_mut().enumerate() {
            let chosen = match &mut player.baseline {
                None => decision.choice.chosen,
                Some(_) if sights.is_empty() => None,
                Some(baseline) => baseline.choose(&ask, &sights).and_then(|index| seen.get(index).copied()),
            };
            player.tally.count(&facts, chosen.and_then(state));
            names.push(chosen.and_then(|index| candidates.get(index)).map(|one| one.target.pool.as_str()));
            if player.baseline.is_some()
                && let Some(row) = chosen.and_then(|index| request.rows.get(index))
                && let Some(pool) = self.pools.get(row.pool)
            {
                self.chosen += 1;
                self.outcomes.add(InFlight {
                    ends: Ms::new(at_ms + row.latency_ms),
                    number: self.chosen,
                    player: number,
                    pool: row.pool,
                    elapsed: Ms::new(row.latency_ms),
                    ideal: Ms::new(pool.ideal_ms),
                    ok: !player.losses.lost(row.drop_rate),
                });
            }
        }
        names
    }

    /// Returns the candidates that baselines may choose from, as two parallel lists: their indexes in `candidates`, and
    /// what a baseline is shown of each.
    fn view<'a>(&self, candidates: &'a [Candidate], decision: &Decision) -> (Vec<usize>, Vec<Sight<'a>>) {
        let judged = candidates.iter().zip(&decision.assessments).enumerate();
        let view = self.settings.rivals_see;
        let seen = judged.filter(|(_, (candidate, assessment))| view.includes(candidate, &assessment.verdict));
        seen.map(|(index, (candidate, _))| (index, Sight::of(candidate))).unzip()
    }

    /// Reports to the baselines the results of choices that have finished by `at_ms`.
    fn report_finished(&mut self, at_ms: f64) {
        while let Some(ended) = self.outcomes.next_ended(at_ms) {
            let baseline = self.players.get_mut(ended.player).and_then(|player| player.baseline.as_mut());
            if let (Some(baseline), Some(pool)) = (baseline, self.pools.get(ended.pool)) {
                baseline.finished(&Finished {
                    at_ms: ended.ends.get(),
                    name: pool.target.pool.as_str(),
                    elapsed_ms: ended.elapsed.get(),
                    ideal_ms: ended.ideal.get(),
                    ok: ended.ok,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests;
