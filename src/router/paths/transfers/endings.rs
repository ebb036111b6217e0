//! Reports the outcomes of transfers. An overdue transfer is reported while it is still in flight, and the report is
//! revised when it ends.

use seam_cores::lateness::WORK_FACTOR;
use seam_types::core::Mono;

use super::inquiries::Question;
use super::observe::{Reading, handshake_ms, observe};
use super::transfer::{Ending, EngineReport, Owner, Reported, Signal, Transfer, TransferState};
use super::{Context, TransferOutput, Transfers};
use crate::engines::{Endpoint, EngineId};
use crate::paths::estimates::{Estimates, PathCondition};
use crate::paths::observation::{Late, Observation, Outcome, Symptom};
use crate::paths::scales::{LARGE_TOKENS, MAX_PAIRS};

impl Transfers {
    /// Checks a transfer in flight, and reports it if it has become late or its delay has grown.
    pub(crate) fn review(&mut self, cx: Context<'_>, owner: Owner) {
        let Some(mut transfer) = self.in_flight.get(&owner).filter(|it| is_overdue(it, cx.now)).cloned() else {
            return;
        };
        let is_overbooked = |rank: &Endpoint| (1..rank.batch_size()).contains(&rank.load.max_sessions);
        if transfer.late().is_none()
            && cx.has_peers()
            && cx.engines.endpoint(transfer.decode).is_some_and(is_overbooked)
        {
            // Two gateways have taken the rank's last slot at once, so the leg may be waiting in the engine's queue.
            transfer.signal = Signal::EngineTimes;
        } else {
            self.report_overdue(cx.now, &mut transfer);
        }
        self.in_flight.insert(owner, transfer);
    }

    pub(super) fn review_all(&mut self, cx: Context<'_>) {
        let overdue = self.in_flight.values().filter(|it| is_overdue(it, cx.now));
        for owner in Vec::from_iter(overdue.map(|it| it.owner)) {
            self.review(cx, owner);
        }
    }

    pub(crate) fn end(&mut self, cx: Context<'_>, estimates: &Estimates, owner: Owner, ending: Ending) {
        let Some(mut transfer) = self.in_flight.remove(&owner) else { return };
        transfer.state = TransferState::Ended(cx.now, ending);
        self.outputs.push(TransferOutput::Ended { path: transfer.path, tokens: transfer.new_tokens });
        self.release_blocked(cx.now, &transfer);
        if transfer.reported == Reported::Failed {
            return;
        }
        self.update_connection(cx.now, &transfer);
        let Some(meter) = self.ranks.get(&transfer.decode).and_then(|rank| rank.meter) else {
            return self.conclude(cx, estimates, transfer);
        };
        // Report the result now, so that placement need not wait for the poll. A timely result does wait if it may be a
        // quick failure or a cache hit, either of which could wrongly clear a gray part.
        let may_be_cached = meter.totals.tokens > 0 && !transfer.is_test();
        let needs_poll = self.may_have_failed(cx.now, transfer.decode)
            || may_be_cached && estimates.condition(transfer.path) == PathCondition::Gray;
        let has_hung = transfer.late().is_some_and(|it| it.symptom == Symptom::Hanging);
        match observe(&transfer, &EngineReport::default()) {
            _ if has_hung => {}
            Reading::Timely { .. } if !needs_poll => self.report_timely(&mut transfer),
            Reading::Late(_) => self.report_overdue(cx.now, &mut transfer),
            _ => {}
        }
        let unsettled = self.unsettled.entry(transfer.decode.engine).or_default();
        if unsettled.len() < MAX_PAIRS {
            unsettled.push(transfer);
        } else {
            self.dropped += 1;
        }
    }

    /// Records the transfer time that an engine has reported in its response. vLLM reports it only at the end of the
    /// response, so it may correct an earlier observation.
    pub(crate) fn record_engine_time(
        &mut self,
        cx: Context<'_>,
        estimates: &Estimates,
        (owner, decode): (Owner, Option<EngineId>),
        ms: u64,
    ) {
        if let Some(mut transfer) = self.untimed.remove(&owner) {
            transfer.engine_report.own_ms = Some(ms);
            return self.report_reading(cx, estimates, &mut transfer);
        }
        let engines = decode.map_or(EngineId(0)..=EngineId(u32::MAX), |id| id..=id);
        let mut unsettled = self.unsettled.range_mut(engines).flat_map(|(_, transfers)| transfers);
        if let Some(transfer) = self.in_flight.get_mut(&owner).or_else(|| unsettled.rfind(|it| it.owner == owner)) {
            transfer.engine_report.own_ms = Some(ms);
        }
    }

    /// Judges a transfer about which the polls will show nothing more.
    pub(super) fn conclude(&mut self, cx: Context<'_>, estimates: &Estimates, mut transfer: Transfer) {
        if transfer.has_ended(Ending::Arrived)
            && let Some(ms) = handshake_ms(&transfer, cx.now, &transfer.engine_report)
        {
            self.record_handshake(cx.now, &transfer, ms);
        }
        self.report_reading(cx, estimates, &mut transfer);
        self.add_to_delays(cx.now, estimates, &transfer);
        let is_open = transfer.late().is_some() || transfer.reported == Reported::Nothing && !transfer.is_timed();
        if is_open && transfer.has_ended(Ending::Arrived) && transfer.engine_report.own_ms.is_none() {
            if self.untimed.len() < MAX_PAIRS {
                self.untimed.insert(transfer.owner, transfer);
            } else {
                self.dropped += 1;
            }
        }
    }

    fn report_reading(&mut self, cx: Context<'_>, estimates: &Estimates, transfer: &mut Transfer) {
        match observe(transfer, &transfer.engine_report) {
            Reading::Timely { ms } => {
                self.report_timely(transfer);
                // Keep probably faulty paths out of the baselines. A slow path's fastest transfers would gradually
                // raise its limit until all its transfers passed.
                if !estimates.is_likely_faulty(transfer.path) {
                    self.add_to_baselines(cx, transfer, ms);
                }
            }
            Reading::Late(late) => self.report_late(transfer, late),
            Reading::Failed => self.report_failure(cx.now, transfer),
            Reading::Excused => {
                // Let a slightly late transfer update the baseline too. Otherwise, if an engine has become a little
                // slower, all its transfers would stay overdue.
                let was_briefly_late = transfer.late().is_some() && transfer.is_brief(cx.now);
                if was_briefly_late
                    && estimates.condition(transfer.path) != PathCondition::Gray
                    && transfer.engine_report.counted.failed == 0
                    && transfer.long_steps_ms() == 0
                {
                    self.add_to_baselines(cx, transfer, transfer.elapsed_ms(cx.now));
                }
                self.withdraw(transfer);
            }
            Reading::Unresolved => self.inquiries.add_sender(cx, estimates, transfer.path, Question::Delay),
            Reading::Unknown => {}
        }
    }

    /// Reports a transfer that is late by the gateway's clock. If the decode engine times its reads, the report stays
    /// unconfirmed until the engine's metrics confirm it.
    fn report_overdue(&mut self, now: Mono, transfer: &mut Transfer) {
        let is_fetching = transfer.late().is_some_and(|it| it.is_confirmed) || !self.counts_reads(transfer.decode);
        let mut late = transfer.late_at(now, is_fetching);
        // A slow prefill leg may only mean a slow GPU. But if this leg hangs while a later leg on the same rank was
        // timely, the GPU is not the cause, so the path's fault is confirmed.
        late.is_confirmed |= transfer.signal == Signal::PrefillEnd
            && late.is_lost()
            && transfer.handshake.is_none()
            && self.has_overtaken(transfer.prefill, transfer);
        self.report_late(transfer, late);
    }

    pub(super) fn report_late(&mut self, transfer: &mut Transfer, mut late: Late) {
        // The allowance for long steps is capped, so they may also explain a delay beyond it.
        let may_be_steps = WORK_FACTOR * transfer.long_steps_ms() >= late.took.as_millis() as u64;
        late.is_confirmed &= late.is_lost() || !self.is_starved() && !may_be_steps;
        self.check_for_blocker(transfer.since.plus(late.took), transfer);
        let outcome = match transfer.late() {
            None => Outcome::Late(late),
            Some(known) if known.kind() != late.kind() => Outcome::Revised(late),
            Some(_) => Outcome::Prolonged(late),
        };
        transfer.reported = Reported::Late(late);
        // A blocked transfer still counts as late, so that its request can be retried, but it is no evidence.
        if !transfer.is_blocked() {
            self.outputs.push(TransferOutput::Observed(transfer.observation(outcome)));
        }
    }

    pub(super) fn report_failure(&mut self, now: Mono, transfer: &mut Transfer) {
        self.outputs.push(TransferOutput::Observed(transfer.failure(now)));
        transfer.reported = Reported::Failed;
        self.ranks.entry(transfer.decode).or_default().failed_at = Some(now);
        self.failed_at = Some(now);
    }

    pub(super) fn withdraw(&mut self, transfer: &mut Transfer) {
        if transfer.late().is_some() {
            transfer.reported = Reported::Nothing;
            self.outputs.push(TransferOutput::Observed(transfer.observation(Outcome::Withdrawn)));
        }
    }

    fn report_timely(&mut self, transfer: &mut Transfer) {
        self.withdraw(transfer);
        if std::mem::replace(&mut transfer.reported, Reported::Timely) == Reported::Timely {
            return;
        }
        let ends = [transfer.prefill, transfer.decode];
        if transfer.is_test() {
            self.outputs.push(TransferOutput::TestPassed { path: transfer.path, ends, tokens: transfer.size.tokens });
        }
        let outcome = Outcome::Timely { tokens: transfer.new_tokens };
        self.outputs.push(TransferOutput::Observed(transfer.observation(outcome)));
        for id in ends {
            let rank = self.ranks.entry(id).or_default();
            rank.timely_at = rank.timely_at.max(transfer.since);
        }
    }

    /// Updates the inquiries and the pair's record with an observation, which may come from another gateway.
    pub(crate) fn record_observation(&mut self, observation: Observation) {
        let Observation { path, began, outcome, .. } = observation;
        self.inquiries.record(observation);
        let Some(record) = self.pairs.get_mut(&path.pair()) else { return };
        match outcome {
            Outcome::Timely { tokens } => {
                record.observed_at = record.observed_at.max(Some(began));
                record.timely_at = record.timely_at.max(Some(began));
                if tokens >= LARGE_TOKENS {
                    let model = self.models.entry(path.model).or_default();
                    model.confirmed_at = model.confirmed_at.max(began);
                }
            }
            Outcome::Late(_) => record.observed_at = record.observed_at.max(Some(began)),
            Outcome::Revised(_) | Outcome::Prolonged(_) | Outcome::Withdrawn => {}
        }
    }
}

fn is_overdue(transfer: &Transfer, now: Mono) -> bool {
    match transfer.reported {
        Reported::Late(_) => true,
        Reported::Nothing => transfer.is_timed() && now >= transfer.due(),
        Reported::Timely | Reported::Failed => false,
    }
}
