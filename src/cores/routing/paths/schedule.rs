//! Decides which test transfers are due: those over a suspect or gray part that clients' transfers do not sample.
//!
//! The prefill engine usually has a test's prompt cached, and a new `cache_salt` makes the decode engine fetch all of
//! it. A test evicts its size from the decode engine's cache, and takes the link from clients, so it has a budget.

use std::collections::BTreeMap;
use std::time::Duration;

use super::baseline::{HANGS_AFTER_MS, LARGE_TOKENS, TEST_TOKENS};
use super::budget::{FULL_PREFILL_WEIGHT, TestReason};
use super::evidence::{PathCondition, Suspect};
use super::part::{End, Pair, Part, Path, Side, pairs_from};
use super::transfer::Transfer;
use super::{RECENT_MS, Trial};
use crate::base::model::Role;
use crate::cores::routing::engines::{EndpointId, Engine, Target};
use crate::cores::routing::fleet::Fleet;
use crate::cores::routing::health::Subject;
use crate::cores::routing::request::{Demand, Route};

use crate::base::core::Mono;

/// A part is tested this long after its last sample: while its state is in question, and while it is steadily gray.
const UNSURE_INTERVAL: Duration = Duration::from_millis(500);
const GRAY_INTERVAL: Duration = Duration::from_secs(2);
/// Without tests, a gray part is tried by tolerant and by strict requests this long after its last transfer.
const TOLERANT_TRIAL_AFTER: Duration = Duration::from_secs(10);
const STRICT_TRIAL_AFTER: Duration = Duration::from_secs(30);
/// The limit on a gateway's tests in flight, and on the parts that are considered for one at a time.
const MAX_TESTS: usize = 32;
/// A test leaves this many tokens of the context to special tokens and to its output.
const SPARE_TOKENS: u64 = 32;
/// The size of a test that only connects two ranks.
const HANDSHAKE_TOKENS: u64 = 64;

/// A test transfer that is due.
#[derive(Clone, Debug)]
pub struct TransferTest {
    /// The prefill and the decode endpoint.
    pub legs: Subject<Target>,
    /// The model to ask for.
    pub model: String,
    /// The size of the prompt.
    pub tokens: u64,
    /// The budget that pays for it.
    pub reason: TestReason,
}

/// What a test is for.
#[derive(Clone, Copy)]
enum Aim<'a> {
    Part(Part, &'a Suspect),
    Path(Path),
}

#[derive(Clone, Copy)]
struct Wanted<'a> {
    aim: Aim<'a>,
    model: u64,
    tokens: u64,
    reason: TestReason,
}

impl Engine {
    /// What a test of this prefill engine takes from the budget, in tokens.
    fn cost_of_test(&self, tokens: u64) -> u64 {
        if self.status.lacks_prefix_cache { FULL_PREFILL_WEIGHT * tokens } else { tokens }
    }
}

impl Suspect {
    fn test_tokens(&self) -> u64 {
        (self.revealing_tokens.min(TEST_TOKENS.1) * 3 / 2 / LARGE_TOKENS * LARGE_TOKENS)
            .clamp(TEST_TOKENS.0, TEST_TOKENS.1)
    }

    /// The budget and the interval of its tests.
    fn test_plan(&self) -> (TestReason, Duration) {
        let is_last_late = self.timely_since == 0;
        match self.state {
            PathCondition::Gray if !self.is_steady() => (TestReason::Routine, UNSURE_INTERVAL),
            PathCondition::Gray if is_last_late => (TestReason::Routine, GRAY_INTERVAL),
            PathCondition::Gray => (TestReason::Fault, UNSURE_INTERVAL),
            _ if is_last_late && (self.probability > 0.9 || self.paths.len() > 2 && self.is_steady()) => {
                (TestReason::Fault, UNSURE_INTERVAL)
            }
            _ if is_last_late => (TestReason::Doubt, UNSURE_INTERVAL),
            _ if self.probability > 0.99 => (TestReason::Routine, UNSURE_INTERVAL),
            _ => (TestReason::Doubt, GRAY_INTERVAL),
        }
    }
}

impl Fleet {
    /// The tests to begin now, besides those that are `running`. Report each by [`TestEvent`](super::TestEvent)s.
    #[must_use]
    pub fn due_tests(&self, now: Mono, running: &[Subject]) -> Vec<TransferTest> {
        if self.paths.are_tests_off || !self.paths.is_timing() {
            return Vec::new();
        }
        let (mut busy, unjudged) = (self.busy_paths(now, running), self.unjudged_paths(now));
        let (mut due, mut budgets) = (Vec::new(), BTreeMap::new());
        let wanted = self.wanted_for_suspects(now).into_iter().take(MAX_TESTS);
        for Wanted { aim, model, tokens, reason } in
            wanted.chain(self.wanted_for_pairs(now)).chain(self.wanted_handshakes(now))
        {
            let budget = budgets.entry(model).or_insert_with(|| self.paths.budget(model));
            if running.len() + due.len() >= MAX_TESTS || !budget.allows_test(reason) || !self.is_serving(now, model) {
                continue;
            }
            let repeated = unjudged.iter().copied().find(|path| self.may_repeat(aim, *path));
            let others = || busy.iter().chain(unjudged.iter().filter(|path| Some(**path) != repeated));
            let paths = match (aim, repeated) {
                (Aim::Part(part, _), _) if others().any(|path| path.crosses(part)) => continue,
                (Aim::Part(part, suspect), None) => self.paths_over(now, part, suspect),
                (Aim::Part(..), Some(path)) | (Aim::Path(path), _) => vec![path],
            };
            let is_free = |path: &Path| {
                self.paths.records.get(&path.pair()).is_none_or(|record| record.tested_at <= Some(now))
                    && !others().any(|other| other.shares_nic_with(*path))
            };
            let test_of = |path| Some((path, self.test_of(path, tokens, reason, others().count())?));
            if let Some((path, test)) = paths.into_iter().filter(is_free).find_map(test_of)
                && let Some(engine) = self.engines.by_id(path.from.engine)
            {
                budget.charge_test(reason, engine.cost_of_test(test.tokens));
                due.push(test);
                busy.push(path);
            }
        }
        due
    }

    /// The paths of the tests that another would slow or confuse. One that is long overdue holds up no other.
    fn busy_paths(&self, now: Mono, running: &[Subject]) -> Vec<Path> {
        let mut busy = Vec::from_iter(running.iter().filter_map(|it| self.engines.path(it.prefill?, it.target)));
        let is_overdue = |it: &&Transfer| {
            let is_gray = self.paths.state(it.path) == PathCondition::Gray;
            now.since(it.due()) >= if is_gray { Duration::from_millis(HANGS_AFTER_MS) } else { UNSURE_INTERVAL }
        };
        for test in self.paths.in_flight.values().rev().take_while(|it| it.is_test()).filter(is_overdue) {
            if let Some(at) = busy.iter().position(|path| *path == test.path) {
                busy.swap_remove(at);
            }
        }
        busy
    }

    /// The paths of the tests that have ended, but may have failed. A poll does not say which sender has failed.
    fn unjudged_paths(&self, now: Mono) -> Vec<Path> {
        let unsettled = self.paths.unsettled.values().flatten().filter(|it| it.is_test());
        unsettled.filter(|it| self.paths.has_recent_failures(now, it.decode.engine)).map(|it| it.path).collect()
    }

    /// Whether a path may be tested again before its last test is judged. A repair needs several tests, and polls can be
    /// seconds apart.
    fn may_repeat(&self, aim: Aim<'_>, path: Path) -> bool {
        matches!(aim, Aim::Part(part, suspect) if suspect.is_steady() && suspect.timely_since > 0
            && self.paths.exposures(path).any(|it| it.part == part && it.state == PathCondition::Gray))
    }

    /// Whether the switch and the guard against crashes allow a test beside this many others.
    pub(super) fn may_test(&self, engine: &Engine, running: usize) -> bool {
        !self.paths.are_tests_off && !self.paths.is_starved() && self.checker().may_test(engine, running)
    }

    fn is_serving(&self, now: Mono, model: u64) -> bool {
        let since = now.minus_ms(RECENT_MS);
        self.engines
            .iter()
            .any(|it| it.endpoints.iter().any(|rank| rank.has_served_since(since)) && it.model_key() == model)
    }

    pub(super) fn charge_test(&mut self, subject: Subject, tokens: u64, reason: TestReason) {
        if let Some(engine) = subject.prefill.and_then(|rank| self.engines.by_id(rank.engine)) {
            self.paths.budget_mut(engine.model_key()).charge_test(reason, engine.cost_of_test(tokens));
        }
    }

    pub(super) fn refund_test(&mut self, test: &Transfer) {
        if let Some(engine) = self.engines.by_id(test.prefill.engine) {
            self.paths.budget_mut(test.path.model).refund_test(engine.cost_of_test(test.size.tokens));
        }
    }

    /// Lets one request at a time try the gray parts that cannot be tested.
    pub(super) fn open_untested_parts(&mut self) {
        let now = self.now;
        for (part, suspect) in &self.paths.evidence.suspects {
            let Some(traffic) = self.paths.traffic.get(part) else { continue };
            // Each timely transfer makes a repair likelier, and so brings the next trial closer.
            let timely = u32::try_from(suspect.timely_since).unwrap_or(u32::MAX);
            let speedup = timely.saturating_mul(if suspect.is_steady() { 30 } else { 1 }).saturating_add(1);
            let quiet = now.since(traffic.used_at).saturating_mul(speedup);
            let can_test = || {
                let is_possible = |path| self.test_of(path, suspect.test_tokens(), TestReason::Routine, 0).is_some();
                // An engine may also refuse the tests that it gets.
                traffic.refused_tests < 2 && self.paths_over(now, *part, suspect).into_iter().any(is_possible)
            };
            let trial = match quiet {
                _ if suspect.state != PathCondition::Gray || quiet < TOLERANT_TRIAL_AFTER || can_test() => Trial::None,
                _ if quiet < STRICT_TRIAL_AFTER => Trial::Tolerant,
                _ => Trial::Any,
            };
            self.paths.traffic.entry(*part).and_modify(|traffic| traffic.trial = trial);
        }
    }

    /// Most urgent first.
    fn wanted_for_suspects(&self, now: Mono) -> Vec<Wanted<'_>> {
        let mut wanted = Vec::new();
        for ((part, suspect), traffic) in self.paths.evidence.suspects.iter().zip(self.paths.traffic.values()) {
            let (reason, interval) = suspect.test_plan();
            if let Some(last) = suspect.paths.last().filter(|_| now.since(traffic.sampled_at) >= interval) {
                let test =
                    Wanted { aim: Aim::Part(*part, suspect), model: last.model, tokens: suspect.test_tokens(), reason };
                wanted.push((
                    (
                        reason != TestReason::Fault,
                        suspect.state != PathCondition::Gray && suspect.timely_since > 0,
                        traffic.sampled_at,
                    ),
                    test,
                ));
            }
        }
        wanted.sort_by_key(|(order, _)| *order);
        wanted.into_iter().map(|(_, test)| test).collect()
    }

    /// The paths on which a part can be tested. The best crosses no other suspect, needs no handshake, and has not been
    /// tested for longest.
    fn paths_over(&self, now: Mono, part: Part, suspect: &Suspect) -> Vec<Path> {
        let mut paths = suspect.paths.clone();
        if let Some((side, last)) = part.side().zip(suspect.paths.last())
            && let Some(engine) = self.engines.by_id(last.end(side).engine)
        {
            let own = last.end(side);
            for partner in self.checker().check_partners(engine, side == Side::Prefill) {
                paths.extend(partner.ranks_up().map(|(id, _)| match side {
                    Side::Prefill => partner.path_from(own, Some(id.rank)),
                    Side::Decode => engine.path_from(partner.end(Some(id.rank)), own.rank),
                }));
            }
        }
        paths.sort_by_cached_key(|path| {
            let others = self.paths.exposures(*path).filter(|it| it.part != part);
            // Two suspects that have not met yet are tested together, since a link between racks may explain both.
            let others = others.filter(|it| it.state > suspect.state || it.suspect.was_late_on(*path));
            let doubt: f64 = others.map(|it| it.suspect.probability).sum();
            let is_spared = self.paths.exposures(*path).all(|it| it.part != part);
            let tested_at = self.paths.records.get(&path.pair()).and_then(|record| record.tested_at);
            (is_spared, (20.0 * doubt) as u32, !self.paths.is_connected(now, *path), tested_at)
        });
        paths
    }

    /// If KV has expired on a prefill engine, a decode engine may have been unable to fetch it. And if probes keep
    /// requests off a pair, only a test can show its agents that the KV now takes another port.
    fn wanted_for_pairs(&self, now: Mono) -> impl Iterator<Item = Wanted<'_>> {
        let is_recent = move |at: Mono, ms| now.ms_since(at) < ms;
        let expired = self
            .paths
            .counters
            .iter()
            .filter(move |(_, it)| it.expired_at.is_some_and(|at| is_recent(at, RECENT_MS / 3)));
        let pairs = expired.flat_map(|(id, _)| self.paths.records.range(pairs_from(*id)));
        let unproven = pairs.filter(move |(_, record)| {
            record.timely_at.max(record.late_at) < Some(record.used_at)
                && is_recent(record.used_at, 2 * RECENT_MS)
                && record.tested_at.is_none_or(|at| !is_recent(at, 2 * RECENT_MS))
        });
        let is_unused =
            move |pair: &&Pair| self.paths.records.get(pair).is_some_and(|it| !is_recent(it.used_at, RECENT_MS));
        let avoided = self.paths.link_faults.keys().filter(is_unused).map(|pair| (pair, TestReason::Routine));
        let pairs = unproven.map(|(pair, _)| (pair, TestReason::Doubt)).chain(avoided).take(MAX_TESTS);
        pairs.filter_map(|(&(from, to), reason)| {
            let path = self.engines.by_id(to)?.path_from(self.engines.by_id(from)?.end(None), None);
            Some(Wanted { aim: Aim::Path(path), model: path.model, tokens: TEST_TOKENS.0, reason })
        })
    }

    /// Where handshakes are slow, one for each rank of a decode engine that has none pending. The engines take turns.
    fn wanted_handshakes(&self, now: Mono) -> Vec<Wanted<'_>> {
        let mut decodes = self.engines.iter().filter(|it| it.handshake_us > 0 && it.has_role(Role::Decode));
        let turn = (now.ms_since(Mono(0)) / 250) as usize % decodes.clone().count().max(1);
        let Some(decode) = decodes.nth(turn) else { return Vec::new() };
        let checker = self.checker();
        let prefills = checker.check_partners(decode, false);
        let senders = Vec::from_iter(prefills.flat_map(|it| it.ranks_up().map(|(id, _)| it.end(Some(id.rank)))));
        let pending =
            Vec::from_iter(self.paths.in_flight.values().filter(|it| it.handshake.is_some()).map(|it| it.decode));
        let wanted = |id: EndpointId| {
            let rotated = senders.iter().cycle().skip(turn + usize::from(id.rank)).take(senders.len());
            let mut paths = rotated.map(|from| decode.path_from(*from, Some(id.rank)));
            let path = paths.find(|path| self.paths.needs_handshake(now, *path))?;
            Some(Wanted {
                aim: Aim::Path(path),
                model: path.model,
                tokens: HANDSHAKE_TOKENS,
                reason: TestReason::Doubt,
            })
        };
        decode.ranks_up().map(|(id, _)| id).filter(|id| !pending.contains(id)).filter_map(wanted).collect()
    }

    /// The test of a path; `None` if it would harm clients, or would show nothing.
    fn test_of(&self, path: Path, tokens: u64, reason: TestReason, running: usize) -> Option<TransferTest> {
        let (prefill, decode) = self.engines.by_id(path.from.engine).zip(self.engines.by_id(path.to.engine))?;
        if !prefill.is_up() || !decode.is_up() || !self.may_test(prefill, running) {
            return None;
        }
        let context = [prefill, decode].map(|it| it.max_model_len.min(it.max_prompt_tokens())).into_iter().min()?;
        let tokens = tokens.min(context.saturating_sub(SPARE_TOKENS));
        let demand = Demand { tokens, ..Demand::empty(Route::Completions) };
        let pick = |engine: &Engine, end: End| {
            let (id, rank) = engine.ranks_up().find(|(id, _)| end.rank.is_none_or(|rank| rank == id.rank))?;
            // A queue without any request of a gateway does not shrink by being avoided.
            let delays_clients = rank.may_queue(0) && rank.work().responses > 0;
            let is_full =
                end == path.to && (delays_clients || rank.lacks_memory(2 * tokens) || rank.free_sessions() == 0);
            if is_full || !rank.has_room(&demand, 0) { None } else { Some(id) }
        };
        let legs = self.checker().legs(Subject::split(pick(prefill, path.from)?, pick(decode, path.to)?))?;
        Some(TransferTest { legs, model: decode.base_model()?.to_owned(), tokens, reason })
    }
}
