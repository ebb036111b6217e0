//! Applies each poll of a decode engine's counters to the engine's transfers, and gives a transfer its final verdict
//! once the polls cover its whole duration.

use seam_cores::lateness::Size;
use seam_engines::Fetches;
use seam_types::core::Mono;
use seam_types::model::Role;

use super::groups::{FailureRange, Group, Member, Others};
use super::inquiries::Question;
use super::records::Meter;
use super::transfer::{Ending, EngineReport, Reported, Signal, Transfer};
use super::{Context, TransferOutput, Transfers};
use crate::engines::{Endpoint, EndpointId, Engine, EngineId, Engines};
use crate::paths::estimates::{Estimates, PathCondition};
use crate::paths::part::{End, Path};
use crate::paths::scales::MAX_BESIDE;

/// The usual lag until an event is visible in a poll, in milliseconds.
pub(super) const POLL_LAG_MS: u64 = 150;
/// The longest wait for a poll or another gateway to report an event, in milliseconds. After that, the event counts as
/// missing.
pub(super) const MAX_LAG_MS: u64 = 750;

impl Transfers {
    /// Processes the status that an engine has just reported.
    pub(crate) fn read_poll(&mut self, cx: Context<'_>, estimates: &Estimates, id: EngineId) {
        let Some(engine) = cx.engines.by_id(id).filter(|it| it.is_up() && !it.status.aggregated_only) else { return };
        if let Some(totals) = engine.status.transfer_failures {
            let (known, rose_at) = self.expired.entry(id).or_insert((totals.expired, None));
            if std::mem::replace(known, totals.expired) < totals.expired {
                *rose_at = Some(cx.now);
            }
        }
        if !engine.has_role(Role::Decode) {
            return;
        }
        let mut pending = self.unsettled.remove(&id).unwrap_or_default();
        let owners = Vec::from_iter(self.in_flight.values().filter(|it| it.decode.engine == id).map(|it| it.owner));
        pending.extend(owners.iter().filter_map(|owner| self.in_flight.remove(owner)));
        let mut arrived = Vec::new();
        for (rank, endpoint) in engine.ranks().filter(|(_, it)| it.load.is_read) {
            if !owners.is_empty() {
                arrived.extend(self.read_queue(cx, estimates, engine, rank, &mut pending));
            }
            self.read_counters(cx, engine, (rank, endpoint), &mut pending);
        }
        for transfer in pending {
            self.settle(cx, estimates, engine, transfer);
        }
        for owner in arrived {
            self.end(cx, estimates, owner, Ending::Arrived);
        }
        self.conclude_groups(cx, estimates);
    }

    /// Adds the increase in a rank's counters to the report of every transfer that may have contributed to it.
    fn read_counters(
        &mut self,
        cx: Context<'_>,
        engine: &Engine,
        (id, rank): (EndpointId, &Endpoint),
        pending: &mut [Transfer],
    ) {
        let meter = Meter::of(engine, rank);
        let record = self.ranks.entry(id).or_default();
        let Some((old, new)) = std::mem::replace(&mut record.meter, meter).zip(meter) else { return };
        let counted = new.totals.since(old.totals);
        // Between its polls, an agent repeats its last report.
        if counted == Fetches::default() && new.read_at.ms_since(old.read_at) < POLL_LAG_MS {
            return;
        }
        let mut group = Vec::from_iter(pending.iter_mut().filter(|it| it.decode == id || it.path.to.rank.is_none()));
        record.has_failed_test = counted.failed > 0 && group.iter().any(|it| it.is_test());
        if counted.failed > 0 {
            record.failed_at = Some(cx.now);
            self.failed_at = Some(cx.now);
        }
        self.inquiries.count_poll(cx.now, id);

        let is_new = |since: Mono| old.read_at < since && since <= new.read_at;
        let expected_tokens: u64 = group.iter().filter(|it| is_new(it.since)).map(|it| it.new_tokens).sum();
        let own_tokens = group.iter().map(|it| it.uncounted_tokens(old.read_at)).sum();
        let others = Others::of(rank, new.totals, counted);
        let has_several_paths = group.array_windows().any(|[one, next]| one.path != next.path);
        let has_company = has_several_paths || cx.has_peers() || others.exceed(own_tokens);
        let longest_limit_ms = group.iter().map(|it| it.limit.ms).max().unwrap_or(0);
        for transfer in &mut group {
            let report = &mut transfer.engine_report;
            report.counted = report.counted.plus(counted);
            // A step cannot have delayed a transfer for longer than that has lasted.
            report.counted.long_step_ms = report.counted.long_step_ms.min(cx.now.ms_since(transfer.since));
            report.expected_tokens = report.expected_tokens.saturating_add(expected_tokens);
            report.longest_limit_ms = report.longest_limit_ms.max(longest_limit_ms);
            report.has_company |= has_company;
        }
        if counted.failed > 0 {
            let failures = FailureRange { after: old.totals.failed, last: new.totals.failed };
            let reads = if new.counts_reads { Some(counted.reads) } else { None };
            self.open_group(cx, (id, old.read_at), Group::new(cx.now, failures, reads, others), &group);
        }
    }

    fn open_group(
        &mut self,
        cx: Context<'_>,
        (rank, last_poll): (EndpointId, Mono),
        mut group: Group,
        transfers: &[&mut Transfer],
    ) {
        let is_full = cx.engines.endpoint(rank).is_some_and(|it| it.queued > Some(0) || it.is_nearly_full());
        for transfer in transfers.iter().take(MAX_BESIDE) {
            let has_shown_fault = transfer.has_ended(Ending::Failed)
                || transfer.reported == Reported::Failed
                || transfer.late().is_some_and(|it| it.is_lost());
            let member = Member {
                path: Path { to: End { rank: Some(rank.rank), ..transfer.path.to }, ..transfer.path },
                failures: group.failures,
                gateway: cx.gateway,
                tokens: transfer.uncounted_tokens(last_poll),
                is_new: transfer.since > last_poll,
                explains_failure: has_shown_fault || is_full && transfer.may_have_expired(cx.now),
            };
            group.own.push(transfer.failure(cx.now));
            self.add_member(cx.now, member);
            self.outputs.push(TransferOutput::Joined(member));
        }
        let last_check = self.ranks.get(&rank).and_then(|it| it.last_check);
        if let Some((_, path)) = last_check.filter(|(at, _)| at.plus_ms(MAX_LAG_MS) > last_poll) {
            let failures = group.failures;
            let member =
                Member { path, failures, gateway: cx.gateway, tokens: 0, is_new: false, explains_failure: false };
            self.add_member(cx.now, member);
            self.outputs.push(TransferOutput::Joined(member));
        }
        if transfers.len() > MAX_BESIDE {
            group.others = Others::Requests;
        }
        self.dropped += u64::from(!self.groups.open(rank, group));
    }

    pub(crate) fn record_check(&mut self, now: Mono, path: Path) {
        self.ranks.entry(path.to.endpoint()).or_default().last_check = Some((now, path));
    }

    /// Adds a group member, which is a transfer that may have caused a rank's counted failure. It may come from another
    /// gateway.
    pub(crate) fn add_member(&mut self, now: Mono, member: Member) {
        self.failed_at = Some(now);
        self.dropped += u64::from(!self.groups.add_member(now, member));
    }

    /// Judges the groups for which the other gateways have had enough time to send their members.
    pub(super) fn conclude_groups(&mut self, cx: Context<'_>, estimates: &Estimates) {
        let wait_ms = if cx.has_peers() { MAX_LAG_MS / 2 } else { 0 };
        for (rank, group, members) in self.groups.take_complete(cx.now, wait_ms) {
            let record = self.ranks.entry(rank).or_default();
            let had_strangers = record.had_strangers;
            let has_strangers = group.has_strangers(&members, had_strangers);
            record.had_strangers = has_strangers;
            let was_asked = |path: Path| self.inquiries.has_asked(path, group.polled_at);
            let failed =
                if has_strangers { 0 } else { group.failed_transfers(cx.gateway, &members, estimates, was_asked) };
            for observation in group.own.iter().take(failed) {
                self.outputs.push(TransferOutput::Observed(*observation));
                let unsettled = self.unsettled.get_mut(&rank.engine).into_iter().flatten();
                if let Some(it) = unsettled.chain(self.in_flight.values_mut()).find(|it| it.id == observation.transfer)
                {
                    it.reported = Reported::Failed;
                }
            }
            if members.is_empty() {
                self.inquiries.give_up(cx.now, rank, Question::Failure);
            } else if !group.is_explained(&members, estimates) {
                let cx = Context { now: group.polled_at, ..cx };
                members.iter().for_each(|it| self.inquiries.add_sender(cx, estimates, it.path, Question::Failure));
            }
        }
    }

    /// Gives a transfer its final verdict if the engine's polls cover its whole duration. Otherwise returns it to
    /// `in_flight` or `unsettled`.
    fn settle(&mut self, cx: Context<'_>, estimates: &Estimates, engine: &Engine, mut transfer: Transfer) {
        let Some(ended_at) = transfer.ended_at() else {
            self.in_flight.insert(transfer.owner, transfer);
            return;
        };
        if transfer.reported == Reported::Failed {
            return;
        }
        let counts_reads = self.counts_reads(transfer.decode);
        let Fetches { reads, failed, .. } = transfer.engine_report.counted;
        let lag_ms = if transfer.has_ended(Ending::Failed) && failed > 0 {
            0
        } else if counts_reads && reads == 0 && failed == 0 {
            MAX_LAG_MS
        } else {
            POLL_LAG_MS
        };
        let is_lag_over = lag_ms == 0 || ended_at.plus_ms(lag_ms) <= engine.metrics_at;
        let rank = if is_lag_over { cx.engines.endpoint(transfer.decode) } else { None };
        let Some(rank) = rank.filter(|it| it.load.is_read) else {
            return self.unsettled.entry(engine.id).or_default().push(transfer);
        };
        let load = if transfer.path.to.rank.is_some() { &rank.load } else { &engine.status.load };
        if transfer.late().is_some() {
            transfer.engine_report.peers_read_ms = peers_read_ms(cx.engines, &transfer).unwrap_or(0);
            let is_sibling =
                |other: &&Engine| other.sibling_group.is_some() && other.sibling_group == engine.sibling_group;
            let is_losing = |sibling: &Engine| estimates.is_losing_receiver(sibling.id);
            transfer.engine_report.is_beside_recomputation = cx.engines.iter().filter(is_sibling).any(is_losing);
        }
        let report = &mut transfer.engine_report;
        report.is_beside_fault =
            estimates.has_gray_path_to(transfer.path) && estimates.condition(transfer.path) != PathCondition::Gray;
        report.has_all_reads = counts_reads;
        report.read_ms = load.fetch_ms.map(|(least, most)| (least as u64, most as u64));
        report.has_recent_failures = self.has_recent_failures(cx.now, transfer.decode);
        if rank.fetches.tokens > 0 && !transfer.is_test() {
            self.resize(cx.engines, &mut transfer);
        }
        self.conclude(cx, estimates, transfer);
    }

    /// Corrects a transfer's size using the number of tokens that its rank actually fetched. The gateway does not know
    /// everything that an engine has cached, especially after the gateway has restarted.
    fn resize(&self, engines: &Engines, transfer: &mut Transfer) {
        let EngineReport { counted, expected_tokens, .. } = transfer.engine_report;
        let most_tokens = counted.tokens.saturating_add(counted.tokens / 4);
        if most_tokens < expected_tokens {
            transfer.new_tokens = (transfer.new_tokens as f64 * counted.tokens as f64 / expected_tokens as f64) as u64;
        } else if most_tokens < transfer.size.tokens / 2 {
            transfer.limit = self.limit_of(engines, transfer, Size { tokens: most_tokens, ..transfer.size });
        }
    }

    /// Runs the upkeep of groups and inquiries. Even a gateway that sends no requests needs this, because it still
    /// reads the engines' counters.
    pub(crate) fn refresh_groups(&mut self, cx: Context<'_>, estimates: &Estimates) {
        self.conclude_groups(cx, estimates);
        self.groups.expire(cx.now);
        self.inquiries.expire(cx.now);
    }
}

/// How long reads take on a typical other decode rank of the model, in milliseconds. Each of those ranks has an upper
/// bound on its recent read times, and this is the median of the bounds.
fn peers_read_ms(engines: &Engines, transfer: &Transfer) -> Option<u64> {
    let decodes = engines.iter().filter(|it| it.has_role(Role::Decode) && it.model_key() == transfer.path.model);
    let peers = decodes.flat_map(Engine::ranks).filter(|(id, _)| *id != transfer.decode).take(MAX_BESIDE);
    let mut times = Vec::from_iter(peers.filter_map(|(_, rank)| rank.load.fetch_ms).map(|(_, most)| most as u64));
    let middle = times.len().checked_sub(1)? / 2;
    Some(*times.select_nth_unstable(middle).1)
}

impl Transfer {
    /// The most tokens that this transfer can add to its rank's fetched-token counter after the poll at `polled_at`.
    /// vLLM counts the tokens when a fetch begins.
    fn uncounted_tokens(&self, polled_at: Mono) -> u64 {
        let is_counted = self.signal != Signal::EngineTimes && self.since.plus_ms(POLL_LAG_MS) < polled_at;
        if is_counted { 0 } else { self.size.tokens }
    }
}

impl Meter {
    /// Returns `None` if the rank counts nothing about its transfers.
    fn of(engine: &Engine, rank: &Endpoint) -> Option<Self> {
        let connector = engine.status.pairing.connector;
        let read_at = engine.metrics_at;
        // If the sender pushes the KV cache, the receiver's read and failure counters do not describe the transfers.
        if engine.status.transfer_failures.is_some() && !connector.protocol().pushes_by_id {
            Some(Self { totals: rank.fetches, read_at, counts_reads: !connector.is_concurrent() })
        } else if rank.fetches.tokens > 0 {
            Some(Self {
                totals: Fetches {
                    tokens: rank.fetches.tokens,
                    long_step_ms: rank.fetches.long_step_ms,
                    ..Fetches::default()
                },
                read_at,
                counts_reads: false,
            })
        } else {
            None
        }
    }
}
