//! A what-if replay, called a retrial: decides the requests in a journal again, under changed rules and with baseline
//! policies.
//!
//! ```text
//! one incarnation's entries ──▶ World, as recorded ─┬─ a dry run for ─▶ pending, until the recorded ─▶ Policies
//!                          └──▶ World, changed ─────┘  each request     decision and the next probes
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

mod import;
mod pending;
mod report;
mod request;
mod rules;
mod world;

use std::collections::BTreeMap;

use seam_cores::health::{self, SampleKind, SampleOutcome};
use seam_cores::policy;
use seam_io::trace::TraceError;
use seam_journal::{Entry, Input, Part, Said, Snapshot, Turn};
use seam_sim::baselines::{Choosable, Policy};
use seam_types::core::{Mono, Now};
use seam_types::model::RequestId;

use super::ReplayError;
use super::choice::{Choice, Chooser};
use super::journal::{History, Item, Overview, What};
use super::policies::Policies;
use super::request_names::{is_attempt, keep_newest};
use import::Stream;
pub use import::{Import, Imported};
use pending::PendingRequests;
pub use report::{Change, Report, Row, Rule};
use request::Request;
pub use request::{Explained, OtherChoice};
pub use rules::{Rules, ThresholdChange};
use world::World;

/// Settings for deciding the requests of a journal or a routing log again.
#[derive(Clone, Debug)]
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

/// A retrial: decides a history's requests again, one incarnation at a time.
pub struct Retrial {
    settings: Settings,
    policies: Policies,
    incarnation: Incarnation,
    /// The imported trace's remaining requests.
    stream: Option<Stream>,
    /// The error that stopped reading the trace.
    broken: Option<TraceError>,
    report: Report,
    explained: Vec<Explained>,
}

#[derive(Default)]
struct Incarnation {
    recorded: World,
    changed: Option<World>,
    pending: PendingRequests,
    /// The time of the latest step.
    now: Now,
    /// Whether the changed rules have chosen differently.
    has_diverged: bool,
}

impl Incarnation {
    fn worlds(&mut self) -> impl Iterator<Item = &mut World> {
        self.changed.iter_mut().chain([&mut self.recorded])
    }
}

impl Retrial {
    /// Creates a retrial with no input yet.
    ///
    /// # Errors
    /// A threshold is out of range, a policy cannot work on a journal, or the trace cannot be opened or its first
    /// request parsed.
    pub fn new(settings: Settings) -> Result<Self, ReplayError> {
        if let Some(file) = &settings.rules.file {
            file.policy.thresholds.validate()?;
        }
        if let Some(policy) = settings.policies.iter().find(|policy| policy.needs_prefix_blocks()) {
            return Err(ReplayError::PrefixBlocks(*policy));
        }
        let mut retrial = Self {
            policies: Policies::new(settings.policies.clone(), settings.rivals_see, settings.seed),
            incarnation: Incarnation::default(),
            stream: settings.import.as_ref().map(Stream::open).transpose()?,
            broken: None,
            report: Report { imported: settings.import.as_ref().map(|_| Imported::default()), ..Report::default() },
            explained: Vec::new(),
            settings,
        };
        retrial.next_life();
        Ok(retrial)
    }

    /// Processes all incarnations of a history, and summarises them. `progress` is called as in [`History::verify`].
    pub fn read(&mut self, history: &History, progress: impl FnMut(u64)) -> Vec<Overview> {
        history.read(progress, |life, items| {
            self.next_life();
            let mut overview = Overview::new(life.node.clone(), life.generation);
            while !self.is_broken()
                && let Some(item) = items.next()
            {
                overview.take(&item);
                self.take(item);
            }
            overview
        })
    }

    /// Starts the next incarnation, of the same node or another.
    pub fn next_life(&mut self) {
        self.close_until(None);
        if let Some(mut stream) = self.stream.take_if(|stream| stream.began.is_some())
            && let Some(imported) = &mut self.report.imported
        {
            imported.lives += 1;
            imported.cut_short += u64::from(stream.has_more());
        }
        self.policies.restart();
        self.incarnation = Incarnation::default();
        if !self.settings.rules.is_empty() {
            self.incarnation.changed = Some(World::new(self.settings.rules.clone()));
        }
    }

    /// Processes the next item of the incarnation's journal.
    pub fn take(&mut self, item: Item) {
        match item.what {
            What::Segment(_) | What::Skipped(_) => {}
            What::Entry(entry) => self.entry(entry),
            What::Missing(_) | What::Broken(_) => Part::ALL.iter().for_each(|part| self.interrupt(*part)),
        }
    }

    /// Processes the incarnation's next entry.
    pub fn entry(&mut self, entry: Entry) {
        match entry {
            Entry::Snapshot(snapshot) => {
                if let Snapshot::Policy(core) = &snapshot {
                    let policy::Settings { profile, thresholds, .. } = core.settings();
                    let changed = self.settings.rules.thresholds(*profile, thresholds.clone());
                    self.report.add_thresholds(ThresholdChange::between(thresholds, &changed));
                }
                let now = self.incarnation.now;
                self.incarnation.worlds().for_each(|world| world.begin(now, &snapshot));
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
        self.next_life();
        if let Some(error) = self.broken {
            return Err(error);
        }
        let (choosers, classes) = self.policies.tallies.rows(Row::new);
        let classes_left_out = self.policies.tallies.left_out;
        Ok((Report { choosers, classes, classes_left_out, ..self.report }, self.explained))
    }

    /// Drops a core whose entries are missing here. It resumes from its next snapshot.
    fn interrupt(&mut self, part: Part) {
        self.incarnation.worlds().for_each(|world| world.interrupted(part));
    }

    fn turn(&mut self, Turn { now, input, said, .. }: Turn) {
        self.incarnation.now = now;
        if !self.is_broken() {
            self.broken = self.decide_arrivals(now).err();
        }
        match input {
            Input::Health(input) => {
                if let health::Input::Sample(sample) = &input
                    && sample.kind == SampleKind::Probe
                {
                    let latency_ms = if sample.outcome == SampleOutcome::Ok { Some(sample.elapsed_ms) } else { None };
                    self.incarnation.pending.observe(now.mono, &sample.path, latency_ms);
                }
                self.incarnation.worlds().for_each(|world| world.health(now, input.clone()));
            }
            Input::Policy(input) => {
                if self.settings.import.is_none() {
                    self.decide(now, &input);
                }
                self.incarnation.worlds().for_each(|world| world.policy(now, input.clone()));
            }
            Input::Ledger(_) | Input::Mesh(_) => {}
        }
        for output in said {
            if let Said::Decided(record) = output {
                self.incarnation.pending.attach_record(record);
            }
        }
        self.close_until(Some(now.mono));
    }

    /// Decides the imported trace's requests that have arrived by `now`.
    fn decide_arrivals(&mut self, now: Now) -> Result<(), TraceError> {
        let Some(import) = &self.settings.import else { return Ok(()) };
        // The stream is put back unless reading fails.
        let mut stream = self.stream.take().map_or_else(|| Stream::open(import), Ok)?;
        if stream.began.is_none() && self.incarnation.recorded.routes(now) {
            stream.began = Some(now);
        }
        while let Some((at, route)) = stream.next(now)? {
            self.decide(at, &route);
            self.close_until(Some(at.mono));
        }
        self.stream = Some(stream);
        Ok(())
    }

    /// Decides a request under both sets of rules. Other inputs are ignored.
    fn decide(&mut self, now: Now, input: &policy::Input) {
        let (policy::Input::Route { request_id, request, forecast, .. }
        | policy::Input::Serve { request_id, request, forecast, .. }) = input
        else {
            return;
        };
        let Incarnation { recorded, changed, pending, .. } = &mut self.incarnation;
        if request.dry_run || pending.contains(request_id) {
            return;
        }
        let seam = match (recorded.decide(now, input.clone()), &mut self.report.imported) {
            (Some(Ok(seam)), _) => seam,
            (Some(Err(problem)), Some(imported)) => {
                imported.refused += 1;
                imported.first_refusal.get_or_insert_with(|| describe(&problem));
                return;
            }
            // The agent too rejected an invalid request of its journal.
            (Some(Err(_)), None) | (None, _) => {
                self.report.not_tried += 1;
                return;
            }
        };
        let (changed, refused) = match changed.as_mut().and_then(|world| world.decide(now, input.clone())) {
            Some(Ok(changed)) => (Some(changed), None),
            Some(Err(problem)) => (None, Some(describe(&problem))),
            None => (None, None),
        };
        let hosts = forecast.iter().flat_map(|forecast| &forecast.hosts);
        pending.add(Request {
            id: request_id.clone(),
            arrival: now.mono,
            decisions: Explained { at: now.wall_ms, recorded: Vec::new(), seam, changed, refused, others: Vec::new() },
            unavailable: hosts.filter(|(_, it)| it.unavailable.is_some()).map(|(host, _)| host.clone()).collect(),
            probes: BTreeMap::new(),
        });
    }

    /// Counts the requests that, at `now`, no longer wait for their recorded decision and probes, or all requests if
    /// `now` is `None`.
    fn close_until(&mut self, now: Option<Mono>) {
        while let Some(request) = self.incarnation.pending.close(now) {
            let mut others = Vec::new();
            if request.decisions.recorded.is_empty() && self.settings.import.is_none() {
                self.report.not_decided += 1;
            } else {
                others = self.play(&request);
            }
            if self.settings.explain.as_ref().is_some_and(|id| is_attempt(request.id.as_str(), id.as_str())) {
                keep_newest(&mut self.explained, Explained { others, ..request.decisions });
            }
        }
    }

    /// Counts Seam's choices for a request, and hands it to the baselines. Returns their choices.
    fn play(&mut self, request: &Request) -> Vec<OtherChoice> {
        let picks = request.picks();
        let pick_of = |wanted| picks.iter().find(|(chooser, _)| *chooser == wanted).map(|(_, path)| *path);
        let first = pick_of(Chooser::Seam).flatten();
        self.report.requests += 1;
        self.report.as_first_chosen += u64::from(pick_of(Chooser::Recorded) == Some(first));
        self.report.estimates += u64::from(self.incarnation.has_diverged);
        if pick_of(Chooser::Changed).is_some_and(|changed| changed != first) {
            self.report.add_change(request, first, self.incarnation.has_diverged);
            self.incarnation.has_diverged = true;
        }
        let class = &request.decisions.seam.workload;
        let candidates = if self.policies.baselines.is_empty() { Vec::new() } else { request.candidates() };
        let mut choice = Choice {
            at_ms: request.arrival.0 as f64 / 1e6,
            class: Some(&class.name),
            is_strict: class.is_strict(),
            prefix_blocks: None,
            candidates: &candidates,
            paths_from: None,
            picks: picks.iter().map(|(chooser, path)| (*chooser, path.and_then(|path| request.judge(path)))).collect(),
        };
        self.policies.play(&mut choice);
        let others = choice.picks.into_iter().skip(picks.len());
        others.map(|(chooser, pick)| OtherChoice { chooser, path: pick.map(|it| it.name.into_owned()) }).collect()
    }
}

fn describe(problem: &policy::RouteProblem) -> String {
    problem.field().map_or_else(|| problem.to_string(), |field| format!("{field}: {problem}"))
}
