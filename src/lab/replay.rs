//! Offline replay: decides recorded requests again, with Seam's rules and with baseline policies.
//!
//! ```text
//! CSV traces (this file) ──┐
//! journals (`retrial`) ────┼─▶ Choice ─▶ Policies::play ─▶ Tallies ─▶ the rows of one table
//! routing logs (`routing`) ┘
//! ```
//!
//! [`replay`] reads a CSV request trace. Each row is one candidate, and adjacent rows with the same request id form one
//! request. The trace is streamed one request at a time, and all other state is bounded. A candidate's state follows
//! from its row alone, so the result depends only on the trace and the settings. `docs/reference/replay.md` describes
//! the format and the metrics.

mod choice;
mod choices_csv;
mod class_changes;
mod columns;
pub mod dynamo;
pub mod files;
pub mod journal;
mod judge;
mod known;
mod outcomes;
mod policies;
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
use seam_cores::policy::decide::{Load, MAX_EXCLUDED_FRACTION, Terms, decide};
use seam_io::trace::TraceError;
use seam_sim::baselines::{Choosable, Policy};
use seam_types::model::{Outcome, Profile, WorkloadName};

pub use choice::Chooser;
use choice::{Candidate, Choice};
pub use choices_csv::ChoicesCsv;
pub use known::{MAX_POOLS, REMEMBERED_REQUESTS};
use known::{Pools, RequestIds};
use policies::Policies;
pub use requests::MAX_CANDIDATES;
use requests::{Request, Requests};
use summary::Detours;
pub use summary::{Metrics, STRICT_CLASSES, Summary, TOLERANT_CLASS};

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
    /// A policy cannot work on a journal.
    #[error("policy {0} needs prefix blocks, which journals do not record")]
    PrefixBlocks(Policy),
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
    /// The policies to report. They are selected when the first file is read, because the default set depends on that
    /// file's columns.
    selected: Vec<Policy>,
    policies: Policies,
    pools: Pools,
    ids: RequestIds,
    requests: u64,
    rows: u64,
    unlisted_alternates: u64,
    detours: Detours,
}

impl Replay {
    /// Creates a replay with no input yet.
    ///
    /// # Errors
    /// Names the threshold that is out of range.
    pub fn new(settings: Settings) -> Result<Self, ReplayError> {
        settings.thresholds.validate()?;
        Ok(Self {
            selected: Vec::new(),
            policies: Policies::new([], settings.rivals_see, settings.seed),
            pools: Pools::default(),
            ids: RequestIds::new(REMEMBERED_REQUESTS),
            requests: 0,
            rows: 0,
            unlisted_alternates: 0,
            detours: Detours::default(),
            settings,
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
        self.select_policies(&requests)?;
        while let Some(request) = requests.next_request(self.requests + 1, &mut self.pools, &mut self.ids)? {
            self.requests += 1;
            self.rows += request.rows.len() as u64;
            let others = request.rows.len() - 1;
            self.unlisted_alternates += u64::from(request.rows.iter().any(|row| row.alternates as usize != others));
            self.play(&request, requests.have_prefix_blocks(), sink).map_err(ReplayError::Sink)?;
        }
        Ok(())
    }

    /// Returns the summary of all files.
    #[must_use]
    pub fn finish(mut self) -> Summary {
        let mut metrics = |policy: Policy| Metrics::of(self.policies.tallies.totals.entry(policy.into()).or_default());
        let own = metrics(Policy::Seam).tally;
        Summary {
            profile: self.settings.profile,
            rivals_see: self.settings.rivals_see,
            seed: self.settings.seed,
            policy_metrics: self.selected.iter().map(|policy| (*policy, metrics(*policy))).collect(),
            replay_requests: self.requests,
            replay_rows: self.rows,
            pools: self.pools.len() as u64,
            strict_requests: own.strict.total(),
            tolerant_requests: own.tolerant.total(),
            neither_requests: 0,
            strict_workloads_protected_by_seam: self.detours.protected.requests,
            headroom_preserved_by_seam: self.detours.preserved.requests,
            strict_protected_extra_ms: self.detours.protected.mean_ms(),
            headroom_preserved_extra_ms: self.detours.preserved.mean_ms(),
            no_pool_by_seam: own.no_path(),
            unlisted_alternates: self.unlisted_alternates,
        }
    }

    /// Selects the policies when the first file is read. For every file, also checks that it has the columns that
    /// those policies need.
    fn select_policies(&mut self, requests: &Requests) -> Result<(), TraceError> {
        let lacks_column = |policy: &Policy| policy.needs_prefix_blocks() && !requests.have_prefix_blocks();
        if self.selected.is_empty() {
            for policy in &self.settings.policies {
                if !self.selected.contains(policy) {
                    self.selected.push(*policy);
                }
            }
            if self.selected.is_empty() {
                self.selected.extend(Policy::ALL.iter().filter(|policy| !lacks_column(policy)));
            }
            self.policies = Policies::new(self.selected.clone(), self.settings.rivals_see, self.settings.seed);
        }
        let Some(policy) = self.selected.iter().find(|policy| lacks_column(policy)) else { return Ok(()) };
        let found = format!("no column {}", columns::PREFIX_BLOCKS);
        let allowed = format!("only a header with that column when policy {policy} is selected");
        Err(requests.malformed("the header", &found, &allowed))
    }

    /// Decides a request with Seam's rules, and hands it to the other policies.
    fn play(&mut self, request: &Request, has_blocks: bool, sink: &mut impl Sink) -> std::io::Result<()> {
        let Settings { profile, thresholds, seed, .. } = &self.settings;
        let pools = Vec::from_iter(request.rows.iter().map(|row| judge::candidate(thresholds, row)));
        let terms = Terms {
            max_excluded_fraction: MAX_EXCLUDED_FRACTION,
            // Any 64 bits of the hash serve equally well for tie-breaks.
            tie: request.hash as u64 ^ seed,
            ..Terms::new(*profile, thresholds, &request.workload)
        };
        let decision = decide(&terms, &pools);
        let mut candidates = Vec::with_capacity(pools.len());
        for (pool, assessment) in pools.iter().zip(&decision.assessments) {
            let name = pool.target.pool.as_str();
            candidates.push(Candidate {
                path: name,
                name: name.into(),
                state: pool.health.state,
                gfs: pool.health.gfs,
                latency_ms: pool.health.p99_latency_ms,
                load: Load::of(&pool.capacity),
                is_measured: true,
                is_admitted: assessment.verdict.admits(),
                is_up: Choosable::UpAndNotFull.includes(pool, &assessment.verdict),
                outcome: choice::Outcome::Simulated { drop_rate: pool.health.mean_drop_rate },
            });
        }
        let own = decision.choice.chosen.and_then(|index| candidates.get(index));
        let mut choice = Choice {
            at_ms: request.arrival_ms,
            class: None,
            is_strict: summary::is_strict(&request.workload),
            prefix_blocks: if has_blocks { Some(&request.prefix_blocks) } else { None },
            candidates: &candidates,
            paths_from: None,
            picks: vec![(Chooser::Seam, own.cloned())],
        };
        self.policies.play(&mut choice);
        if let Some(own) = own {
            self.detours.count(&choice, own);
        }
        let pool_of = |policy: &Policy| {
            let (_, pick) = choice.picks.iter().find(|(chooser, _)| *chooser == Chooser::from(*policy))?;
            Some(pick.as_ref()?.path)
        };
        sink.placed(&Placed {
            request_id: &request.id,
            workload: &request.workload.name,
            rows: request.rows.len(),
            outcome: decision.choice.outcome,
            policies: &self.selected,
            chosen: &Vec::from_iter(self.selected.iter().map(pool_of)),
        })
    }
}

#[cfg(test)]
mod tests;
