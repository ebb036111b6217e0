//! Decides which test transfers are due. Tests cover the suspect and gray parts that client transfers do not sample,
//! and the paths that an inquiry needs to check.
//!
//! The prefill engine usually has a test's prompt cached, and a new `cache_salt` makes the decode engine fetch the
//! whole KV cache. Tests have a budget, because each one evicts other prompts from the decode engine's cache and takes
//! bandwidth from clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use seam_types::core::Mono;
use seam_types::model::Role;

use super::budget::{FULL_PREFILL_WEIGHT, TestReason};
use crate::engines::{EndpointId, Engine, Engines, Target};
use crate::health::{CheckTarget, Checker, Checks};
use crate::paths::Paths;
use crate::paths::estimates::{Exposure, PathCondition, RankOutlook, Suspect};
use crate::paths::part::{End, Pair, Part, Path, Side};
use crate::paths::scales::{HANGS_AFTER_MS, LARGE_TOKENS, MIN_SAMPLES, RECENT_MS, TEST_TOKENS};
use crate::paths::transfers::{MIN_SLOW_TRANSFERS, SlowRun, Transfer};
use crate::request::{RequestProfile, Route};

/// The time from a part's last sample to its next test, while the part's state is uncertain.
const UNSURE_INTERVAL: Duration = Duration::from_millis(500);
/// The time from a part's last sample to its next test, if the part is steadily gray or only weakly suspect.
const GRAY_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of tests that a gateway has in flight. It also limits the number of parts that one round of
/// planning considers.
const MAX_TESTS: usize = 32;
/// The size in tokens of a test whose only purpose is to connect two ranks. The constant has a second use: every test
/// leaves half this many tokens of the context window free for special tokens and output.
const HANDSHAKE_TOKENS: u64 = 64;

/// A test transfer that is due.
#[derive(Clone, Debug)]
pub struct TransferTest {
    /// The prefill and the decode endpoint.
    pub legs: CheckTarget<Target>,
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
    /// It is this path's turn in an inquiry.
    Turn(Path),
}

#[derive(Clone, Copy)]
struct Wanted<'a> {
    aim: Aim<'a>,
    model: u64,
    tokens: u64,
    reason: TestReason,
}

/// Plans test transfers from a read-only view of the gateway's state.
pub(crate) struct Planner<'a> {
    pub(crate) now: Mono,
    pub(crate) paths: &'a Paths,
    pub(crate) engines: &'a Engines,
    /// The output checker, which knows the engines to which the gateway may send its own prompts.
    pub(crate) checker: Checker<'a, &'a Checks>,
}

impl Engine {
    /// What a test of this prefill engine takes from the budget, in tokens.
    pub(crate) fn cost_of_test(&self, tokens: u64) -> u64 {
        if self.status.lacks_prefix_cache { FULL_PREFILL_WEIGHT * tokens } else { tokens }
    }
}

impl Suspect {
    /// The number of tokens in each test of this part. Tests for occasional stalls are small, because a stall shows at
    /// any size and takes many tests to find. A part that is steadily late may lack bandwidth, so its tests are larger
    /// than the smallest transfer that would reveal the fault.
    fn test_tokens(&self) -> u64 {
        let tokens = self.revealing_tokens.clamp(1, TEST_TOKENS.1);
        if self.harm.is_losing || tokens > LARGE_TOKENS || tokens == LARGE_TOKENS && self.is_steady() {
            (tokens * 3 / 2 / LARGE_TOKENS * LARGE_TOKENS).clamp(TEST_TOKENS.0, TEST_TOKENS.1)
        } else if self.is_steady() {
            (tokens * 3 / 2).next_multiple_of(HANDSHAKE_TOKENS)
        } else {
            tokens.next_multiple_of(HANDSHAKE_TOKENS)
        }
    }

    /// Whether the part was steadily late, but its last transfer was timely.
    fn seems_repaired(&self) -> bool {
        self.is_steady() && self.timely_since > 0
    }

    /// Whether the suspicion justifies a test. A single brief, unconfirmed delay does not, because the next poll
    /// usually shows that the engine caused it.
    fn is_worth_testing(&self) -> bool {
        self.paths.len() > 1 || self.example.is_confirmed || self.example.took >= self.example.limit
    }

    /// Returns the budget that pays for this part's tests, and the interval between them.
    fn test_plan(&self) -> (TestReason, Duration) {
        let is_last_late = self.timely_since == 0;
        match self.condition {
            PathCondition::Gray if !self.is_steady() => (TestReason::Routine, UNSURE_INTERVAL),
            PathCondition::Gray if is_last_late => (TestReason::Routine, GRAY_INTERVAL),
            PathCondition::Gray => (TestReason::Fault, UNSURE_INTERVAL),
            _ if is_last_late && (self.probability > 0.9 || self.paths.len() >= MIN_SAMPLES && self.is_steady()) => {
                (TestReason::Fault, UNSURE_INTERVAL)
            }
            _ if is_last_late => (TestReason::Doubt, UNSURE_INTERVAL),
            // Strict requests avoid a part that is probably faulty, so tests may be the only remaining source of
            // evidence.
            _ if self.probability > 0.9 => (TestReason::Routine, UNSURE_INTERVAL),
            _ if self.probability > 0.5 || self.test_tokens() < LARGE_TOKENS => (TestReason::Doubt, UNSURE_INTERVAL),
            _ => (TestReason::Doubt, GRAY_INTERVAL),
        }
    }
}

impl<'a> Planner<'a> {
    /// The tests to begin now, besides those that are `running`.
    pub(crate) fn due_tests(&self, running: &[CheckTarget]) -> Vec<TransferTest> {
        if self.paths.remedies.are_tests_off || !self.paths.transfers.is_timing() {
            return Vec::new();
        }
        let mut busy = self.busy_paths(running);
        let unjudged = Vec::from_iter(self.paths.transfers.unsettled_tests(self.now).map(|it| it.path));
        let mut due = Vec::new();
        let mut budgets = BTreeMap::new();
        let urgent = self.wanted_for_inquiries().chain(self.wanted_for_suspects()).take(MAX_TESTS);
        for Wanted { aim, model, tokens, reason } in
            urgent.chain(self.wanted_for_pairs()).chain(self.wanted_handshakes())
        {
            // Gateways share their observations, so their tests of a part are due at the same time. They take turns,
            // because the tests would otherwise make each other late.
            if matches!(aim, Aim::Part(..)) && !self.checker.has_turn(UNSURE_INTERVAL) {
                continue;
            }
            let budget = budgets.entry(model).or_insert_with(|| self.paths.remedies.budget(model));
            if running.len() + due.len() >= MAX_TESTS || !budget.allows_test(reason) || !self.is_serving(model) {
                continue;
            }
            let repeated = unjudged.iter().copied().find(|path| self.may_repeat(aim, *path, &unjudged));
            let others = || busy.iter().chain(unjudged.iter().filter(|path| Some(**path) != repeated));
            let paths = match (aim, repeated) {
                (Aim::Part(part, suspect), _)
                    if others().any(|path| path.crosses(part)) && self.untried_ranks(part, suspect).is_empty() =>
                {
                    continue;
                }
                (Aim::Part(part, suspect), None) => self.paths_over(part, suspect),
                (Aim::Part(..), Some(path)) | (Aim::Path(path) | Aim::Turn(path), _) => vec![path],
            };
            let is_free = |path: &Path| {
                // Skip a routine test if the receiving rank's last poll showed a failed test. Otherwise every poll of
                // the rank would show a failure, and the transfers of its other senders could not be judged.
                let would_hide_others =
                    reason == TestReason::Routine && self.paths.transfers.has_just_failed_test(path.to.endpoint());
                self.tested_at(*path) <= Some(self.now)
                    && !would_hide_others
                    && !self.paths.transfers.has_overdue_test(self.now, *path)
                    && self.paths.transfers.inquiries.other_turn(*path).is_none()
                    && !others().any(|other| is_in_the_way(aim, *other, *path))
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

    fn tested_at(&self, path: Path) -> Option<Mono> {
        self.paths.remedies.tested_at.get(&path.pair()).copied()
    }

    /// The paths of the running tests, which a new test must not interfere with. A test that is long overdue is left
    /// out, so that it does not block other tests.
    fn busy_paths(&self, running: &[CheckTarget]) -> Vec<Path> {
        let mut busy = Vec::from_iter(running.iter().filter_map(|it| self.engines.path(it.prefill?, it.target)));
        let is_overdue = |it: &&Transfer| {
            let estimates = &self.paths.estimates;
            // On a path that seems repaired, an overdue test is probably only waiting in the engine's queue.
            let seems_repaired = estimates.worst(it.path).is_some_and(|it| it.suspect.seems_repaired());
            let is_slow = estimates.condition(it.path) == PathCondition::Gray && !seems_repaired;
            self.now.since(it.due()) >= if is_slow { Duration::from_millis(HANGS_AFTER_MS) } else { UNSURE_INTERVAL }
        };
        for test in self.paths.transfers.all_in_flight().rev().take_while(|it| it.is_test()).filter(is_overdue) {
            if let Some(at) = busy.iter().position(|path| *path == test.path) {
                busy.swap_remove(at);
            }
        }
        busy
    }

    /// Whether a path may be tested again before its last test is judged. This saves time, because it takes several
    /// tests to confirm a fault or a repair, and the polls that judge them can be seconds apart.
    fn may_repeat(&self, aim: Aim<'_>, path: Path, unjudged: &[Path]) -> bool {
        match aim {
            Aim::Turn(turn) => {
                turn.pair() == path.pair()
                    && turn.to == path.to
                    && unjudged.iter().filter(|it| **it == path).count() < MIN_SAMPLES
            }
            Aim::Part(part, suspect) => {
                let is_gray = |it: Exposure<'_>| it.part == part && it.condition == PathCondition::Gray;
                suspect.seems_repaired() && self.paths.estimates.exposures(path).any(is_gray)
            }
            Aim::Path(_) => false,
        }
    }

    /// Whether the engine may get a test while `running` others are in flight. Tests must be enabled, the gateway must
    /// not be short of CPU time, and the guard against engine crashes must allow it.
    fn may_test(&self, engine: &Engine, running: usize) -> bool {
        !self.paths.remedies.are_tests_off
            && !self.paths.transfers.is_starved()
            && self.checker.may_test(engine, running)
    }

    /// The penalty that a strict request pays for using two unconnected ranks of this model, in microseconds.
    pub(crate) fn handshake_cost_us(&self, model: u64) -> u64 {
        let engine = self.engines.iter().find(|it| it.model_key() == model);
        let can_test =
            !self.paths.remedies.refusing_models.contains(&model) && engine.is_some_and(|it| self.may_test(it, 0));
        self.paths.transfers.handshake_cost_us(self.now, model, can_test)
    }

    fn is_serving(&self, model: u64) -> bool {
        let since = self.now.minus_ms(RECENT_MS);
        self.engines
            .iter()
            .any(|it| it.endpoints.iter().any(|rank| rank.has_served_since(since)) && it.model_key() == model)
    }

    /// The gray parts that are due for a permit and cannot be checked by a test.
    pub(crate) fn untestable_parts(&self) -> BTreeSet<Part> {
        let remedies = &self.paths.remedies;
        let can_test = |part: Part, suspect: &Suspect| {
            let is_possible = |path| self.test_of(path, suspect.test_tokens(), TestReason::Routine, 0).is_some();
            // A part is also untestable if the engines keep refusing its tests.
            remedies.traffic.get(&part).is_some_and(|it| it.refused_tests < 2)
                && self.paths_over(part, suspect).into_iter().any(is_possible)
        };
        let due =
            self.paths.estimates.gray_parts().filter(|(part, it)| remedies.is_due_for_permit(self.now, *part, it));
        due.filter(|(part, suspect)| !can_test(*part, suspect)).map(|(part, _)| part).collect()
    }

    fn wanted_for_inquiries(&self) -> impl Iterator<Item = Wanted<'a>> {
        let is_due = |path: &Path| self.tested_at(*path).is_none_or(|at| self.now.since(at) >= UNSURE_INTERVAL);
        self.paths.transfers.inquiries.turns().filter(is_due).map(|path| Wanted {
            aim: Aim::Turn(path),
            model: path.model,
            tokens: TEST_TOKENS.0,
            reason: TestReason::Fault,
        })
    }

    /// The tests that suspect and gray parts need, most urgent first.
    fn wanted_for_suspects(&self) -> impl Iterator<Item = Wanted<'a>> {
        let mut wanted = Vec::new();
        for (part, suspect) in self.paths.estimates.suspects() {
            let Some((traffic, last)) = self.paths.remedies.traffic.get(part).zip(suspect.paths.last()) else {
                continue;
            };
            // Skip a suspect pair whose path also crosses a failing gray part, because a test could not tell the two
            // apart.
            let is_covered = suspect.condition != PathCondition::Gray
                && matches!(part, Part::Pair(_))
                && suspect.timely_since == 0
                && self.paths.estimates.is_losing(*last);
            let (reason, interval) =
                if self.has_untried_partner(*part, suspect) || !self.untried_ranks(*part, suspect).is_empty() {
                    (TestReason::Fault, UNSURE_INTERVAL)
                } else {
                    suspect.test_plan()
                };
            // Skip the parts of engines that are down. They cannot be sampled, so they would stay the most urgent and
            // crowd out all others.
            let is_up =
                part.side().is_none_or(|side| self.engines.by_id(last.end(side).engine).is_some_and(Engine::is_up));
            if is_up && !is_covered && suspect.is_worth_testing() && self.now.since(traffic.sampled_at) >= interval {
                let is_fading = suspect.condition != PathCondition::Gray && suspect.timely_since > 0;
                let order = (reason != TestReason::Fault, is_fading, traffic.sampled_at);
                let aim = Aim::Part(*part, suspect);
                wanted.push((order, Wanted { aim, model: last.model, tokens: suspect.test_tokens(), reason }));
            }
        }
        wanted.sort_by_key(|(order, _)| *order);
        wanted.into_iter().map(|(_, test)| test)
    }

    /// Whether a gray NIC or engine has been late with only one of its several partners. The fault may then lie in that
    /// pair alone.
    fn has_untried_partner(&self, part: Part, suspect: &Suspect) -> bool {
        let Some((side, last)) = part.side().zip(suspect.paths.last()) else { return false };
        if suspect.condition != PathCondition::Gray || suspect.timely_since > 0 || suspect.has_several_pairs() {
            return false;
        }
        let engine = self.engines.by_id(last.end(side).engine);
        engine.is_some_and(|it| self.checker.check_partners(it, side == Side::Prefill).count() > 1)
    }

    /// For a gray pair or engine that is steadily late, returns the paths between its ranks that may still work.
    /// Requests need a working path but do not search for one, so tests have to find it.
    fn untried_ranks(&self, part: Part, suspect: &Suspect) -> Vec<Path> {
        let is_cut = suspect.condition == PathCondition::Gray && suspect.timely_since == 0 && suspect.is_steady();
        let is_of_all_ranks = matches!(part, Part::Pair(_) | Part::Engine(..)) && !suspect.is_partial;
        if !is_cut || !is_of_all_ranks {
            return Vec::new();
        }
        let Some(last) = suspect.paths.last() else { return Vec::new() };
        let (senders, of_senders) = self.likeliest_ranks(Side::Prefill, last.from, suspect.since);
        let (receivers, of_receivers) = self.likeliest_ranks(Side::Decode, last.to, suspect.since);
        if of_senders.max(of_receivers) == RankOutlook::Late {
            return Vec::new();
        }
        // Give each path a different sender and receiver where possible, so that the tests can run concurrently.
        let path = |at: usize| Path {
            from: senders.get(at % senders.len().max(1)).copied().unwrap_or(last.from),
            to: receivers.get(at % receivers.len().max(1)).copied().unwrap_or(last.to),
            ..*last
        };
        (0..senders.len().max(receivers.len())).map(path).collect()
    }

    /// Returns the ranks of this end's engine that are most likely to work, and their outlook. The list is empty for an
    /// engine with only one rank.
    fn likeliest_ranks(&self, side: Side, end: End, since: Mono) -> (Vec<End>, RankOutlook) {
        let engine = self.engines.by_id(end.engine).filter(|it| it.endpoints.len() > 1);
        let mut ends =
            Vec::from_iter(engine.into_iter().flat_map(|it| it.ranks_up().map(|(id, _)| it.end(Some(id.rank)))));
        let outlook = |end: &End| self.paths.estimates.rank_outlook(side, *end, since);
        let best = ends.iter().map(outlook).max().unwrap_or(RankOutlook::Late);
        ends.retain(|end| outlook(end) == best);
        (ends, best)
    }

    /// The paths on which a part can be tested, best first. The best path crosses no other suspect, needs no handshake,
    /// and was tested least recently.
    fn paths_over(&self, part: Part, suspect: &Suspect) -> Vec<Path> {
        let estimates = &self.paths.estimates;
        let mut paths = self.untried_ranks(part, suspect);
        if !paths.is_empty() {
            return paths;
        }
        paths.extend(&suspect.paths);
        if let Some((side, last)) = part.side().zip(suspect.paths.last())
            && let Some(engine) = self.engines.by_id(last.end(side).engine)
        {
            for partner in self.checker.check_partners(engine, side == Side::Prefill) {
                let ends = partner.ranks_up().map(|(id, _)| partner.end(Some(id.rank)));
                paths.extend(ends.map(|end| last.with_end(side.other(), end)));
            }
            if matches!(part, Part::Engine(..)) {
                paths.extend(engine.ranks_up().map(|(id, _)| last.with_end(side, engine.end(Some(id.rank)))));
            }
        }
        paths.sort_by_cached_key(|path| {
            let others = estimates.exposures(*path).filter(|it| it.part != part);
            // Prefer paths that cross no other suspect. Ignore another suspect that has not been late on this path,
            // unless its condition is worse. Testing the two parts together is useful, because one bad link between
            // racks may explain both.
            let others = others.filter(|it| it.condition > suspect.condition || it.suspect.was_late_on(*path));
            let suspicion: f64 = others.map(|it| it.suspect.probability).sum();
            let is_spared = estimates.exposures(*path).all(|it| it.part != part);
            // Test an engine's unmeasured ranks first, because requests need a rank that works.
            let is_known = matches!(part, Part::Engine(..)) && estimates.knows_reach(part, *path);
            let is_connected = self.paths.transfers.is_connected(self.now, *path);
            (is_spared, is_known, (20.0 * suspicion) as u32, !is_connected, self.tested_at(*path))
        });
        paths
    }

    /// Returns the tests that three kinds of pair need. The first kind is a pair without observations whose prefill
    /// engine has had a KV cache expire, because the pair's decode engine may have been unable to fetch that cache. The
    /// second is a pair that requests avoid because of failed probes. Only a transfer can show that pair's agents that
    /// KV traffic has moved to another port. The third is a pair that requests avoid because its link is slow.
    fn wanted_for_pairs(&self) -> impl Iterator<Item = Wanted<'a>> {
        let Paths { transfers, estimates, remedies, .. } = self.paths;
        let is_recent = |at: Mono, ms| self.now.ms_since(at) < ms;
        let senders = transfers.senders_with_expired_kv(self.now.minus_ms(RECENT_MS / 3));
        let unproven = senders.flat_map(|id| transfers.pairs_of_sender(id)).filter(move |(pair, record)| {
            record.observed_at < Some(record.used_at)
                && is_recent(record.used_at, 2 * RECENT_MS)
                && remedies.tested_at.get(pair).is_none_or(|at| !is_recent(*at, 2 * RECENT_MS))
        });
        let is_unused = move |pair: &Pair, ms| transfers.pair(*pair).is_some_and(|it| !is_recent(it.used_at, ms));
        let probed = estimates.link_faults().keys().filter(move |pair| is_unused(pair, RECENT_MS));
        let interval_ms = |run: SlowRun| if run.count < MIN_SLOW_TRANSFERS { RECENT_MS / 10 } else { RECENT_MS / 2 };
        let slow = transfers.slow_pairs().filter(move |(pair, run)| is_unused(pair, interval_ms(*run)));
        // The first few slow transfers may be noise, so the low rate of the `Doubt` budget pays for their tests.
        let reason =
            |run: SlowRun| if (run.count as usize) < MIN_SAMPLES { TestReason::Doubt } else { TestReason::Routine };
        let avoided =
            probed.map(|pair| (pair, TestReason::Routine)).chain(slow.map(move |(pair, run)| (pair, reason(run))));
        let pairs = unproven.map(|(pair, _)| (pair, TestReason::Doubt)).chain(avoided).take(MAX_TESTS);
        pairs.filter_map(|(&(from, to), reason)| {
            let path = self.engines.by_id(to)?.path_from(self.engines.by_id(from)?.end(None), None);
            let tokens = transfers.pair((from, to))?.slow_run.map_or(TEST_TOKENS.0, |run| run.test_tokens());
            Some(Wanted { aim: Aim::Path(path), model: path.model, tokens, reason })
        })
    }

    /// The tests that connect ranks in advance, for models whose handshakes are slow. The decode engines take turns,
    /// and each rank of the current engine gets one test unless it has a handshake pending.
    fn wanted_handshakes(&self) -> Vec<Wanted<'a>> {
        let transfers = &self.paths.transfers;
        let mut decodes = self.engines.iter().filter(|it| it.handshake_us > 0 && it.has_role(Role::Decode));
        let turn = (self.now.ms_since(Mono(0)) / 250) as usize % decodes.clone().count().max(1);
        let Some(decode) = decodes.nth(turn) else { return Vec::new() };
        let prefills = self.checker.check_partners(decode, false);
        let senders = Vec::from_iter(prefills.flat_map(|it| it.ranks_up().map(|(id, _)| it.end(Some(id.rank)))));
        let pending = Vec::from_iter(transfers.all_in_flight().filter(|it| it.handshake.is_some()).map(|it| it.decode));
        let wanted = |id: EndpointId| {
            let rotated = senders.iter().cycle().skip(turn + usize::from(id.rank)).take(senders.len());
            let mut paths = rotated.map(|from| decode.path_from(*from, Some(id.rank)));
            let path = paths.find(|path| transfers.needs_handshake(self.now, *path))?;
            Some(Wanted {
                aim: Aim::Path(path),
                model: path.model,
                tokens: HANDSHAKE_TOKENS,
                reason: TestReason::Doubt,
            })
        };
        decode.ranks_up().map(|(id, _)| id).filter(|id| !pending.contains(id)).filter_map(wanted).collect()
    }

    /// Builds a test for the path. Returns `None` if the test would harm clients or be inconclusive.
    fn test_of(&self, path: Path, tokens: u64, reason: TestReason, running: usize) -> Option<TransferTest> {
        let prefill = self.engines.by_id(path.from.engine)?;
        let decode = self.engines.by_id(path.to.engine)?;
        if !prefill.is_up() || !decode.is_up() || !self.may_test(prefill, running) {
            return None;
        }
        let context = [prefill, decode].map(|it| it.max_model_len.min(it.max_prompt_tokens())).into_iter().min()?;
        let tokens = tokens.min(context.saturating_sub(HANDSHAKE_TOKENS / 2));
        let demand = RequestProfile { tokens, ..RequestProfile::empty(Route::Completions) };
        let pick = |engine: &Engine, end: End| {
            let (id, rank) = engine.ranks_up().find(|(id, _)| end.rank.is_none_or(|rank| rank == id.rank))?;
            // Ignore the queue if the rank has no requests from any gateway, because holding tests back would not
            // shorten it.
            let is_queueing = rank.may_queue(0) && rank.work().responses > 0;
            // A failing path can be tested despite a queue. The rank's counters show whether the fetch failed, however
            // long the test then waits for its output token.
            let shows_repair = self.paths.estimates.is_losing(path) && self.paths.transfers.counts_reads(id);
            let delays_clients = is_queueing && !shows_repair;
            let is_full =
                end == path.to && (delays_clients || rank.lacks_memory(2 * tokens) || rank.free_sessions() == 0);
            if is_full || !rank.has_room(&demand, 0) { None } else { Some(id) }
        };
        let legs = self.checker.legs(CheckTarget::split(pick(prefill, path.from)?, pick(decode, path.to)?))?;
        Some(TransferTest { legs, model: decode.base_model()?.to_owned(), tokens, reason })
    }
}

/// Whether a test on `other` would slow or confuse a test on `path`. Normally it would if the paths share a NIC. For an
/// inquiry's test, only a shared receiver matters, because an inquiry reads only its receiver's counters. One sender
/// can therefore be tested at several receivers at once.
fn is_in_the_way(aim: Aim<'_>, other: Path, path: Path) -> bool {
    if matches!(aim, Aim::Turn(_)) { other.to == path.to } else { other.shares_nic_with(path) }
}
