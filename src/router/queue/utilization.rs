//! How busy each role of a model is, and how much more strict traffic it could take. The figures come from the samples
//! of the autoscaling gauge (`scaling.rs`), and none of them affects routing.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::demand_meter::DemandMeter;
use super::expected::{ExpectedTraffic, StrictTraffic};
use super::growth::{self, StepTime};
use super::shares::COMMON_SHARE;
use crate::engines::{ByStrictness, Endpoint, EngineRole, Engines};

/// The time constant of the moving averages, in milliseconds.
const SMOOTHING_MS: f64 = 20_000.0;
/// When clients return after this many milliseconds without requests, the averages forget the pause. They would
/// otherwise overstate the spare capacity for a minute.
const PAUSE_MS: u64 = 30_000;
/// The averages then begin with this time constant, so that a single prompt does not look like a full load.
const FIRST_SMOOTHING_MS: f64 = 2_000.0;
/// A model that is less busy than this in every role counts as idle.
const IDLE: f64 = 0.005;
/// The step time's slope is fitted only if the variance of the batch size is at least this.
const MIN_VARIANCE: f64 = 0.25;

/// How one role of a model is used.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RoleUse {
    pub role: EngineRole,
    /// The share of the role's capacity that is in use.
    pub busy: f64,
    /// The part of `busy` that strict classes use.
    pub strict: f64,
    /// The estimated factor by which strict traffic could grow, and still meet its targets in this role. It is `None`
    /// with too few strict requests, and for prompts that do not take turns.
    pub growth: Option<f64>,
}

/// How the engines of one base model are used.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelUse {
    pub model: String,
    pub roles: Vec<RoleUse>,
}

/// The load of one role, summed over its ranks.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct RoleLoad {
    ranks: f64,
    /// The ranks that compute prompts.
    computing: f64,
    /// The shares of sessions or KV memory that are in use.
    filled: f64,
    responses: f64,
    /// This gateway's prompts and responses. Their strict shares stand for those of all gateways.
    own_prompts_us: ByStrictness,
    own_responses: ByStrictness,
    steps: StepSums,
    /// The first and the last sample with requests of this gateway, since the last pause.
    in_use: Option<(Mono, Mono)>,
}

/// The sums for a straight line through the ranks' batch sizes and step times.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct StepSums {
    count: f64,
    size: f64,
    ms: f64,
    size_squared: f64,
    product: f64,
}

impl StepSums {
    fn add(&mut self, size: f64, ms: f64) {
        self.count += 1.0;
        self.size += size;
        self.ms += ms;
        self.size_squared += size * size;
        self.product += size * ms;
    }

    fn fit(&self) -> Option<StepTime> {
        if self.count <= 0.0 {
            return None;
        }
        let size = self.size / self.count;
        let ms = self.ms / self.count;
        let variance = self.size_squared / self.count - size * size;
        let slope = if variance < MIN_VARIANCE { 0.0 } else { (self.product / self.count - size * ms) / variance };
        let per_response_ms = slope.min(ms / size).max(0.0);
        Some(StepTime { fixed_ms: ms - per_response_ms * size, per_response_ms })
    }
}

impl RoleLoad {
    pub(super) fn add(&mut self, rank: &Endpoint, prefill_use: f64, decode_use: f64) {
        self.ranks += 1.0;
        self.computing += prefill_use.min(1.0);
        self.own_prompts_us.strict += rank.turns.unsampled.strict;
        self.own_prompts_us.all += rank.turns.unsampled.all;
        if decode_use == 0.0 {
            return;
        }
        self.filled += decode_use.min(1.0);
        self.responses += f64::from(rank.batch_size());
        let own = rank.preemption.responses();
        self.own_responses.strict += own.strict;
        self.own_responses.all += own.all;
        if let Some(ms) = rank.load.token_time_ms {
            self.steps.add(f64::from(rank.load.running.max(1)), ms);
        }
    }

    /// The time constant for this sample. While it grows with the time in use, the averages are plain means.
    fn advance_smoothing_ms(&mut self, now: Mono, sample: &Self) -> f64 {
        if sample.own_prompts_us.all > 0.0 || sample.own_responses.all > 0.0 {
            let unbroken = self.in_use.filter(|(_, last)| now.ms_since(*last) < PAUSE_MS);
            self.in_use = Some((unbroken.map_or(now, |(first, _)| first), now));
        }
        match self.in_use {
            Some((first, _)) => SMOOTHING_MS.min(FIRST_SMOOTHING_MS + now.ms_since(first) as f64),
            None => SMOOTHING_MS,
        }
    }

    fn move_toward(&mut self, sample: &Self, weight: f64) {
        self.ranks = sample.ranks;
        for (average, value) in [
            (&mut self.computing, sample.computing),
            (&mut self.filled, sample.filled),
            (&mut self.responses, sample.responses),
            (&mut self.own_prompts_us.strict, sample.own_prompts_us.strict),
            (&mut self.own_prompts_us.all, sample.own_prompts_us.all),
            (&mut self.own_responses.strict, sample.own_responses.strict),
            (&mut self.own_responses.all, sample.own_responses.all),
            (&mut self.steps.count, sample.steps.count),
            (&mut self.steps.size, sample.steps.size),
            (&mut self.steps.ms, sample.steps.ms),
            (&mut self.steps.size_squared, sample.steps.size_squared),
            (&mut self.steps.product, sample.steps.product),
        ] {
            *average += weight * (value - *average);
        }
    }

    /// The share of the role's time that strict prompts take.
    fn strict_prompts(&self) -> f64 {
        self.own_prompts_us.strict_share() * self.computing / self.ranks
    }

    /// `allowance` is the share of strict requests that may miss their targets.
    fn role_use(&self, role: EngineRole, traffic: Option<&StrictTraffic>, allowance: f64) -> RoleUse {
        let busy = self.computing.max(self.filled) / self.ranks;
        let strict = self.strict_prompts().max(self.own_responses.strict_share() * self.filled / self.ranks);
        let growth = traffic.and_then(|traffic| {
            let available = if traffic.has_tolerant { 1.0 - COMMON_SHARE } else { 1.0 };
            let factors = [self.growth_of_prompts(traffic, allowance), self.growth_of_responses(traffic)];
            // A factor is not finite if the role has no strict work of its kind.
            factors.into_iter().filter(|it| it.is_finite()).reduce(f64::min).map(|factor| available * factor)
        });
        RoleUse { role, busy: busy.min(1.0), strict: strict.min(1.0), growth }
    }

    fn growth_of_prompts(&self, traffic: &StrictTraffic, allowance: f64) -> f64 {
        let mut max_load = growth::max_prefill_load(self.ranks, traffic, allowance);
        // On an aggregated engine, prompts get only the time that the streams can spare.
        if let Some((step, tpot_ms)) = self.steps.fit().zip(traffic.tpot_ms) {
            max_load = max_load.min(1.0 - step.ms(self.responses / self.ranks) / tpot_ms).max(0.0);
        }
        max_load / self.strict_prompts()
    }

    fn growth_of_responses(&self, traffic: &StrictTraffic) -> f64 {
        let step = self.steps.fit().unwrap_or(StepTime::UNKNOWN);
        let batch = self.responses / self.ranks;
        let full_batch = self.responses / self.filled;
        let strict_rate = self.own_responses.strict_share() * batch / step.ms(batch);
        growth::max_token_rate(step, full_batch, traffic.tpot_ms) / strict_rate
    }
}

impl DemandMeter {
    /// Adds a sample to the moving averages.
    pub(super) fn smooth_loads(&mut self, now: Mono, samples: BTreeMap<(String, EngineRole), RoleLoad>) {
        let elapsed_ms = self.sampled_at.map_or(0, |at| now.ms_since(at)) as f64;
        self.loads.retain(|key, _| samples.contains_key(key));
        for (key, sample) in samples {
            let load = self.loads.entry(key).or_default();
            let smoothing_ms = load.advance_smoothing_ms(now, &sample);
            load.move_toward(&sample, elapsed_ms / (elapsed_ms + smoothing_ms));
        }
    }

    /// See [`Fleet::model_uses`](crate::Fleet::model_uses).
    pub(crate) fn model_uses(&self, engines: &Engines, expected: &ExpectedTraffic, allowance: f64) -> Vec<ModelUse> {
        let pools = BTreeMap::from_iter(engines.iter().filter_map(|it| Some((it.base_model()?, it.model_key()))));
        let mut uses = Vec::<ModelUse>::new();
        for ((model, role), load) in self.loads.iter().filter(|(_, load)| load.ranks > 0.0) {
            let traffic = pools.get(model.as_str()).and_then(|pool| expected.strict_traffic(*pool));
            let role_use = load.role_use(*role, traffic.as_ref(), allowance);
            match uses.last_mut() {
                Some(last) if last.model == *model => last.roles.push(role_use),
                _ => uses.push(ModelUse { model: model.clone(), roles: vec![role_use] }),
            }
        }
        uses.retain(|it| it.roles.iter().any(|role| role.busy >= IDLE) && !has_lost_a_role(engines, &it.model));
        uses
    }
}

/// Whether none of the model's prefill engines is serving, or none of its decode engines. The other role then does
/// all the work, and its figures would advise adding the wrong engines.
fn has_lost_a_role(engines: &Engines, model: &str) -> bool {
    [EngineRole::Prefill, EngineRole::Decode].into_iter().any(|role| {
        let mut all = engines
            .iter()
            .filter(|it| it.is_listed() && it.role() == role && it.base_model() == Some(model))
            .peekable();
        all.peek().is_some() && !all.any(|engine| engine.is_serving())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chats(has_tolerant: bool) -> StrictTraffic {
        StrictTraffic {
            has_tolerant,
            target_us: Some(450e3),
            first_tokens_us: vec![40e3, 60e3, 150e3],
            tpot_ms: Some(40.0),
        }
    }

    #[test]
    fn tolerant_work_makes_a_role_busy_but_takes_only_its_minimum_share_from_the_strict() {
        let own_prompts_us = ByStrictness { strict: 1.0, all: 4.0 };
        let load = RoleLoad { ranks: 2.0, computing: 2.0, own_prompts_us, ..RoleLoad::default() };
        let alone = load.role_use(EngineRole::Prefill, Some(&chats(false)), 0.01);
        let beside = load.role_use(EngineRole::Prefill, Some(&chats(true)), 0.01);
        assert_eq!((beside.busy, beside.strict), (1.0, 0.25));
        assert!((2.0..alone.growth.unwrap()).contains(&beside.growth.unwrap()), "{alone:?} {beside:?}");
        assert_eq!(load.role_use(EngineRole::Prefill, None, 0.01), RoleUse { growth: None, ..beside });
    }

    #[test]
    fn a_load_that_begins_after_a_pause_is_known_within_ten_seconds() {
        let key = ("m".to_owned(), EngineRole::Prefill);
        let idle = RoleLoad { ranks: 2.0, ..RoleLoad::default() };
        let half = RoleLoad { computing: 1.0, own_prompts_us: ByStrictness { strict: 1.0, all: 1.0 }, ..idle };
        let mut meter = DemandMeter::default();
        let mut ms = 0;
        for _ in 0..2 {
            for (sample, samples) in [(idle, 400), (half, 40)] {
                for _ in 0..samples {
                    ms += 250;
                    meter.smooth_loads(Mono(0).plus_ms(ms), [(key.clone(), sample)].into());
                    meter.sampled_at = Some(Mono(0).plus_ms(ms));
                }
            }
            let busy = meter.loads[&key].role_use(EngineRole::Prefill, None, 0.01).busy;
            assert!((0.4..=0.5).contains(&busy), "{busy}");
        }
    }

    #[test]
    fn a_decode_role_is_limited_by_the_slope_of_its_step_time() {
        let own_responses = ByStrictness { strict: 16.0, all: 16.0 };
        let mut load = RoleLoad { ranks: 2.0, filled: 0.016, responses: 16.0, own_responses, ..RoleLoad::default() };
        // A batch of 30 would take the target of 40 ms.
        load.steps.add(4.0, 14.0);
        load.steps.add(12.0, 22.0);
        assert_eq!(load.steps.fit(), Some(StepTime { fixed_ms: 10.0, per_response_ms: 1.0 }));
        let growth = load.role_use(EngineRole::Decode, Some(&chats(false)), 0.01).growth.unwrap();
        assert!((1.4..1.6).contains(&growth), "{growth}");
    }
}
