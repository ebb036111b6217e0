//! Turns the results of checks into cases, convictions and acquittals.

use seam_engines::State;
use seam_engines::copy_prompt::PromptKind;
use seam_types::core::Mono;
use seam_types::model::NodeName;

use super::check::{CheckMode, CheckResult, CheckTarget, Grade};
use super::state::{Case, Checker, Checks, Culprit, FAILURES_TO_CONVICT};
use crate::engines::{EndpointId, Engine, EngineId};

/// The number of consecutive passes that clears a conviction.
const PASSES_TO_ACQUIT: u32 = 5;
/// The longest time that a new endpoint waits for its first check, in milliseconds.
const HOLD_MS: u64 = 2_000;
/// The minimum interval between checks that are triggered by suspicious responses. It is needed because clients can
/// provoke such responses.
const SIGN_INTERVAL_MS: u64 = 10_000;
/// The minimum interval between rounds of extra checks. A round consists of one cached prompt and one long prompt.
const EXTRA_INTERVAL_MS: u64 = 120_000;
/// A case that is not followed up, and a model without engines, are forgotten after this many milliseconds.
const EXPIRY_MS: u64 = 3_600_000;
const MAX_CASES: usize = 16_384;

/// One graded or ungraded prompt.
#[derive(Clone, Copy)]
struct Outcome {
    subject: CheckTarget,
    kind: PromptKind,
    grade: Grade,
    began: Mono,
    /// A control has passed the same prompt.
    is_confirmed: bool,
    is_control: bool,
    is_own: bool,
}

impl Checker<'_, &mut Checks> {
    /// Records the result of a check. `is_own` is set if this gateway ran it, rather than a peer.
    pub fn record_check(&mut self, result: &CheckResult, is_own: bool) {
        let kind = result.kind;
        let began = Mono(self.now.0.saturating_sub(result.took_ms.saturating_mul(1_000_000)));
        if result.has_broken {
            self.suspect_crash(result);
        }
        let mut outcome = |(name, grade)| {
            let subject = self.resolve(name).filter(|subject| self.is_unchanged_since(*subject, began))?;
            let is_known = is_own || self.are_same_processes(name, result);
            (is_known && self.learn(subject.target.engine, (kind, result.is_chat), grade)).then_some(())?;
            Some(Outcome { subject, kind, grade, began, is_confirmed: false, is_control: true, is_own })
        };
        let control = result.control.as_ref().and_then(|(name, grade)| outcome((name, *grade)));
        let own = outcome((&result.subject, result.grade)).map(|own| {
            // Count a failure as confirmed only if the control passed, and the subject's own checkpoint has passed this
            // kind of prompt before. The control may have different weights, so its pass alone does not show that the
            // subject's weights can pass.
            let engine = self.engines.by_id(own.subject.target.engine);
            let is_confirmed = control.is_some_and(|control| control.grade == Grade::Right)
                && engine.is_some_and(|engine| self.checkpoint(engine).trials[kind].has_passed);
            Outcome { is_confirmed, is_control: false, ..own }
        });
        let tally = |checker: &Self| {
            (checker.checks.cases.len(), checker.checks.cases.values().filter(|case| case.conviction.is_some()).count())
        };
        let before = tally(self);
        for outcome in control.into_iter().chain(own) {
            let engine = self.engines.by_id(outcome.subject.target.engine);
            let model = engine.filter(|it| it.has_one_model()).and_then(Engine::base_model).map(str::to_owned);
            if self.checks.mode != CheckMode::Off
                && let Some(model) = model
            {
                self.judge(&model, outcome);
                // Do not hold an overload error against an engine that has requests, because a busy engine may shed
                // load. An idle engine that returns such an error is broken.
                if !(result.is_overloaded && self.has_requests(outcome.subject)) {
                    self.track_doubts(&model, outcome.subject, kind, outcome.grade);
                }
            }
            self.stamp(outcome);
        }
        if kind == PromptKind::Short {
            for Outcome { subject, grade, .. } in control.into_iter().chain(own) {
                self.count_towards_switch(subject.target.engine, result.is_chat, grade);
            }
        }
        // Assigning blame is slow when there are many convictions, so it runs only if the counts have changed. Other
        // changes wait for the periodic upkeep.
        if before.1 == 0 || tally(self) != before {
            self.assign_blame();
        }
    }

    /// Whether the endpoints are up, and cannot have changed their weights since this time.
    fn is_unchanged_since(&self, subject: CheckTarget, since: Mono) -> bool {
        subject.endpoints().all(|id| {
            let is_engine_up = self.engines.by_id(id.engine).is_some_and(Engine::is_up);
            let rank = self.engines.endpoint(*id);
            is_engine_up && rank.is_some_and(|rank| rank.state == State::Up && self.checks.of(*id).renewed_at <= since)
        })
    }

    /// Notes that the endpoints and their pair have been checked, for the schedule.
    fn stamp(&mut self, Outcome { subject, kind, grade, began, is_control, .. }: Outcome) {
        let now = self.now;
        let is_right = grade == Grade::Right;
        if let Some(prefill) = subject.prefill {
            let pair = self.checks.pairs.entry((prefill.engine, subject.target.engine)).or_default();
            pair.began_at[kind] = began;
            pair.passed_at[kind] = if is_right { now } else { pair.passed_at[kind] };
            pair.grade = if kind == PromptKind::Short { Some(grade) } else { pair.grade };
        }
        for &id in subject.endpoints() {
            let Some((engine, rank)) = self.engines.by_id(id.engine).zip(self.engines.endpoint(id)) else { continue };
            let round_ms = engine.earning_ms(rank, PromptKind::Cached) + engine.earning_ms(rank, PromptKind::Long);
            let state = self.checks.endpoints.entry(id).or_default();
            let is_sender = subject.prefill == Some(id);
            if subject.prefill.is_some() {
                let passed_at = if is_sender { &mut state.sent_at } else { &mut state.received_at };
                passed_at[kind] = if is_right { now } else { passed_at[kind] };
                state.paired_at = began;
                state.timed_at = if is_sender && kind == PromptKind::Long { began } else { state.timed_at };
                if engine.status.serves_aggregated() {
                    continue;
                }
            }
            state.passed_at[kind] = if is_right { now } else { state.passed_at[kind] };
            if kind == PromptKind::Short {
                state.last = Some((began, grade));
                if grade != Grade::Wrong {
                    self.checks.verdicts.unchecked.remove(&id);
                }
            }
            (state.extra, state.extra_at) = match (kind, state.extra) {
                (PromptKind::Short, None) if is_right && !is_control && state.extra_at <= now => {
                    (Some(PromptKind::Cached), now)
                }
                (PromptKind::Cached, Some(PromptKind::Cached)) => (Some(PromptKind::Long), now),
                (PromptKind::Long, Some(PromptKind::Long)) => (None, now.plus_ms(round_ms.max(EXTRA_INTERVAL_MS))),
                (_, extra) => (extra, state.extra_at),
            };
        }
    }

    fn judge(&mut self, model: &str, outcome @ Outcome { subject, kind, grade, began, is_own, .. }: Outcome) {
        // Do not count a failed check against the subject if another check has passed since the failed one began. That
        // can happen because a case's checks run concurrently.
        if grade == Grade::Wrong && began < self.last_pass(subject, kind) && !self.checks.is_convicted(subject, kind) {
            self.checks.models.entry(model.to_owned()).or_default().rates[kind].prompts += 1;
            return;
        }
        let renewed_at = self.latest(subject, |it| it.renewed_at);
        let asked_at = self.latest(subject, |it| it.asked_at);
        if grade == Grade::Wrong {
            self.open_case(subject, kind, is_own);
        }
        let mut case = self.checks.cases.remove(&(subject, kind));
        if let Some(case) = &mut case {
            if case.checked_at < renewed_at {
                case.failures = 0;
                case.confirmed = 0;
                case.passes = 0;
            }
            case.fruitless = if case.checked_at < asked_at { 0 } else { case.fruitless };
            case.checked_at = began;
            case.is_own = is_own;
        }
        let case = match (grade, case) {
            (Grade::Right, case) => self.count_pass(model, kind, case),
            (Grade::Wrong, Some(case)) => Some(self.count_failure(outcome, case)),
            (_, case) => {
                self.checks.models.entry(model.to_owned()).or_default().is_rejected |= grade == Grade::Rejected;
                // Drop a conviction that dates from before the engine's restart if the new process rejects the prompt.
                // No check could ever clear that conviction.
                let is_void = |case: &Case| match case.conviction {
                    Some((at, _)) => grade == Grade::Rejected && at < renewed_at,
                    None => case.failures == 0,
                };
                case.filter(|case| !is_void(case)).map(|case| Case {
                    fruitless: case.fruitless.saturating_add(1),
                    passes: 0,
                    ..case
                })
            }
        };
        let Some(case) = case else { return };
        let is_due = case.conviction.is_none() && case.confirmed >= FAILURES_TO_CONVICT;
        let is_first_failure = case.confirmed == 1 && outcome.is_confirmed;
        let conviction = if is_due { Some((self.now, self.last_pass(subject, kind))) } else { case.conviction };
        self.checks.cases.insert((subject, kind), Case { conviction, ..case });
        if is_due {
            self.suspect_neighbours(subject, kind, is_own);
        } else if is_first_failure && subject.prefill.is_some() {
            subject.endpoints().for_each(|id| self.suspect_alone(*id, kind, is_own));
        }
    }

    /// Records a passed check. Returns the case if it stays open.
    fn count_pass(&mut self, model: &str, kind: PromptKind, case: Option<Case>) -> Option<Case> {
        let record = self.checks.models.entry(model.to_owned()).or_default();
        let had_no_control = record.rates[kind].passed == 0 || record.failures >= FAILURES_TO_CONVICT;
        if kind == PromptKind::Short {
            record.failures = 0;
            record.passed_at = self.now;
        }
        let cases = self.checks.cases.iter_mut();
        match case {
            Some(case) if case.conviction.is_some() && case.passes + 1 < PASSES_TO_ACQUIT => {
                return Some(Case { passes: case.passes + 1, ..case });
            }
            Some(case) if case.conviction.is_some() => {}
            case => {
                record.rates[kind].add_pass(case.map_or(0, |case| case.failures));
                if had_no_control {
                    cases.filter(|((_, of), it)| *of == kind && it.model == model).for_each(|(_, it)| it.fruitless = 0);
                }
            }
        }
        None
    }

    fn count_failure(&mut self, Outcome { subject, kind, is_confirmed, began, .. }: Outcome, case: Case) -> Case {
        let is_convicted = case.conviction.is_some();
        if kind == PromptKind::Short && !is_convicted {
            let record = self.checks.models.entry(case.model.clone()).or_default();
            record.failures = record.failures.saturating_add(1);
            record.last_failure = Some(subject);
        }
        // A failure that is not new evidence counts as fruitless, which lengthens the case's backoff. Treat a check
        // that was already running at the time of the conviction as evidence, so that it does not lengthen the backoff.
        let is_evidence = case.conviction.map_or(is_confirmed, |(at, _)| began < at);
        Case {
            failures: case.failures.saturating_add(1),
            confirmed: case.confirmed.saturating_add(is_confirmed.into()),
            fruitless: if is_evidence { 0 } else { case.fruitless.saturating_add(1) },
            passes: 0,
            ..case
        }
    }

    /// Opens a case for a subject that has none, which triggers an immediate check. Unless `is_own` is set, another
    /// gateway has the first chance to run that check.
    pub(super) fn open_case(&mut self, subject: CheckTarget, kind: PromptKind, is_own: bool) {
        let engine = self.engines.by_id(subject.target.engine).filter(|engine| engine.has_one_model());
        let Some(model) = engine.and_then(Engine::base_model) else { return };
        let checks = &mut self.checks;
        if checks.cases.len() < MAX_CASES || checks.cases.contains_key(&(subject, kind)) {
            let case = || Case { model: model.to_owned(), checked_at: self.now, is_own, ..Case::default() };
            checks.cases.entry((subject, kind)).or_insert_with(case);
        } else {
            checks.dropped += 1;
        }
    }

    fn suspect_alone(&mut self, id: EndpointId, kind: PromptKind, is_own: bool) {
        if self.engines.by_id(id.engine).is_some_and(|engine| engine.status.serves_aggregated()) {
            self.open_case(CheckTarget::aggregated(id), kind, is_own);
        }
    }

    /// After `subject` is convicted, opens cases for related endpoints and pairs, to find out how far the fault
    /// reaches.
    fn suspect_neighbours(&mut self, subject: CheckTarget, kind: PromptKind, is_own: bool) {
        let siblings = |checker: &Self, id: EndpointId| -> Vec<EndpointId> {
            let ranks = checker.engines.by_id(id.engine).into_iter().flat_map(Engine::ranks_up);
            ranks.map(|(other, _)| other).filter(|other| *other != id).collect()
        };
        let CheckTarget { prefill: Some(from), target: to } = subject else {
            self.checks
                .cases
                .retain(|(other, _), _| other.prefill.is_none() || other.endpoints().all(|id| *id != subject.target));
            return siblings(self, subject.target).into_iter().for_each(|id| self.suspect_alone(id, kind, is_own));
        };
        let sides = [(Culprit::Sender(from), from, to, true), (Culprit::Receiver(to), to, from, false)];
        if sides.iter().any(|(side, ..)| self.checks.culprits.contains(side)) {
            return;
        }
        let culprits = self.find_culprits();
        for (side, own, partner, is_prefill) in sides {
            let join = |own, partner| {
                if is_prefill { CheckTarget::split(own, partner) } else { CheckTarget::split(partner, own) }
            };
            let neighbours: Vec<CheckTarget> = if culprits.iter().any(|(_, culprit)| *culprit == side) {
                siblings(self, own).into_iter().map(|sibling| join(sibling, partner)).collect()
            } else {
                let engine = self.engines.by_id(own.engine).into_iter();
                let others = engine.flat_map(|it| self.check_partners(it, is_prefill)).flat_map(Engine::ranks_up);
                let is_unexplained = |id: &EndpointId| {
                    let is_other_pair = id.engine != partner.engine;
                    let is_known = is_other_pair && culprits.iter().any(|(_, it)| it.explains(join(own, *id)));
                    *id != partner && !self.checks.is_wrong(*id) && !is_known
                };
                let others = others.map(|(id, _)| id).filter(is_unexplained);
                others.min_by_key(|id| id.engine == partner.engine).map(|id| join(own, id)).into_iter().collect()
            };
            neighbours.into_iter().for_each(|neighbour| self.open_case(neighbour, kind, is_own));
        }
    }

    /// Starts a check because a client's response from these endpoints looks like garbage.
    pub(crate) fn record_sign(&mut self, subject: CheckTarget) {
        let model = self.engines.by_id(subject.target.engine).and_then(Engine::base_model).unwrap_or_default();
        let is_graded = self.checks.mode != CheckMode::Off && self.checks.rate(model, PromptKind::Short).passed > 0;
        let sign_at = &mut self.checks.of_mut(subject.target).sign_at;
        if is_graded && (*sign_at == Mono(0) || self.now.ms_since(*sign_at) >= SIGN_INTERVAL_MS) {
            *sign_at = self.now;
            self.open_case(subject, PromptKind::Short, true);
        }
    }

    /// Asks for checks of the engine with this name, or of all.
    pub fn order_checks(&mut self, name: Option<&NodeName>, is_quick: bool) {
        let now = self.now;
        let id = name.map(|name| self.engines.id_of(name));
        let engines = self.engines.iter().filter(|engine| id.is_none_or(|id| id == Some(engine.id)));
        for (id, _) in engines.flat_map(Engine::ranks) {
            let state = self.checks.of_mut(id);
            state.asked_at = now;
            state.ordered_at = now;
            if !is_quick {
                state.long_ordered_at = now;
                state.extra = None;
                state.extra_at = now;
            }
        }
    }

    /// Records that an engine has joined, restarted or woken up. Requests prefer other engines until its first check.
    /// This does not apply while the gateway starts, because all requests would then go to the engine that passes
    /// first.
    pub fn renew(&mut self, id: EngineId, started_at: Mono) {
        self.settle_suspects();
        let is_settled = self.now.ms_since(started_at) >= HOLD_MS;
        let Some(engine) = self.engines.by_id(id) else { return };
        let record = engine.base_model().and_then(|model| self.checks.models.get_mut(model));
        let has_passed = record.as_ref().is_some_and(|record| record.rates[PromptKind::Short].passed > 0);
        record.into_iter().for_each(|record| record.failures = 0);
        let is_held = is_settled && has_passed && self.checks.mode == CheckMode::Enforce;
        for (id, _) in engine.ranks() {
            self.checks.of_mut(id).renew(self.now);
            self.checks.verdicts.unchecked.extend(is_held.then(|| (id, self.now.plus_ms(HOLD_MS))));
        }
        self.inherit_verdicts();
    }

    /// Records a sign that an engine's weights are being updated, so that its earlier failures no longer count.
    pub(crate) fn discard_failures(&mut self, id: EngineId) {
        let ranks = self.engines.by_id(id).into_iter().flat_map(Engine::ranks);
        ranks.for_each(|(id, _)| self.checks.of_mut(id).renewed_at = self.now);
    }

    /// Forgets what concerns engines and models that are gone.
    pub fn expire(&mut self) {
        self.settle_suspects();
        let Self { now, engines, checks, .. } = self;
        let is_on = checks.mode != CheckMode::Off;
        checks.verdicts.unchecked.retain(|_, until| *until > *now);
        if checks.endpoints.keys().any(|id| engines.endpoint(*id).is_none()) {
            checks.endpoints.retain(|id, _| engines.endpoint(*id).is_some());
            checks.pairs.retain(|(prefill, decode), _| engines.by_id(*prefill).and(engines.by_id(*decode)).is_some());
        }
        checks.cases.retain(|(subject, _), case| {
            let is_there = |id: &EndpointId| {
                let engine = engines.by_id(id.engine).filter(|it| !it.is_removed() && engines.endpoint(*id).is_some());
                engine.is_some_and(|engine| {
                    engine.base_model().is_none_or(|model| model == case.model && engine.has_one_model())
                })
            };
            let is_recent = case.conviction.is_some() || now.ms_since(case.checked_at) < EXPIRY_MS;
            is_on && is_recent && subject.endpoints().all(is_there)
        });
        // Keep a model's record until no engine has listed the model for `EXPIRY_MS`. The record thus survives a
        // rollout, and the new engines are judged by the pass rate of the old ones.
        for model in engines.iter().filter_map(Engine::base_model) {
            checks.models.get_mut(model).into_iter().for_each(|record| record.listed_at = *now);
        }
        for engine in engines.iter() {
            checks.checkpoints.get_mut(&engine.checkpoint()).into_iter().for_each(|it| it.listed_at = *now);
        }
        checks.checkpoints.retain(|_, checkpoint| now.ms_since(checkpoint.listed_at) < EXPIRY_MS);
        checks.models.retain(|_, record| is_on && now.ms_since(record.listed_at) < EXPIRY_MS);
        self.assign_blame();
    }
}
