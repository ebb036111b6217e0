//! Maintains the samples behind the baselines, and discards those that no longer apply.

use seam_cores::lateness::{Delay, Delays, Limit, Margin, OWN_SAMPLES, Resolution, Samples, Size, UsualSample};
use seam_types::core::Mono;

use super::observe::handshake_ms;
use super::records::PairRecord;
use super::slow_links::SLOW_FACTOR;
use super::transfer::{Ending, Reported, Signal, Transfer};
use super::{Context, Transfers};
use crate::engines::{EngineId, Engines};
use crate::paths::estimates::Estimates;
use crate::paths::observation::{Outcome, Reference};
use crate::paths::part::{Pair, Path, is_end_of};
use crate::paths::scales::{LARGE_TOKENS, MAX_PAIRS, MEMORY, MIN_SAMPLES, RECENT_MS};

/// The cap on the time for one token, in microseconds. It keeps sums of costs far from overflowing.
const MAX_TOKEN_US: u64 = 1_000_000;

impl Transfers {
    /// The record of a path's pair; `None` if there is no space for it.
    pub(super) fn pair_mut(&mut self, path: Path) -> Option<&mut PairRecord> {
        if self.pairs.len() >= MAX_PAIRS && !self.pairs.contains_key(&path.pair()) {
            self.dropped += 1;
            return None;
        }
        let record = self.pairs.entry(path.pair()).or_default();
        if record.model != path.model {
            *record = PairRecord { model: path.model, ..PairRecord::default() };
            self.distant.remove(&path.pair());
        }
        Some(record)
    }

    pub(super) fn limit_of(&self, engines: &Engines, transfer: &Transfer, size: Size) -> Limit {
        let (own_ms, peers_ms) = self.usual_times(transfer.path, size);
        let token_us = engines.endpoint(transfer.prefill).and_then(|rank| rank.pace.mean_us());
        let all_tokens = size.tokens.saturating_add(size.beside_tokens);
        let mut margin = Margin { noise: None, steps_ms: transfer.steps_ms };
        // The margin is measured from whole handovers on the gateway's clock, so it applies only to transfers that are
        // timed in the same way, and to the engine's own time for an unstreamed request, which is never longer.
        if transfer.signal != Signal::EngineTimes && !transfer.lacks_prefill() {
            margin.noise = self.models.get(&transfer.path.model).and_then(|model| model.delays.noise());
        }
        Limit::of(own_ms, peers_ms, token_us.map(|us| (us * all_tokens as f64 / 1e3) as u64), margin)
    }

    /// Adds a handover's delay to the model's noise measurement, whether or not it was late. Skips the handover if a
    /// fault on its path or another known cause may explain the delay.
    pub(super) fn add_to_delays(&mut self, now: Mono, estimates: &Estimates, transfer: &Transfer) {
        let is_measured = transfer.is_timed() && transfer.has_ended(Ending::Arrived) && !transfer.is_test();
        let is_disturbed = transfer.handshake.is_some() || transfer.reported == Reported::Failed;
        if !is_measured || is_disturbed || estimates.has_likely_fault_of_its_own(transfer.path) {
            return;
        }
        if let Some((model, usual_ms)) = self.models.get_mut(&transfer.path.model).zip(transfer.moved_ms) {
            let delay = Delay {
                ends: [transfer.prefill, transfer.decode].map(|end| (end.engine, end.rank)),
                took_ms: transfer.elapsed_ms(now).saturating_sub(transfer.paused_ms),
                expected_ms: usual_ms.saturating_add(transfer.engine_ms),
                steps_ms: transfer.steps_ms,
            };
            model.delays.add(now, delay);
        }
    }

    /// Returns `None` unless the model has had enough recent handovers.
    pub(crate) fn resolution(&self, model: u64) -> Option<Resolution> {
        self.models.get(&model)?.delays.resolution()
    }

    /// The usual times for a transfer of this size on the path's own pair and on the other pairs, in milliseconds.
    fn usual_times(&self, path: Path, size: Size) -> (Option<u64>, Option<u64>) {
        let own_ms = self.pairs.get(&path.pair()).and_then(|record| record.samples.own_ms(size));
        let peers_ms = self.models.get(&path.model).and_then(|model| model.samples.peers_ms(&path.pair(), size));
        (own_ms, peers_ms)
    }

    /// The time in which a model's pairs usually transfer the KV cache of one token, in microseconds.
    pub(crate) fn usual_token_us(&self, model: u64) -> Option<u64> {
        Some(self.models.get(&model)?.samples.token_us()?.min(MAX_TOKEN_US))
    }

    /// The hashes of the base models that have had transfers.
    pub(crate) fn models(&self) -> impl Iterator<Item = u64> {
        self.models.keys().copied()
    }

    /// Adds a timely transfer that took `ms` to the baselines, unless much of that time was spent on something other
    /// than the transfer.
    pub(super) fn add_to_baselines(&mut self, cx: Context<'_>, transfer: &Transfer, ms: u64) {
        let engine_ms = if transfer.is_timed() { transfer.engine_ms } else { 0 };
        let has_waited = handshake_ms(transfer, cx.now, &transfer.engine_report).is_some_and(|ms| ms > 0);
        // The transfer time that SGLang reports also excludes the prefill.
        let lacks_prefill = transfer.lacks_prefill() || !transfer.is_timed() && !transfer.engine_report.has_all_reads;
        // A handover that beats the engine's expected steps only bounds the transfer's own time. Use it if the
        // baseline is missing or exceeds that bound, because a fast fleet would otherwise learn from its stalls alone.
        let corrects_baseline = transfer.prompts_ms() == 0 && transfer.moved_ms.is_none_or(|usual_ms| usual_ms > ms);
        let is_mostly_engine = engine_ms > ms && !corrects_baseline;
        if has_waited || transfer.paused_ms > 0 || lacks_prefill || is_mostly_engine {
            return;
        }
        let pair = transfer.path.pair();
        let Some(record) = self.pairs.get_mut(&pair) else { return };
        // Engine-reported times exclude the overhead of the engine's HTTP server, so use them only if the gateway has
        // no recent measurement of its own.
        if transfer.is_timed() {
            record.timed_at = Some(cx.now);
        } else if record.timed_at.is_some_and(|at| cx.now.ms_since(at) < RECENT_MS) {
            return;
        }
        let sample = UsualSample::of(pair, transfer.moved(), ms, engine_ms);
        record.samples.add(sample, OWN_SAMPLES);
        self.models.entry(transfer.path.model).or_default().samples.add(sample, 3 * OWN_SAMPLES);
        if sample.size.tokens < LARGE_TOKENS {
            return;
        }
        let (own_ms, Some(peers_ms)) = self.usual_times(transfer.path, sample.size) else { return };
        self.update_slow_run(transfer, sample);
        // A pair is distant only if it takes at least twice as long as its peers. A smaller difference is noise, and
        // penalising it would keep a healthy pair idle.
        let extra_ms = own_ms.filter(|ms| ms / SLOW_FACTOR >= peers_ms).map_or(0, |ms| ms - peers_ms);
        let mut extra_us = extra_ms.saturating_mul(1_000) / sample.size.tokens;
        if let Some(run) = self.pairs.get(&pair).and_then(|it| it.slow_run).filter(|run| run.count > 1) {
            extra_us = extra_us.max(run.token_delay_us());
        }
        match extra_us.min(MAX_TOKEN_US) {
            0 => self.distant.remove(&pair),
            extra_us => self.distant.insert(pair, extra_us),
        };
    }

    /// Prepares the pair's record for an observation from another gateway. Returns false if there is no space for the
    /// record.
    pub(crate) fn admit_shared(&mut self, now: Mono, path: Path, outcome: Outcome) -> bool {
        let has_baseline = self.models.get(&path.model).is_some_and(|it| it.samples.count() >= MIN_SAMPLES);
        let Some(record) = self.pair_mut(path) else { return false };
        match outcome {
            Outcome::Timely { .. } => self.mark_connected(now, path),
            // Adopt the other gateway's baseline. Without one, this gateway would consider every test timely.
            Outcome::Late(late)
                if !has_baseline && record.samples.count() == 0 && late.reference != Reference::None =>
            {
                let size = Size { tokens: late.tokens, beside_tokens: 0 };
                let usual = UsualSample { pair: path.pair(), size, ms: late.usual.as_millis() as u64 };
                (0..MIN_SAMPLES).for_each(|_| record.samples.add(usual, OWN_SAMPLES));
            }
            Outcome::Late(_) | Outcome::Revised(_) | Outcome::Prolonged(_) | Outcome::Withdrawn => {}
        }
        self.models.entry(path.model).or_default();
        true
    }

    /// Runs the periodic upkeep. `seconds` is the time since the last run.
    pub(crate) fn refresh(&mut self, cx: Context<'_>, estimates: &Estimates, seconds: f64) {
        let now = cx.now;
        self.review_all(cx);
        self.fade_pauses(seconds);
        self.unsettled.retain(|_, transfers| {
            transfers.retain(|it| it.ended_at().is_some_and(|at| now.ms_since(at) < RECENT_MS));
            !transfers.is_empty()
        });
        self.untimed.retain(|_, it| it.ended_at().is_some_and(|at| now.ms_since(at) < RECENT_MS));
        // Let the penalty of an unused distant pair expire. Requests avoid the pair, so it might otherwise never be
        // measured again.
        self.distant.retain(|pair, _| self.pairs.get(pair).is_some_and(|it| now.ms_since(it.used_at) < RECENT_MS));
        self.drop_contradicted_baselines(now, estimates);
        for model in self.models.values_mut() {
            model.delays.refresh(now);
        }
    }

    /// Resets a model's baselines if all its large transfers have been late for minutes, because the baselines are then
    /// assumed to be wrong. The limit based on the time to compute the prompt still applies. Transfers that hang or
    /// fail are no evidence against a baseline.
    fn drop_contradicted_baselines(&mut self, now: Mono, estimates: &Estimates) {
        for (part, suspect) in estimates.gray_parts() {
            let Some(key) = suspect.paths.last().map(|path| path.model) else { continue };
            let Some(model) = self.models.get_mut(&key) else { continue };
            let is_still_slow = !suspect.harm.is_losing && now.ms_since(suspect.late_at) < RECENT_MS;
            if !is_still_slow || now.since(suspect.since.max(model.confirmed_at)) < MEMORY {
                continue;
            }
            // Another pair that was recently timely supports the baseline, even if all its transfers were small.
            let is_timely = |(pair, record): (&Pair, &PairRecord)| {
                let is_recent = record.timely_at.is_some_and(|at| now.ms_since(at) < RECENT_MS);
                record.model == key && is_recent && suspect.paths.iter().all(|path| path.pair() != *pair)
            };
            if part.is_fabric() || !self.pairs.iter().any(is_timely) {
                model.samples = Samples::default();
                model.delays = Delays::default();
                model.confirmed_at = now;
                self.pairs.values_mut().filter(|it| it.model == key).for_each(|it| it.samples = Samples::default());
            }
        }
    }

    /// Handles an engine's restart. The engine's pairs lose their baselines, because its settings may have changed. The
    /// exception is a pair whose last transfer was late, which keeps its baseline.
    pub(crate) fn record_restart(&mut self, estimates: &Estimates, id: EngineId) {
        for (pair, record) in self.pairs.iter_mut().filter(|(pair, _)| is_end_of(**pair, id)) {
            if record.timely_at >= estimates.last_late(*pair) {
                record.samples = Samples::default();
            }
        }
        self.ranks.retain(|rank, _| rank.engine != id);
        self.forget_connections(id);
    }

    pub(crate) fn forget(&mut self, id: EngineId, engines: &Engines) {
        self.pairs.retain(|pair, _| !is_end_of(*pair, id));
        self.distant.retain(|pair, _| !is_end_of(*pair, id));
        self.in_flight.retain(|_, transfer| !is_end_of(transfer.path.pair(), id));
        self.untimed.retain(|_, transfer| !is_end_of(transfer.path.pair(), id));
        self.unsettled.remove(&id);
        self.unsettled.values_mut().for_each(|transfers| transfers.retain(|it| it.prefill.engine != id));
        self.ranks.retain(|rank, _| rank.engine != id);
        self.expired.remove(&id);
        self.groups.forget(id);
        self.inquiries.forget(id);
        self.models.retain(|model, _| engines.iter().any(|engine| engine.model_key() == *model));
        self.models.values_mut().for_each(|model| model.samples.retain(|pair| !is_end_of(*pair, id)));
    }
}
