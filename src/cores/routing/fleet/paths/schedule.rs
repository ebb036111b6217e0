//! Decides which test transfers are due.
//!
//! The prefill engine usually has a test's prompt cached, and a new `cache_salt` makes the decode engine fetch all of
//! it. A test evicts its size from the decode engine's cache, and takes the link from clients, so it has a budget.

use std::collections::BTreeMap;

use super::baseline::HANGS_AFTER_MS;
use super::budget::{FULL_PREFILL_WEIGHT, TestReason};
use super::record::{DOUBT_HOLDS_MS, STRIKES_TO_GRAY, TEST_TOKENS, Trouble};
use super::{Pair, has};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{Endpoint, EndpointId, Engine, EngineId, Fleet, Target};
use crate::cores::routing::{Demand, Route, Subject};

/// The pause between the tests of a pair that is in doubt, and between those of a gray pair that passes, in milliseconds.
const DOUBT_PAUSE_MS: u64 = 200;
const PASS_PAUSE_MS: u64 = 500;
/// The interval between the tests of a gray pair or host is a quarter of its fault's age, within these milliseconds.
const GRAY_INTERVAL_MS: (u64, u64) = (2_000, 4_000);
/// Without tests, a gray pair is tried by tolerant and by strict requests these milliseconds after its last transfer.
const HALF_OPEN_AFTER_MS: (u64, u64) = (10_000, 30_000);
/// The limit on a gateway's tests in flight.
const MAX_TESTS: usize = 32;
/// A test leaves this many tokens of the context to special tokens and to its output.
const SPARE_TOKENS: u64 = 32;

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

/// A pair that needs a test.
#[derive(Clone, Copy)]
struct Wanted {
    pair: Pair,
    ranks: (u16, u16),
    tokens: u64,
    reason: TestReason,
    /// It is one of the tests that share the interval of this suspect.
    paced_by: Option<EngineId>,
}

impl Engine {
    /// What a test of this prefill engine takes from the budget, in tokens.
    fn cost_of_test(&self, tokens: u64) -> u64 {
        if self.status.lacks_prefix_cache { FULL_PREFILL_WEIGHT * tokens } else { tokens }
    }
}

impl Trouble {
    fn test_reason(&self) -> TestReason {
        let is_evident = self.is_gray || self.strikes >= STRIKES_TO_GRAY || self.fault.is_total();
        if is_evident { TestReason::Fault } else { TestReason::Doubt }
    }
}

impl Fleet {
    /// The tests to begin now, besides those that are `running`. Report each by [`TestEvent`](super::TestEvent)s.
    #[must_use]
    pub fn due_tests(&self, now: Mono, running: &[Subject]) -> Vec<TransferTest> {
        let pair_of = |subject: &Subject| Some((subject.prefill?.engine, subject.target.engine));
        let mut taken = Vec::from_iter(running.iter().filter_map(pair_of));
        // A test waits for its result in a poll, or the next one would confuse the engine's counters.
        let unsettled = self.paths.unsettled.values().flatten().filter(|it| it.is_test());
        taken.extend(unsettled.filter(|it| self.paths.has_recent_failures(now, it.decode.engine)).map(|it| it.pair()));
        // Tests of one engine would slow each other. One that is already late does not hold up the others, though.
        let is_late =
            |pair: Pair| self.paths.in_flight.values().any(|it| it.is_test() && it.is_late && it.pair() == pair);
        let mut busy = Vec::from_iter(taken.iter().filter(|pair| !is_late(**pair)).flat_map(|pair| [pair.0, pair.1]));
        let (mut due, mut budgets) = (Vec::new(), BTreeMap::new());
        for wanted @ Wanted { pair, paced_by, reason, .. } in self.wanted_tests(now) {
            let Some(engine) = self.engines.by_id(pair.0) else { continue };
            let budget = budgets.entry(engine.model_key()).or_insert_with_key(|model| self.paths.budget(*model));
            if !budget.allows_test(reason) || !self.may_test(pair, busy.len() / 2) {
                continue;
            }
            let is_paced =
                paced_by.is_some_and(|engine| taken.iter().any(|it| has(*it, engine) && !self.has_hung(*it)));
            if taken.len() >= MAX_TESTS || is_paced || taken.contains(&pair) || busy.iter().any(|it| has(pair, *it)) {
                continue;
            }
            if let Some(test) = self.test_of(now, wanted) {
                budget.charge_test(reason, engine.cost_of_test(test.tokens));
                due.push(test);
                taken.push(pair);
                busy.extend([pair.0, pair.1]);
            }
        }
        due
    }

    /// Whether the switch and the guard against crashes allow a test beside this many others.
    fn may_test(&self, pair: Pair, running: usize) -> bool {
        !self.paths.are_tests_off
            && self.engines.by_id(pair.0).is_some_and(|engine| self.checker().may_test(engine, running))
    }

    pub(super) fn charge_test(&mut self, subject: Subject, tokens: u64, reason: TestReason) {
        if let Some(engine) = subject.prefill.and_then(|rank| self.engines.by_id(rank.engine)) {
            self.paths.budgets.entry(engine.model_key()).or_default().charge_test(reason, engine.cost_of_test(tokens));
        }
    }

    /// A gray pair's passes are free unless it has relapsed, or the pairs of a repaired host would return one by one.
    pub(super) fn refund_test(&mut self, pair: Pair, tokens: u64) {
        if self.paths.records.get(&pair).is_some_and(|record| record.relapses == 0)
            && let Some(engine) = self.engines.by_id(pair.0)
        {
            self.paths.budgets.entry(engine.model_key()).or_default().refund_test(engine.cost_of_test(tokens));
        }
    }

    /// Lets one request at a time try the gray pairs that may not be tested, as a half-open circuit breaker does.
    pub(super) fn open_untested_pairs(&mut self) {
        let mut half_open = BTreeMap::new();
        for pair in self.paths.pairs_with_gray_transfers().filter(|pair| !self.may_test(*pair, 0)) {
            let Some(trouble) = self.paths.trouble(pair) else { continue };
            // A trial that has shown nothing counts too, or every request would become one.
            let tried_at =
                self.paths.records.get(&pair).map_or(trouble.failed_at, |it| it.used_at.max(trouble.failed_at));
            let quiet_ms = if trouble.passes > 0 { u64::MAX } else { self.now.ms_since(tried_at) };
            let mut undecided = self.paths.in_flight.values().filter(|it| !it.is_late);
            if quiet_ms >= HALF_OPEN_AFTER_MS.0 && !undecided.any(|it| self.paths.culprit(it.pair()) == Some(pair)) {
                half_open.insert(pair, quiet_ms >= HALF_OPEN_AFTER_MS.1);
            }
        }
        self.paths.half_open = half_open;
    }

    fn has_hung(&self, pair: Pair) -> bool {
        let mut tests = self.paths.in_flight.values().filter(|it| it.is_test() && it.pair() == pair);
        tests.any(|it| it.elapsed_ms(self.now) >= HANGS_AFTER_MS)
    }

    /// Most urgent first.
    fn wanted_tests(&self, now: Mono) -> Vec<Wanted> {
        let paths = &self.paths;
        let tested_at = |pair: Pair| paths.records.get(&pair).and_then(|record| record.tested_at);
        let has_paused = |pair: Pair, ms: u64| tested_at(pair).is_none_or(|at| at.plus_ms(ms) <= now);
        let interval_ms = |it: &Trouble| (now.ms_since(it.since) / 4).clamp(GRAY_INTERVAL_MS.0, GRAY_INTERVAL_MS.1);
        let troubled_of = |engine: EngineId| paths.troubled.iter().copied().filter(move |pair| has(*pair, engine));
        let mut wanted = Vec::new();
        let mut want = |urgency: u8, it: Wanted| wanted.push((urgency, tested_at(it.pair), it));

        for (pair, trouble) in paths.troubled.iter().filter_map(|pair| Some((*pair, paths.trouble(*pair)?))) {
            let test = Wanted {
                pair,
                ranks: trouble.fault.ranks,
                tokens: trouble.test_tokens,
                reason: trouble.test_reason(),
                paced_by: None,
            };
            let routine = Wanted { reason: TestReason::Routine, ..test };
            let blamed = [pair.0, pair.1].into_iter().find(|engine| paths.is_blamed(*engine));
            match blamed {
                _ if trouble.passes > 0 && has_paused(pair, PASS_PAUSE_MS) => want(1, test),
                None if !trouble.is_gray && has_paused(pair, DOUBT_PAUSE_MS) => want(0, test),
                None if has_paused(pair, interval_ms(trouble)) => want(3, routine),
                Some(engine) if troubled_of(engine).all(|it| has_paused(it, interval_ms(trouble))) => {
                    want(3, Wanted { paced_by: blamed, ..routine });
                }
                Some(_) | None => {}
            }
        }
        for (&suspect, &culprit) in &paths.suspects {
            let Some((engine, trouble)) = self.engines.by_id(suspect).zip(paths.trouble(culprit)) else { continue };
            // A second bad pair is enough to blame the engine, so its other pairs then share one interval.
            let is_alone = troubled_of(suspect).nth(1).is_none();
            if !troubled_of(suspect).all(|it| has_paused(it, if is_alone { 0 } else { interval_ms(trouble) })) {
                continue;
            }
            let (is_prefill, (from, to)) = (suspect == culprit.0, trouble.fault.ranks);
            for partner in self.checker().check_partners(engine, is_prefill) {
                let (pair, ranks) =
                    if is_prefill { ((suspect, partner.id), (from, 0)) } else { ((partner.id, suspect), (0, to)) };
                let is_independent = !paths.is_troubled(pair) && !paths.suspects.contains_key(&partner.id);
                if is_independent
                    && has_paused(pair, if trouble.is_gray { interval_ms(trouble) } else { 2 * PASS_PAUSE_MS })
                {
                    let test = Wanted {
                        pair,
                        ranks,
                        tokens: trouble.test_tokens,
                        reason: trouble.test_reason(),
                        paced_by: None,
                    };
                    if is_alone {
                        want(2, test);
                    } else {
                        let reason = if trouble.is_gray { TestReason::Routine } else { test.reason };
                        want(3, Wanted { reason, paced_by: Some(suspect), ..test });
                    }
                }
            }
        }
        // KV has expired on these prefill engines, so a decode engine may have been unable to fetch it.
        let expired = paths.counters.iter().filter_map(|(engine, counters)| Some((*engine, counters.expired_at?)));
        for (engine, at) in expired.filter(|(_, at)| now.ms_since(*at) < DOUBT_HOLDS_MS) {
            let own = paths.records.range((engine, EngineId(0))..).take_while(|(pair, _)| pair.0 == engine);
            for (&pair, record) in own {
                let is_unproven =
                    record.passed_at < Some(record.used_at) && at.ms_since(record.used_at) < 6 * DOUBT_HOLDS_MS;
                if is_unproven && record.trouble.is_none() && has_paused(pair, 6 * DOUBT_HOLDS_MS) {
                    want(
                        4,
                        Wanted {
                            pair,
                            ranks: (0, 0),
                            tokens: TEST_TOKENS.0,
                            reason: TestReason::Doubt,
                            paced_by: None,
                        },
                    );
                }
            }
        }
        wanted.sort_unstable_by_key(|(urgency, tested_at, it)| (*urgency, *tested_at, it.pair));
        wanted.into_iter().map(|(.., it)| it).collect()
    }

    /// The test of a pair; `None` if it would harm clients, if it would show nothing, or if the fleet is idle.
    fn test_of(&self, now: Mono, wanted: Wanted) -> Option<TransferTest> {
        let Wanted { pair, ranks: (from, to), tokens, reason, .. } = wanted;
        let (prefill, decode) = self.engines.by_id(pair.0).zip(self.engines.by_id(pair.1))?;
        let since = Mono(now.0.saturating_sub(3 * DOUBT_HOLDS_MS * 1_000_000));
        let is_serving = |engine: &Engine| engine.endpoints.iter().any(|rank| rank.has_served_since(since));
        if !self.engines.iter().any(|it| it.base_model() == decode.base_model() && is_serving(it)) {
            return None;
        }
        let context = [prefill, decode].map(|it| it.max_model_len.min(it.max_prompt_tokens())).into_iter().min()?;
        let tokens = tokens.min(context.saturating_sub(SPARE_TOKENS));
        let demand = Demand { tokens, ..Demand::empty(Route::Completions) };
        let pick = |engine: &Engine, position: u16| {
            let (id, rank): (EndpointId, &Endpoint) = engine.ranks_up().min_by_key(|(id, _)| id.rank != position)?;
            let is_full = engine.id == pair.1 && (rank.may_queue(2 * tokens) || rank.free_sessions() == 0);
            if is_full || !rank.has_room(&demand, 0) { None } else { Some(id) }
        };
        let legs = self.checker().legs(Subject::split(pick(prefill, from)?, pick(decode, to)?))?;
        Some(TransferTest { legs, model: decode.base_model()?.to_owned(), tokens, reason })
    }
}
