//! Passes samples to the evidence, and keeps what placement reads of it current.

use super::baseline::Samples;
use super::evidence::{MEMORY, PathCondition};
use super::part::{End, Part, Path};
use super::sample::{Outcome, Sample};
use super::{MAX_BESIDE, Paths, RECENT_MS, Traffic};
use crate::cores::routing::fleet::Fleet;

use crate::base::core::Mono;

/// A model's baseline is dropped after this many late transfers without a timely one, if they span `MEMORY`.
const CONTRADICTIONS: u32 = 16;

impl Paths {
    /// Traffic moves to the pairs that a gray fabric spares, so they do not show its repair while the others are late.
    fn is_spared(&self, path: Path) -> bool {
        let fabric = self.evidence.suspects.get(&Part::Fabric { model: path.model });
        fabric.filter(|it| it.state == PathCondition::Gray).is_some_and(|fabric| {
            let is_late = |path: &&Path| {
                self.records.get(&path.pair()).and_then(|it| it.is_late_since(fabric.since)) == Some(true)
            };
            !is_late(&&path) && 2 * fabric.paths.iter().filter(is_late).count() > fabric.paths.len()
        })
    }

    /// Returns whether the sample may change a state at once. The interval until its parts' next tests counts from `at`.
    pub(super) fn add_sample(&mut self, Sample { transfer, path, began, outcome }: Sample, at: Mono) -> bool {
        let is_spared = self.is_spared(path);
        let Some(record) = self.records.get_mut(&path.pair()) else { return false };
        let model = self.models.entry(path.model).or_default();
        match outcome {
            Outcome::Timely { tokens } => {
                self.evidence.add_timely(path.parts().filter(|part| !(is_spared && part.is_fabric())), began, tokens);
                record.timely_at = record.timely_at.max(Some(began));
                model.late_in_a_row = 0;
            }
            Outcome::Late(late) => {
                self.evidence.add_late(transfer, path, began, late);
                record.late_at = record.late_at.max(Some(began));
                if model.late_in_a_row == 0 {
                    model.late_since = began;
                }
                model.late_in_a_row = model.late_in_a_row.saturating_add(1);
            }
            Outcome::Revised(late) => self.evidence.revise(transfer, late),
            Outcome::Withdrawn => {
                self.evidence.withdraw(transfer);
                record.late_at.take_if(|at| *at == began);
                model.late_in_a_row = model.late_in_a_row.saturating_sub(1);
            }
        }
        let Outcome::Timely { tokens } = outcome else {
            self.update_traffic(path, |traffic| traffic.sampled_at = traffic.sampled_at.max(at));
            return true;
        };
        let mut is_urgent = self.has_recent_failures(at, path.to.engine) && self.evidence.clear_sender(path);
        for part in path.parts().take_while(|_| !self.evidence.suspects.is_empty()) {
            if let Some((suspect, traffic)) = self.evidence.suspects.get(&part).zip(self.traffic.get_mut(&part)) {
                self.is_stale = true;
                if !part.is_fabric() && tokens >= suspect.revealing_tokens {
                    traffic.sampled_at = traffic.sampled_at.max(at);
                    is_urgent |= suspect.timely_since == 0;
                }
            }
        }
        is_urgent
    }

    pub(super) fn update_traffic(&mut self, path: Path, update: impl Fn(&mut Traffic)) {
        if !self.traffic.is_empty() {
            path.parts().for_each(|part| self.traffic.get_mut(&part).into_iter().for_each(&update));
        }
    }

    /// Judges all parts now, or in the next upkeep if that would take a noticeable share of the router's time.
    pub(super) fn judge_soon(&mut self, now: Mono) {
        self.is_stale = true;
        if self.evidence.len() <= 8 + 2 * now.ms_since(self.judged_at) as usize {
            self.judge(now);
        }
    }

    pub(super) fn judge(&mut self, now: Mono) {
        self.evidence.update(now);
        (self.judged_at, self.is_stale) = (now, false);
        self.dropped += std::mem::take(&mut self.evidence.dropped);
        self.traffic.retain(|part, _| self.evidence.suspects.contains_key(part));
        for part in self.evidence.suspects.keys() {
            self.traffic.entry(*part).or_insert(Traffic { used_at: now, ..Traffic::default() }).tokens_in_flight = 0;
        }
        let newest = self.in_flight.values().rev().take(4 * MAX_BESIDE);
        for (path, tokens) in Vec::from_iter(newest.map(|it| (it.path, it.new_tokens))) {
            self.update_traffic(path, |traffic| traffic.tokens_in_flight += tokens);
        }
    }

    fn expire(&mut self, now: Mono) {
        let seconds = now.since(std::mem::replace(&mut self.refreshed_at, now)).as_secs_f64();
        self.gray_copy_debt = self.gray_copy_debt.saturating_sub(1);
        self.fade_pauses(seconds);
        self.exchange.taken.retain(|_, (_, at)| now.since(*at) < MEMORY);
        for (key, model) in &mut self.models {
            model.budget.repay(seconds);
            // A baseline that all paths contradict is itself wrong. The time to compute a prompt remains as a limit.
            let has_losses = || self.evidence.suspects.values().any(|it| it.example.is_lost());
            if model.late_in_a_row >= CONTRADICTIONS && !has_losses() && now.since(model.late_since) >= MEMORY {
                (model.samples, model.late_since) = (Samples::default(), now);
                self.records.values_mut().filter(|it| it.model == *key).for_each(|it| it.samples = Samples::default());
            }
        }
        // Requests avoid a costly pair, so nothing else may measure it again.
        for record in self.records.values_mut().filter(|it| it.extra_us > 0 && now.ms_since(it.used_at) >= RECENT_MS) {
            record.extra_us = 0;
        }
        self.has_distant_pairs = self.has_distant_pairs && self.records.values().any(|it| it.extra_us > 0);
    }
}

impl Fleet {
    /// The periodic upkeep.
    pub(crate) fn refresh_paths(&mut self) {
        self.read_link_faults();
        if self.paths.records.is_empty() {
            return;
        }
        let now = self.now;
        let overdue = self.paths.in_flight.values().filter(|it| it.late.is_some() || now >= it.due());
        Vec::from_iter(overdue.map(|it| it.owner)).into_iter().for_each(|owner| self.review_transfer(owner));
        self.drop_unpolled();
        self.paths.expire(now);
        if self.paths.is_stale || self.paths.evidence.len() > 0 && now.ms_since(self.paths.judged_at) >= 1_000 {
            // An engine with another model, other ranks or another rack has other parts.
            let exists = |end: End, model| {
                self.engines.by_id(end.engine).is_some_and(|it| {
                    let has_rank = usize::from(end.rank.unwrap_or(0)) < it.endpoints.len();
                    !it.is_up() || has_rank && it.end(end.rank) == end && model == it.model_key()
                })
            };
            self.paths.evidence.retain_paths(|path| {
                let of_sender = self.engines.by_id(path.from.engine).map_or(0, |it| it.model_key());
                exists(path.from, of_sender) && exists(path.to, path.model)
            });
            self.paths.judge(now);
        }
        self.excuse_waiting_legs();
        self.open_untested_parts();
        self.refresh_risks();
        for (key, model) in &self.paths.models {
            let mut engines = self.engines.iter().filter(|it| it.model_key() == *key);
            let can_test = !model.is_test_refused && engines.next().is_some_and(|it| self.may_test(it, 0));
            let (token_us, handshake_us) = (model.samples.token_us(), model.handshake_cost_us(now, can_test));
            for engine in self.engines.iter_mut().filter(|it| !it.status.aggregated_only && it.model_key() == *key) {
                let includes_prefill = engine.status.pairing.connector.protocol().prefill_awaits_transfer;
                engine.transfer_us = token_us.filter(|_| !includes_prefill).unwrap_or(0).min(1_000_000);
                engine.handshake_us = handshake_us;
            }
        }
    }
}
