//! Corrects the cost function's estimates with measurements. The usage that engines report corrects two estimates: a
//! prompt's size in tokens, and how much of it is cached. Measured prefill times correct a third: each endpoint's
//! prefill speed.

use std::collections::BTreeMap;

use seam_types::core::Mono;

use super::endpoint::Endpoint;
use super::median::lower_median;
use super::registry::Engines;
use super::target::Target;
use crate::request::{RequestProfile, TOKEN_RATIOS};
use crate::response::Usage;

/// The shortest prompt that is used for calibration. In a shorter one, most tokens come from the chat template.
const MIN_SIZE_TOKENS: u64 = 256;
/// The weight of a new sample in the moving average.
const WEIGHT: f64 = 0.125;
/// The shortest prefix whose absence counts as a cache miss. The estimate of a shorter one is too rough.
const MIN_MISS_TOKENS: u64 = 512;

impl Engines {
    /// Corrects a text prompt's token estimate by the ratio measured for its model. Calling it again has no effect.
    pub(crate) fn calibrate(&self, demand: &mut RequestProfile) {
        if demand.is_text
            && let Some(ratio) = self.token_ratios.get(demand.model.as_deref().unwrap_or(""))
        {
            demand.tokens = (demand.block_tokens as f64 * ratio).ceil() as u64;
        }
    }

    /// Drops the token ratios of models that no engine has any more.
    pub(super) fn expire_token_ratios(&mut self) {
        let mut ratios = std::mem::take(&mut self.token_ratios);
        ratios.retain(|model, _| model.is_empty() || self.has_model(model));
        self.token_ratios = ratios;
    }

    /// Gives each endpoint two medians over the endpoints of its model: the time per prompt token, and the queueing
    /// delay.
    pub(super) fn refresh_paces(&mut self, now: Mono) {
        let mut by_model: BTreeMap<&str, [Vec<f64>; 4]> = BTreeMap::new();
        for (engine, model) in self.iter().filter_map(|engine| Some((engine, engine.base_model()?))) {
            let [means, current, quartiles, delays] = by_model.entry(model).or_default();
            means.extend(engine.endpoints.iter().filter_map(|rank| rank.pace.mean_us()));
            current.extend(engine.endpoints.iter().filter_map(|rank| rank.pace.current_us(now)));
            quartiles.extend(engine.endpoints.iter().filter_map(|rank| rank.pace.quartile_us()));
            delays.extend(engine.endpoints.iter().map(|rank| rank.queue.own_delay_us as f64).filter(|us| *us > 0.0));
        }
        let medians =
            BTreeMap::from_iter(by_model.into_iter().map(|(model, values)| (model, values.map(lower_median))));
        let medians: Vec<_> = self.iter().map(|engine| medians.get(engine.base_model()?).copied()).collect();
        for (engine, medians) in self.all.iter_mut().zip(medians) {
            let [usual, current, quartile, delay] = medians.unwrap_or_default();
            for Endpoint { pace, prompts, queue, shared_step, .. } in &mut engine.endpoints {
                // Do not compare a rank with the median if it runs in lockstep, because its siblings then determine
                // most of its timing.
                pace.refresh(now, usual, if shared_step.is_some() { None } else { current }, quartile);
                prompts.expire(now, pace.own_us);
                queue.usual_delay_us = delay.map(|us| us as u64);
            }
        }
    }

    /// Corrects the estimates of prompt size and cache contents with the usage that an engine has reported.
    /// `computed_on` is the endpoint that reported it, or `None` if that endpoint fetched the KV cache from another
    /// instead of computing the prompt.
    pub fn record_usage(&mut self, demand: &RequestProfile, usage: Usage, computed_on: Option<&Target>) {
        let sample = usage.prompt_tokens as f64 / demand.block_tokens.max(1) as f64;
        if demand.is_text && demand.block_tokens >= MIN_SIZE_TOKENS && TOKEN_RATIOS.contains(&sample) {
            let model = demand.model.as_deref().unwrap_or("");
            match self.token_ratios.get_mut(model) {
                Some(ratio) => *ratio += WEIGHT * (sample - *ratio),
                None => _ = self.token_ratios.insert(model.to_owned(), sample),
            }
        }
        let Some((target, cached)) = computed_on.zip(usage.cached_tokens) else { return };
        // Convert the expected number of cached tokens from the gateway's estimate to the engine's token count, so that
        // an error in the estimate of the prompt's size does not look like a cache miss.
        let expected =
            demand.tokens.saturating_sub(target.uncached_tokens) * usage.prompt_tokens / demand.tokens.max(1);
        let Some(endpoint) = self.endpoint_mut(target.endpoint) else { return };
        // Round the expected hit down to whole blocks, because only whole blocks can be cache hits. Subtract one more
        // block, because speculative decoding recomputes the last cached block.
        let block = endpoint.hit_alignment.or_else(|| target.engine.pairing.block_tokens()).unwrap_or(1).max(1);
        let certain = (expected / block).saturating_sub(1) * block;
        if certain >= MIN_MISS_TOKENS
            && let Some(last_use) = target.prefix_use
        {
            endpoint.record_expected_hit(last_use, cached >= certain / 2);
        }
        if cached >= expected + MIN_MISS_TOKENS.max(usage.prompt_tokens / 4) {
            endpoint.record_unexpected_hit();
        }
    }
}
