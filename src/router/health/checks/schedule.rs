//! Decides which checks are due. The schedule counts the checks of all gateways, so a check by one gateway is not
//! repeated by the others.

use std::collections::BTreeMap;
use std::time::Duration;

use seam_engines::State;
use seam_engines::copy_prompt::PromptKind;
use seam_types::core::Mono;
use seam_types::model::Role;

use super::check::{Check, CheckMode, CheckTarget, Grade};
use super::doubts::UNANSWERED_TO_REPORT;
use super::state::{Case, Checker, Checks, Culprit, FAILURES_TO_CONVICT, PairRecord};
use crate::engines::{Endpoint, EndpointId, Engine, EngineId};

/// The interval between the short checks of an endpoint or pair that serves traffic, in milliseconds.
const INTERVAL_MS: u64 = 30_000;
/// The check interval for an endpoint that requests avoid because it is slow or silent, in milliseconds. The interval
/// is short enough that the next check runs well before the endpoint's measured time per token expires.
const AVOIDED_INTERVAL_MS: u64 = 5_000;
/// All pairs of a prefill engine are checked within this time, if the engine's budget allows. At least one pair is
/// checked every `MAX_PAIR_INTERVAL_MS`.
const PAIR_ROUND_MS: u64 = 40_000;
const MAX_PAIR_INTERVAL_MS: u64 = 15_000;
/// The backoff of a convicted case starts at `AVOIDED_INTERVAL_MS`, and doubles up to this.
const MAX_RECHECK_MS: u64 = 60_000;
/// The longest interval for an endpoint that cannot be checked.
const MAX_BACKOFF_MS: u64 = 1_800_000;
/// The share of an endpoint's time that checks may use. It applies separately to the endpoint's long prompts, its
/// pairs' long prompts, and its pairs' short prompts.
const BUDGET_SHARE: f64 = 0.001_5;
/// How long the gateway with the second-lowest ticket waits before it runs a due check. Each later gateway waits one
/// second more.
const FOLLOWER_DELAY_MS: u64 = 3_000;
/// The additional time that a gateway without the lowest ticket waits before a routine check, in milliseconds. By then,
/// the check of the gateway with the lowest ticket has finished or timed out.
const FOLLOWER_ROUTINE_DELAY_MS: u64 = 13_000;
/// How long the checks with cached and long prompts count as pending after an operator's request or an engine's start,
/// in milliseconds. `seamctl check` waits for pending checks.
const AWAITED_MS: u64 = 120_000;
/// After this many confirmed failures, a case runs its remaining checks in parallel. Healthy endpoints rarely reach
/// this number.
const FAILURES_TO_HURRY: u32 = 2;
/// The limit on a case's parallel long prompts. More would stall the engine's streams.
const MAX_PARALLEL_LONG: u32 = 4;
/// The timeout of one prompt, which is shorter than the time after which a silent endpoint gets requests again.
const TIMEOUT_MS: u64 = 15_000;
/// The maximum extension of the timeout for a prompt that is queued behind other requests.
const MAX_EXTENSION_MS: u64 = 300_000;
/// The limit on a gateway's checks in flight.
const MAX_CHECKS: usize = 256;
/// The limit on the pairs' checks that one pass adds. A start makes all pairs due, and their number is quadratic.
const MAX_NEW_PAIR_CHECKS: usize = 16;

impl Engine {
    /// The interval at which one rank can compute prompts of this kind and stay within `BUDGET_SHARE`, in milliseconds.
    pub(super) fn earning_ms(&self, rank: &Endpoint, kind: PromptKind) -> u64 {
        let stalled_ranks = if self.status.steps_together { self.endpoints.len() as u64 } else { 1 };
        let tokens = (kind.max_tokens() + self.padding_tokens(kind)) * stalled_ranks;
        (tokens as f64 * rank.pace.usual_us as f64 / 1e3 / BUDGET_SHARE) as u64
    }
}

/// The interval until the next check, after `unanswered` consecutive checks have returned no output.
fn repeat_ms(unanswered: u32) -> u64 {
    if unanswered < UNANSWERED_TO_REPORT { AVOIDED_INTERVAL_MS } else { INTERVAL_MS }
}

/// Why a pair is due, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Asked,
    Rotation,
}

/// The checks that the planner looks for.
#[derive(Clone, Copy)]
enum Wanted {
    All,
    /// Only the checks that are not routine, for the given engine or for all engines.
    Pending(Option<EngineId>),
}

/// The state of one scheduling pass over the fleet.
struct Planner<'a> {
    checker: &'a Checker<'a, &'a Checks>,
    now: Mono,
    /// How long this gateway delays its checks, so that gateways with lower tickets go first.
    delay_ms: u64,
    wanted: Wanted,
    /// The number of checks in flight or planned.
    running: BTreeMap<CheckTarget, u32>,
    /// The endpoints of the checks in `running`. The value says whether the endpoint takes part in a split check.
    busy: BTreeMap<EndpointId, bool>,
    free: usize,
    due: Vec<Check>,
    /// The last time that an engine of each model has served another router.
    outside_traffic_at: BTreeMap<&'a str, Mono>,
}

impl Checker<'_, &Checks> {
    /// The checks to begin now, besides those that are `running`. A check stays due until its result is recorded.
    pub fn due_checks(&self, now: Mono, running: &[CheckTarget]) -> Vec<Check> {
        let ahead = self.gateways_ahead() as u64;
        self.plan(
            now,
            running,
            ahead.checked_sub(1).map_or(0, |further| FOLLOWER_DELAY_MS + 1_000 * further),
            Wanted::All,
        )
    }

    /// Whether it is this gateway's turn, if all gateways take turns of this length in the order of their tickets.
    pub(crate) fn has_turn(&self, length: Duration) -> bool {
        let turn = u128::from(self.checks.wall_ms) / length.as_millis();
        turn as usize % (self.checks.peers.len() + 1) == self.gateways_ahead()
    }

    /// The number of gateways with a lower ticket.
    fn gateways_ahead(&self) -> usize {
        self.checks.peers.values().filter(|(ticket, _)| *ticket < self.checks.ticket).count()
    }

    /// Whether to give up a prompt that has had no response for this many milliseconds.
    pub fn is_check_late(&self, subject: CheckTarget, waited_ms: u64) -> bool {
        let extension_ms = |rank: &Endpoint| match rank.load.is_read {
            _ if rank.batch_size() <= 1 || rank.state != State::Up || rank.silence.is_silent() => 0,
            true => MAX_EXTENSION_MS,
            false => rank.silence.answer_ms().min(MAX_EXTENSION_MS),
        };
        let ranks = subject.endpoints().filter_map(|id| self.engines.endpoint(*id));
        waited_ms >= TIMEOUT_MS + ranks.map(extension_ms).max().unwrap_or(0)
    }

    /// Whether a prompt would have to wait for a place in the batch.
    fn is_full(&self, subject: CheckTarget) -> bool {
        let is_full = |rank: &Endpoint| rank.load.waiting > 0 || rank.free_sessions() == 0;
        self.engines.endpoint(subject.target).is_some_and(is_full)
    }

    /// Whether any gateway has a check to make that is not routine, for this engine or for any.
    pub fn has_pending_checks(&self, now: Mono, engine: Option<EngineId>) -> bool {
        // Checks also count as pending while they are held back, which lasts until a poll has shown whether earlier
        // checks have crashed their engines.
        let checkpoint = engine.and_then(|id| self.engines.by_id(id)).map(|it| it.checkpoint());
        let is_held = self.checks.suspects.iter().any(|it| checkpoint.is_none_or(|own| own == it.checkpoint));
        is_held || !self.plan(now, &[], 0, Wanted::Pending(engine)).is_empty()
    }

    fn plan(&self, now: Mono, running: &[CheckTarget], delay_ms: u64, wanted: Wanted) -> Vec<Check> {
        let free = if matches!(wanted, Wanted::All) { MAX_CHECKS } else { 1 };
        let due = Vec::new();
        let mut planner = Planner {
            checker: self,
            now,
            delay_ms,
            wanted,
            running: BTreeMap::new(),
            busy: BTreeMap::new(),
            free,
            due,
            outside_traffic_at: BTreeMap::new(),
        };
        running.iter().for_each(|subject| planner.occupy(*subject));
        let is_on = self.checks.mode != CheckMode::Off;
        for (&(subject, kind), case) in &self.checks.cases {
            planner.plan_case(subject, kind, case);
        }
        let engines = || self.engines.iter().filter_map(|engine| Some((engine, self.model_to_check(engine)?)));
        for (engine, model) in engines() {
            for seen_at in engine.endpoints.iter().map(|rank| rank.outside_traffic.seen_at).filter(|at| *at > Mono(0)) {
                let latest = planner.outside_traffic_at.entry(model).or_default();
                *latest = seen_at.max(*latest);
            }
        }
        for (engine, model) in engines() {
            let model = if is_on && engine.has_one_model() { Some(model) } else { None };
            engine.ranks_up().for_each(|rank| planner.plan_endpoint(engine, model, rank));
        }
        let most = planner.due.len() + MAX_NEW_PAIR_CHECKS;
        let mut prefills = Vec::from_iter(engines().filter(|(engine, _)| is_on && engine.has_role(Role::Prefill)));
        // The engines take turns, if there are more of them than checks.
        if prefills.len() > MAX_NEW_PAIR_CHECKS {
            prefills.sort_by_cached_key(|(engine, _)| self.checks.latest(engine, |it| it.paired_at));
        }
        for (engine, model) in prefills {
            if planner.due.len() < most {
                planner.plan_pairs(engine, model);
            }
        }
        // Plan cached and long prompts last, because they take longest and find the fewest faults.
        for (engine, _) in engines().filter(|(engine, _)| is_on && engine.has_one_model()) {
            engine.ranks_up().for_each(|(id, _)| planner.plan_extra(engine, id));
        }
        planner.due
    }
}

impl Planner<'_> {
    fn occupy(&mut self, subject: CheckTarget) {
        *self.running.entry(subject).or_default() += 1;
        subject.endpoints().for_each(|id| *self.busy.entry(*id).or_default() |= subject.prefill.is_some());
        self.free = self.free.saturating_sub(1);
    }

    fn add(&mut self, subject: CheckTarget, kind: PromptKind, is_routine: bool) -> Option<()> {
        let engines = &self.checker.engines;
        let is_wanted = match self.wanted {
            Wanted::All => true,
            Wanted::Pending(engine) => {
                !is_routine && subject.endpoints().any(|id| engine.is_none_or(|it| it == id.engine))
            }
        };
        if !is_wanted || self.free == 0 {
            return None;
        }
        let engine = engines.by_id(subject.target.engine)?;
        let running = self.running.iter().flat_map(|(subject, count)| std::iter::repeat_n(*subject, *count as usize));
        let legs = self.checker.may_try(engine, kind, running).then(|| self.checker.legs(subject))??;
        let model = engine.base_model()?;
        let checkpoint = self.checker.checkpoint(engine);
        // The prompt has to fit the control too.
        let peers = engines.iter().filter(|engine| kind != PromptKind::Short && engine.base_model() == Some(model));
        let context_tokens = peers.map(|it| it.max_model_len.min(it.max_prompt_tokens())).fold(u64::MAX, u64::min);
        let case = self.checker.checks.cases.get(&(subject, kind));
        // On a full engine every prompt has to queue, so send the control at once instead of waiting for the result.
        let is_failure_likely = case.map_or(kind == PromptKind::Short && self.checker.is_full(subject), |case| {
            case.conviction.is_none() && (case.confirmed > 0 || self.checker.is_full(subject))
        });
        self.due.push(Check {
            legs,
            model: model.to_owned(),
            kind,
            is_chat: checkpoint.is_chat,
            padding_tokens: engine.padding_tokens(kind),
            context_tokens,
            is_failure_likely: is_failure_likely && checkpoint.trials[kind].is_harmless,
        });
        self.occupy(subject);
        Some(())
    }

    fn has_come(&self, time: Mono) -> bool {
        time.plus_ms(self.delay_ms) <= self.now
    }

    fn has_come_for_routine(&self, time: Mono) -> bool {
        self.has_come(time.plus_ms(if self.delay_ms > 0 { FOLLOWER_ROUTINE_DELAY_MS } else { 0 }))
    }

    /// Whether a new check has been requested since the one that began at `checked_at`. A gateway normally waits so
    /// that gateways with lower tickets can go first. It does not wait after an operator's request, because the other
    /// gateways do not know of that request.
    fn is_asked(&self, checked_at: Mono, (asked_at, ordered_at): (Mono, Mono)) -> bool {
        checked_at < ordered_at || checked_at < asked_at && self.has_come(asked_at)
    }

    fn plan_case(&mut self, subject: CheckTarget, kind: PromptKind, case: &Case) {
        let checker = self.checker;
        let checks = self.checker.checks;
        // Resolve the cases of single endpoints first, because a faulty endpoint also explains its failed split checks.
        let is_in_doubt = |id: &EndpointId| checks.has_active_case(CheckTarget::aggregated(*id));
        let must_wait = subject.prefill.is_some() && subject.endpoints().any(is_in_doubt);
        if must_wait || !case.is_active(checks.rate(&case.model, kind)) {
            return;
        }
        let asked = (checker.latest(subject, |it| it.asked_at), checker.latest(subject, |it| it.ordered_at));
        let is_waiting = case.conviction.is_some() && case.passes == 0 && !self.is_asked(case.checked_at, asked);
        let backoff_ms =
            if is_waiting { (AVOIDED_INTERVAL_MS << case.fruitless.min(8)).min(MAX_RECHECK_MS) } else { 0 };
        let due_at = case.checked_at.plus_ms(backoff_ms);
        let has_come = if is_waiting { self.has_come_for_routine(due_at) } else { self.has_come(due_at) };
        let is_ordered = case.checked_at < asked.1;
        if !(has_come || is_ordered || case.is_own && due_at <= self.now) {
            return;
        }
        // Run only as many checks as a conviction needs. With more, the case could be convicted while a check that
        // would pass is still in flight.
        let needed = FAILURES_TO_CONVICT.saturating_sub(case.confirmed);
        let most = if kind == PromptKind::Long { MAX_PARALLEL_LONG } else { FAILURES_TO_CONVICT };
        let is_hurried =
            case.confirmed + u32::from(checker.is_full(subject)) >= FAILURES_TO_HURRY && case.conviction.is_none();
        let wanted = if is_hurried { needed.clamp(1, most) } else { 1 };
        for _ in self.running.get(&subject).copied().unwrap_or(0)..wanted {
            self.add(subject, kind, is_waiting);
        }
    }

    /// Plans a short check of the endpoint, if one is due. `model` is `None` if the engine's output is not graded.
    fn plan_endpoint(&mut self, engine: &Engine, model: Option<&str>, (id, rank): (EndpointId, &Endpoint)) {
        let state = self.checker.checks.of(id);
        if self.free == 0 || self.busy.contains_key(&id) {
            return;
        }
        let checked_at = state.last.map_or(Mono(0), |(at, _)| at);
        let is_avoided = rank.silence.is_silent() || rank.speed.if_slow().is_some() && rank.batch_size() == 0;
        let is_due = |model| {
            let interval_ms = if state.unanswered > 0 {
                repeat_ms(state.unanswered)
            } else if self.is_often_wrong(model, id) {
                AVOIDED_INTERVAL_MS
            } else if rank.has_served_since(checked_at) || self.may_have_outside_traffic(model, checked_at) {
                self.interval_ms(model, id)
            } else {
                return false;
            };
            self.has_come_for_routine(checked_at.plus_ms(interval_ms))
        };
        let is_asked = self.is_asked(checked_at, (state.asked_at.max(Mono(1)), state.ordered_at));
        if model.is_some() && is_asked {
            self.add_endpoint((engine, id), PromptKind::Short, false);
        } else if is_avoided && self.has_come(checked_at.plus_ms(AVOIDED_INTERVAL_MS)) || model.is_some_and(is_due) {
            self.add_endpoint((engine, id), PromptKind::Short, true);
        }
    }

    /// Whether another router may have sent requests for this model since `checked_at`. Traffic on any engine of the
    /// model counts, because an engine that hangs or fails generates no tokens, and so looks idle even while that
    /// router keeps sending to it. Traffic counts for one further interval, so that one more check runs after it has
    /// ended.
    fn may_have_outside_traffic(&self, model: &str, checked_at: Mono) -> bool {
        self.outside_traffic_at.get(model).is_some_and(|at| at.plus_ms(INTERVAL_MS) > checked_at)
    }

    /// Whether the endpoint needs extra checks, either to tell an intermittent fault from chance or to notice that the
    /// fault has ended.
    fn is_often_wrong(&self, model: &str, id: EndpointId) -> bool {
        let checks = self.checker.checks;
        let kind = PromptKind::Short;
        let state = checks.of(id);
        let rate = checks.rate(model, kind);
        let is_suspect =
            state.recent[kind].lately_wrong() >= 2 && state.grade() == Some(Grade::Right) && !rate.is_hopeless();
        is_suspect || state.worse_than[kind].is_some() && state.grade() == Some(Grade::Right)
    }

    /// Plans the cached or the long prompt that follows a short one.
    fn plan_extra(&mut self, engine: &Engine, id: EndpointId) {
        let state = self.checker.checks.of(id);
        let Some(kind) = state.extra else { return };
        if self.free == 0 || self.busy.contains_key(&id) {
            return;
        }
        let is_awaited = self.now.ms_since(state.long_ordered_at.max(state.renewed_at)) < AWAITED_MS;
        let is_ordered = is_awaited && state.long_ordered_at > state.renewed_at;
        if is_ordered || self.has_come_for_routine(state.extra_at) {
            self.add_endpoint((engine, id), kind, !is_awaited);
        }
    }

    fn add_endpoint(&mut self, (engine, id): (&Engine, EndpointId), kind: PromptKind, is_routine: bool) {
        let subject = if engine.status.serves_aggregated() {
            Some(CheckTarget::aggregated(id))
        } else {
            self.with_partner(engine, id)
        };
        if let Some(subject) = subject.filter(|subject| !self.checker.checks.is_followed_up(*subject, kind)) {
            self.add(subject, kind, is_routine);
        }
    }

    /// The interval between the routine checks of an endpoint.
    fn interval_ms(&self, model: &str, id: EndpointId) -> u64 {
        let state = self.checker.checks.of(id);
        let rate = self.checker.checks.rate(model, PromptKind::Short);
        let Some((checked_at, grade)) = state.last else { return 0 };
        let since_asked_ms = checked_at.ms_since(state.asked_at);
        // Back off exponentially, by waiting for as long as the endpoint has already gone without a pass.
        let backoff_ms = since_asked_ms.min(checked_at.ms_since(state.passed_at[PromptKind::Short]));
        match grade {
            Grade::Wrong if rate.passed > 0 => INTERVAL_MS,
            Grade::Wrong | Grade::Rejected => backoff_ms.clamp(INTERVAL_MS, MAX_BACKOFF_MS),
            // Retry soon. An operator's abort also ends checks, and would otherwise leave a new endpoint unchecked for
            // a whole interval.
            Grade::Timeout | Grade::Failed if since_asked_ms < INTERVAL_MS => AVOIDED_INTERVAL_MS,
            Grade::Right | Grade::Timeout | Grade::Failed => INTERVAL_MS,
        }
    }

    /// Returns a split check for an endpoint that serves only in pairs. The partner is the healthy endpoint whose last
    /// split check is the oldest. A partner that has served no request since that check is used only if there is no
    /// other.
    fn with_partner(&self, engine: &Engine, id: EndpointId) -> Option<CheckTarget> {
        let checks = self.checker.checks;
        let is_prefill = engine.has_role(Role::Prefill);
        let join = |other| if is_prefill { CheckTarget::split(id, other) } else { CheckTarget::split(other, id) };
        let others = self.checker.check_partners(engine, is_prefill).flat_map(Engine::ranks_up);
        let others = others.filter(|(other, rank)| {
            let is_explained = Culprit::all_of(join(*other)).any(|it| checks.culprits.contains(&it));
            !self.busy.contains_key(other) && !rank.silence.is_silent() && !is_explained
        });
        others
            .min_by_key(|(id, rank)| (!rank.has_served_since(checks.of(*id).paired_at), checks.of(*id).paired_at))
            .map(|(other, _)| join(other))
    }

    /// Plans at most one check for a pair of this prefill engine.
    fn plan_pairs(&mut self, prefill: &Engine, model: &str) {
        let checker = self.checker;
        let checks = self.checker.checks;
        if self.free == 0 {
            return;
        }
        let Some((from, rank)) = self.next_rank(prefill) else { return };
        let is_graded = checks.rate(model, PromptKind::Short).passed > 0;
        let timed_at = checks.latest(prefill, |it| it.timed_at);
        let partners = Vec::from_iter(checker.check_partners(prefill, true));
        let turn_ms = (PAIR_ROUND_MS / partners.len().max(1) as u64).max(prefill.earning_ms(rank, PromptKind::Short));
        let turn_at = checks.latest(prefill, |it| it.paired_at).plus_ms(turn_ms.min(MAX_PAIR_INTERVAL_MS));
        let may_check = is_graded && self.has_come_for_routine(turn_at);
        let may_time =
            self.has_come_for_routine(timed_at.plus_ms(prefill.earning_ms(rank, PromptKind::Long).max(INTERVAL_MS)));
        let asked =
            |engine: &Engine| (checks.latest(engine, |it| it.asked_at), checks.latest(engine, |it| it.ordered_at));
        let (own_asked_at, own_ordered_at) = asked(prefill);
        let mut best = None;
        for decode in partners {
            let PairRecord { began_at, unanswered, .. } =
                checks.pairs.get(&(prefill.id, decode.id)).copied().unwrap_or_default();
            let short_at = began_at[PromptKind::Short];
            let long_at = began_at[PromptKind::Long];
            let (asked_at, ordered_at) = asked(decode);
            let asked = (asked_at.max(own_asked_at), ordered_at.max(own_ordered_at));
            // Do not check an idle engine, unless it is idle because requests avoid it.
            let is_in_use = |since: Mono| {
                let serves = |it: &Engine| it.endpoints.iter().any(|rank| rank.has_served_since(since));
                let is_avoided = |it: &Engine| it.ranks().any(|(id, _)| checks.is_wrong(id));
                // Look for another router's traffic only on the decode engine. Such traffic is detected by the tokens
                // that it generates, and a prefill engine generates none.
                decode.endpoints.iter().any(|rank| rank.outside_traffic.seen_at > since)
                    || (serves(prefill) || serves(decode))
                        && [prefill, decode].iter().all(|it| serves(it) || is_avoided(it))
            };
            let is_stale = self.has_come_for_routine(short_at.plus_ms(INTERVAL_MS));
            let is_repeated = unanswered > 0 && self.has_come_for_routine(short_at.plus_ms(repeat_ms(unanswered)));
            let (reason, kind) = if is_graded && self.is_asked(short_at, asked) {
                (Reason::Asked, PromptKind::Short)
            } else if is_graded
                && [prefill, decode].iter().any(|it| long_at < checks.latest(it, |it| it.long_ordered_at))
            {
                (Reason::Asked, PromptKind::Long)
            } else if is_repeated || may_check && is_stale && is_in_use(short_at) {
                (Reason::Rotation, PromptKind::Short)
            } else if may_time && is_in_use(timed_at.max(asked.0)) {
                (Reason::Rotation, PromptKind::Long)
            } else {
                continue;
            };
            let key = (reason, kind, began_at[kind]);
            let is_other = matches!(self.wanted, Wanted::Pending(Some(id)) if id != prefill.id && id != decode.id);
            if is_other || best.is_some_and(|(best, _)| best <= key) {
                continue;
            }
            let subject = self.next_rank(decode).map(|(to, _)| CheckTarget::split(from, to));
            let is_excluded = checker.checks.verdicts.excludes(Culprit::Pair(prefill.id, decode.id));
            if let Some(subject) = subject.filter(|subject| !is_excluded && !checks.is_followed_up(*subject, kind)) {
                best = Some((key, subject));
            }
        }
        if let Some(((reason, kind, _), subject)) = best {
            self.add(subject, kind, reason != Reason::Asked);
        }
    }

    /// The rank of `engine` whose turn it is to take part in a pair's check; `None` while one of the engine's ranks is
    /// already in a running split check.
    fn next_rank<'e>(&self, engine: &'e Engine) -> Option<(EndpointId, &'e Endpoint)> {
        let is_fit = |(id, rank): &(EndpointId, &Endpoint)| {
            let is_in_doubt = self.checker.checks.has_active_case(CheckTarget::aggregated(*id));
            !self.busy.contains_key(id) && !rank.silence.is_silent() && !is_in_doubt
        };
        let has_split_check = engine.ranks().any(|(id, _)| self.busy.get(&id) == Some(&true));
        if has_split_check {
            return None;
        }
        engine.ranks_up().filter(is_fit).min_by_key(|(id, _)| self.checker.checks.of(*id).paired_at)
    }
}
