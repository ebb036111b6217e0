//! A what-if replay, called a retrial: decides the requests in a journal again, under changed rules and with baseline
//! policies.
//!
//! ```text
//! one incarnation's entries ──▶ World, as recorded ─┐ a dry run for ┌▶ tallies: states, observed latencies
//!                          └──▶ World, changed ─────┼─ each request ┤
//!                               baselines ──────────┘               └▶ changes, each with its rule
//! ```
//!
//! Samples, membership and host load stay as recorded, whatever the replay chooses. Once a choice differs from the
//! recording, the real history would have differed too, so later choices are counted as estimates.
//!
//! The replay makes only a policy's *first choice*, which is the path that it picks before requesting a lease. It
//! cannot go further, because the journal does not show how hosts would have answered other lease requests. Each choice
//! is therefore compared with the first choice under the recorded rules, not with the final recorded decision.
//!
//! The requests come either from the journal or from an imported trace. Imported requests have no recorded decisions,
//! and they see the host load that the recorded traffic caused.

mod histogram;
mod import;
mod pending;
mod rules;
mod tally;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::health;
use seam_cores::health::score::ThresholdError;
use seam_cores::health::{SampleKind, SampleOutcome};
use seam_cores::policy;
use seam_cores::policy::forecast::Forecast;
use seam_cores::policy::record::{CandidateRecord, DecisionRecord};
use seam_io::trace::TraceError;
use seam_journal::{Entry, Input, Part, Said, Snapshot, Turn};
use seam_sim::baselines::{Ask, Choosable, Finished, Policy, Rival, Sight};
use seam_types::core::Now;
use seam_types::model::{PathId, RequestId};
use serde::Serialize;

use super::class_changes::ClassChanges;
use super::journal::{Item, What};
use super::request_names::is_attempt;
pub use super::tally::Chooser;
use import::{Arrivals, Stream};
pub use import::{Import, Imported};
pub use pending::{Change, Choice, Explained, Rule};
use pending::{Decided, Observed, PendingRequests};
pub use rules::{Rules, ThresholdChange};
use tally::Tallies;
pub use tally::{ClassRow, Row};
use world::World;

/// The maximum number of changes listed; the rest are counted.
pub const MAX_CHANGES: usize = 10_000;
/// The maximum number of paths whose best latency is kept, for baselines that compute slowdown.
const MAX_IDEALS: usize = 65_536;
/// The floor for a path's ideal latency, in milliseconds, because slowdown divides by it.
const MIN_IDEAL_MS: f64 = 0.001;

/// Settings for deciding a journal's requests again.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The changes to Seam's rules.
    pub rules: Rules,
    /// The policies to compare; duplicates are ignored. Seam is always included.
    pub policies: Vec<Policy>,
    /// The paths that baseline policies may choose from, judged by the recorded rules.
    pub rivals_see: Choosable,
    /// Seeds the random policies.
    pub seed: u64,
    /// The id of the request whose full decisions are kept for `--explain`. This may also be the id that a client sent
    /// to a gateway.
    pub explain: Option<RequestId>,
    /// A trace to take the requests from; `None` uses the recorded requests.
    pub import: Option<Import>,
}

/// An error that prevents a retrial from starting.
#[derive(Debug, thiserror::Error)]
pub enum RetrialError {
    /// A threshold is out of range.
    #[error("thresholds.{0}")]
    Threshold(#[from] ThresholdError),
    /// A policy cannot work on a journal.
    #[error("policy {0} needs prefix blocks, which journals do not record")]
    PrefixBlocks(Policy),
    /// The imported trace cannot be read.
    #[error(transparent)]
    Trace(#[from] TraceError),
}

/// The result of a retrial.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The number of requests that were decided again.
    pub requests: u64,
    /// The thresholds that differ under the changed rules, with both values.
    pub thresholds_changed: Vec<ThresholdChange>,
    /// Counts for the imported trace; `None` if the recorded requests were used.
    pub imported: Option<Imported>,
    /// The number of requests that were skipped because their node's state was unknown. That happens if the node's
    /// journal lacks its beginning or has a gap.
    pub not_tried: u64,
    /// Requests without a recorded decision: repeats of an earlier request, or those at the end of the journal.
    pub not_decided: u64,
    /// Requests whose recorded decision equals the recorded rules' first choice.
    pub as_first_chosen: u64,
    /// Requests that came after a changed choice in the same incarnation. Their results are only estimates, because the
    /// real history would have differed by then.
    pub estimates: u64,
    /// The earliest time at which the changed rules chose differently, in milliseconds since the Unix epoch.
    pub first_change: Option<u64>,
    /// The results per chooser, over all classes.
    pub choosers: Vec<Row>,
    /// The results per class and chooser.
    pub classes: Vec<ClassRow>,
    /// The requests for which the changed rules choose differently, at most [`MAX_CHANGES`].
    pub changes: Vec<Change>,
    /// The number of changes beyond that limit.
    pub changes_left_out: u64,
    /// Choices omitted from `classes` because there are too many classes.
    pub classes_left_out: u64,
}

/// A retrial: decides a history's requests again, one incarnation at a time.
pub struct Retrial {
    settings: Settings,
    baselines: Vec<(Policy, Box<dyn Rival + Send>)>,
    recorded: World,
    changed: Option<World>,
    classes: ClassChanges,
    pending: PendingRequests,
    /// The lowest p99 latency seen on each path, in milliseconds.
    ideals: BTreeMap<String, f64>,
    began: Option<Now>,
    tallies: Tallies,
    explained: Vec<Explained>,
    not_tried: u64,
    /// The trace reader that was opened at startup, kept until the first incarnation needs it.
    opened: Option<Arrivals>,
    /// The trace's remaining requests for this incarnation; `None` until the node is ready to route.
    stream: Option<Stream>,
    imported: Option<Imported>,
    /// The error that stopped reading the trace.
    broken: Option<TraceError>,
}

impl Retrial {
    /// Creates a retrial with no input yet.
    ///
    /// # Errors
    /// A threshold is out of range, a policy cannot work on a journal, or the trace cannot be opened or its first
    /// request parsed.
    pub fn new(settings: Settings) -> Result<Self, RetrialError> {
        if let Some(thresholds) = &settings.rules.thresholds {
            thresholds.validate()?;
        }
        if let Some(policy) = settings.policies.iter().find(|policy| policy.needs_prefix_blocks()) {
            return Err(RetrialError::PrefixBlocks(*policy));
        }
        let opened = settings.import.as_ref().map(Import::open).transpose()?;
        let mut retrial = Self {
            baselines: Vec::new(),
            recorded: World::new(Rules::default(), ClassChanges::default()),
            changed: None,
            classes: ClassChanges::default(),
            pending: PendingRequests::default(),
            ideals: BTreeMap::new(),
            began: None,
            tallies: Tallies::new(settings.import.is_none()),
            explained: Vec::new(),
            not_tried: 0,
            opened,
            stream: None,
            imported: settings.import.as_ref().map(|_| Imported::default()),
            broken: None,
            settings,
        };
        retrial.next_life();
        Ok(retrial)
    }

    /// Starts the next incarnation, of the same node or another.
    pub fn next_life(&mut self) {
        self.end_incarnation();
        let mut baselines = Vec::new();
        for policy in &self.settings.policies {
            if baselines.iter().all(|(known, _)| known != policy) {
                baselines.extend(policy.rival(self.settings.seed).map(|baseline| (*policy, baseline)));
            }
        }
        self.baselines = baselines;
        self.recorded = World::new(Rules::default(), ClassChanges::default());
        let rules = Some(&self.settings.rules).filter(|rules| !rules.is_empty());
        self.changed = rules.map(|rules| World::new(rules.clone(), self.classes.clone()));
        self.pending = PendingRequests::default();
        self.ideals.clear();
        self.began = None;
        self.tallies.next_incarnation();
    }

    /// Records that entries are missing here. Every core resumes from its next snapshot.
    pub fn interrupted(&mut self) {
        Part::ALL.iter().for_each(|part| self.interrupt(*part));
    }

    /// Sets the classes that the changed rules use, in place of the classes that a gateway sent with the recorded
    /// requests. Call it before the first entry, because it starts a new incarnation.
    pub fn change_classes(&mut self, classes: ClassChanges) {
        self.classes = classes;
        self.next_life();
    }

    /// Processes the next item of the incarnation's journal.
    pub fn take(&mut self, item: Item) {
        match item.what {
            What::Segment(_) | What::Skipped(_) => {}
            What::Entry(entry) => self.entry(entry),
            What::Missing(_) | What::Broken(_) => self.interrupted(),
        }
    }

    /// Processes the incarnation's next entry.
    pub fn entry(&mut self, entry: Entry) {
        match entry {
            Entry::Snapshot(snapshot) => {
                let now = self.pending.now();
                self.recorded.begin(now, &snapshot);
                if let Snapshot::Policy(core) = &snapshot {
                    self.tallies.changes(self.settings.rules.changes(core.settings()));
                }
                if let Some(world) = &mut self.changed {
                    world.begin(now, &snapshot);
                }
            }
            Entry::Turn(turn) => self.turn(turn),
            Entry::Gap(gap) => self.interrupt(gap.part),
            Entry::Unknown(unknown) => self.interrupt(unknown.part),
            Entry::Panicked(..) | Entry::Heard(..) | Entry::Closed(_) => {}
        }
    }

    /// Whether reading the trace failed. If so, the remaining entries can be skipped, and [`finish`](Self::finish)
    /// returns the error.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.broken.is_some()
    }

    /// Returns the report, and the decisions of the request to explain.
    ///
    /// # Errors
    /// The imported trace cannot be read.
    pub fn finish(mut self) -> Result<(Report, Vec<Explained>), TraceError> {
        self.end_incarnation();
        match self.broken {
            Some(error) => Err(error),
            None => Ok((self.tallies.report(self.not_tried, self.imported), self.explained)),
        }
    }

    fn end_incarnation(&mut self) {
        self.close_until(None);
        if let (Some(mut stream), Some(imported)) = (self.stream.take(), &mut self.imported) {
            imported.cut_short += u64::from(stream.has_more());
        }
    }

    fn interrupt(&mut self, part: Part) {
        self.recorded.interrupted(part);
        if let Some(world) = &mut self.changed {
            world.interrupted(part);
        }
    }

    fn turn(&mut self, turn: Turn) {
        let Turn { now, input, said, .. } = turn;
        self.began.get_or_insert(now);
        if self.imported.is_some()
            && let Err(error) = self.decide_arrivals(now)
        {
            self.broken.get_or_insert(error);
        }
        self.pending.advance_to(now);
        match input {
            Input::Health(input) => {
                if let health::Input::Sample(sample) = &input
                    && sample.kind == SampleKind::Probe
                {
                    self.observe(
                        &sample.path,
                        match sample.outcome {
                            SampleOutcome::Ok => Observed::Took(sample.elapsed_ms),
                            SampleOutcome::Lost | SampleOutcome::Failed => Observed::Lost,
                        },
                    );
                }
                if let Some(world) = &mut self.changed {
                    world.health(now, input.clone());
                }
                self.recorded.health(now, input);
            }
            Input::Policy(route @ (policy::Input::Route { .. } | policy::Input::Serve { .. })) => {
                if self.imported.is_none() {
                    self.decide_request(now, &route);
                }
            }
            Input::Policy(input) => {
                if let Some(world) = &mut self.changed {
                    world.policy(now, input.clone());
                }
                self.recorded.policy(now, input);
            }
            Input::Ledger(_) | Input::Mesh(_) => {}
        }
        for output in said {
            if let Said::Decided(record) = output {
                self.pending.attach_record(record);
            }
        }
        self.close_until(Some(now));
    }

    /// Decides the trace's requests that have arrived by `now`.
    fn decide_arrivals(&mut self, now: Now) -> Result<(), TraceError> {
        if let (None, None, Some(import)) = (&self.broken, &self.stream, &self.settings.import)
            && self.recorded.routes(now)
        {
            let arrivals = self.opened.take().map_or_else(|| import.open(), Ok)?;
            self.stream = Some(Stream::begin(now, arrivals));
            self.imported.iter_mut().for_each(|imported| imported.lives += 1);
        }
        // The stream is put back unless reading fails.
        let Some(mut stream) = self.stream.take() else { return Ok(()) };
        while let Some((at, route)) = stream.next(now)? {
            self.pending.advance_to(at);
            self.decide_request(at, &route);
            self.close_until(Some(at));
        }
        self.stream = Some(stream);
        Ok(())
    }

    fn decide_request(&mut self, now: Now, route: &policy::Input) {
        let (policy::Input::Route { request_id, request, forecast, .. }
        | policy::Input::Serve { request_id, request, forecast, .. }) = route
        else {
            return;
        };
        if request.dry_run || self.pending.contains(request_id) {
            return;
        }
        let seam = match self.recorded.decide(now, route.clone()) {
            Some(Ok(seam)) => seam,
            Some(Err(problem)) => return self.refused(&problem),
            None => {
                self.not_tried += 1;
                return;
            }
        };
        let changed = match &mut self.changed {
            Some(world) => match world.decide(now, self.classes.apply(route.clone())) {
                Some(result) => Some(result.map_err(|problem| describe(&problem))),
                None => {
                    self.not_tried += 1;
                    return;
                }
            },
            None => None,
        };
        let mut choices = Vec::with_capacity(self.baselines.len() + 2);
        choices.push((Chooser::Seam, chosen_path(&seam)));
        if let Some(changed) = &changed {
            choices.push((Chooser::Changed, changed.as_deref().ok().and_then(chosen_path)));
        }
        choices.extend(self.baseline_choices(now, &seam, forecast.as_deref()));
        self.pending.add(Decided { at: now, request_id: request_id.clone(), seam, changed, choices });
    }

    /// Counts a request that the policy rejects as invalid. If it comes from the journal, it is counted in `not_tried`,
    /// because the agent rejected it too.
    fn refused(&mut self, problem: &policy::RouteProblem) {
        let Some(imported) = &mut self.imported else {
            self.not_tried += 1;
            return;
        };
        imported.refused += 1;
        imported.first_refusal.get_or_insert_with(|| describe(problem));
    }

    /// Each baseline's choice among the candidates of `seam`.
    fn baseline_choices(
        &mut self,
        now: Now,
        seam: &DecisionRecord,
        forecast: Option<&Forecast>,
    ) -> Vec<(Chooser, Option<PathId>)> {
        let hosts = forecast.iter().flat_map(|forecast| &forecast.hosts);
        let unavailable = BTreeSet::from_iter(hosts.filter(|(_, it)| it.unavailable.is_some()).map(|(host, _)| host));
        let up = |candidate: &CandidateRecord| {
            candidate.path_state.carries()
                && !candidate.capacity.hard_saturated
                && candidate.target.node.as_ref().is_none_or(|host| !unavailable.contains(host))
        };
        let seen: Vec<(&PathId, String, &CandidateRecord)> = seam
            .candidates
            .iter()
            .filter(|candidate| match self.settings.rivals_see {
                Choosable::AdmissibleOnly => candidate.admissible,
                Choosable::UpAndNotFull => up(candidate),
            })
            .filter_map(|candidate| candidate.target.path.as_ref().map(|path| (path, path.to_string(), candidate)))
            .collect();
        for (_, name, candidate) in &seen {
            let latency_ms = candidate.health.p99_latency_ms.max(MIN_IDEAL_MS);
            let fits = self.ideals.len() < MAX_IDEALS;
            match self.ideals.get_mut(name) {
                Some(ideal) => *ideal = ideal.min(latency_ms),
                None if fits => {
                    self.ideals.insert(name.clone(), latency_ms);
                }
                None => {}
            }
        }
        let sights: Vec<Sight<'_>> = seen
            .iter()
            .map(|(_, name, candidate)| Sight {
                name,
                state: candidate.path_state,
                gfs: candidate.gfs,
                latency_ms: candidate.health.p99_latency_ms,
                load: candidate.capacity.load(),
            })
            .collect();
        let ask = Ask { at_ms: at_ms(self.began, now), prefix_blocks: None };
        let choose = |(policy, baseline): &mut (Policy, Box<dyn Rival + Send>)| {
            let index = (!sights.is_empty()).then(|| baseline.choose(&ask, &sights)).flatten();
            let path = index.and_then(|index| seen.get(index)).map(|(path, ..)| (*path).clone());
            (Chooser::Rival(*policy), path)
        };
        self.baselines.iter_mut().map(choose).collect()
    }

    /// Uses a probe's result as the outcome of every choice that picked `path` since that path was last probed.
    fn observe(&mut self, path: &PathId, observed: Observed) {
        let at_ms = at_ms(self.began, self.pending.now());
        let choosers = self.pending.observe(path, observed);
        if !choosers.iter().any(|chooser| matches!(chooser, Chooser::Rival(_))) {
            return;
        }
        let name = path.to_string();
        let ideal_ms = self.ideals.get(&name).copied();
        for chooser in choosers {
            let Chooser::Rival(policy) = chooser else { continue };
            let baseline = self.baselines.iter_mut().find(|(known, _)| *known == policy);
            if let (Some((_, baseline)), Some(ideal_ms)) = (baseline, ideal_ms) {
                let (elapsed_ms, ok) = match observed {
                    Observed::Took(elapsed_ms) => (elapsed_ms, true),
                    Observed::Lost => (ideal_ms, false),
                };
                baseline.finished(&Finished { at_ms, name: &name, elapsed_ms, ideal_ms, ok });
            }
        }
    }

    /// Closes and counts the requests that, at `now`, no longer wait for their recorded decision and probes. Closes all
    /// requests if `now` is `None`.
    fn close_until(&mut self, now: Option<Now>) {
        while let Some(closed) = self.pending.close(now) {
            let name = closed.decided.request_id.as_str();
            if self.settings.explain.as_ref().is_some_and(|id| is_attempt(name, id.as_str())) {
                self.explained.push(closed.explained());
                // Keep the newest matches, which the user most likely wants to see.
                if self.explained.len() > MAX_EXPLAINED {
                    self.explained.remove(0);
                }
            }
            self.tallies.count(&closed);
        }
    }
}

/// The maximum number of decisions kept for one request id, which may recur in a later incarnation.
const MAX_EXPLAINED: usize = 64;

fn describe(problem: &policy::RouteProblem) -> String {
    problem.field().map_or_else(|| problem.to_string(), |field| format!("{field}: {problem}"))
}

fn chosen_path(record: &DecisionRecord) -> Option<PathId> {
    record.chosen.as_ref().and_then(|chosen| chosen.path.clone())
}

fn at_ms(began: Option<Now>, now: Now) -> f64 {
    began.map_or(0.0, |began| now.mono.0.saturating_sub(began.mono.0) as f64 / 1e6)
}
