//! Queueing formulas for the load that a role can take while strict requests meet their targets. Both assume that
//! requests arrive at random, and independently of each other.

use super::expected::StrictTraffic;
use crate::request::late_after_ms;

/// Beside less urgent work, a strict prompt meets a turn in progress. That takes this share of its target on average.
const TURN_SHARE: f64 = 0.1;
/// The room that a batch needs for bursts, in standard deviations of its size. One request in a hundred would need 2.3,
/// but requests differ in size, so their KV memory varies more than their number.
const BURST_DEVIATIONS: f64 = 3.0;

/// The time of a decode step, as a line through the batch size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct StepTime {
    pub(super) fixed_ms: f64,
    pub(super) per_response_ms: f64,
}

impl StepTime {
    /// Stands for an engine that reports no step times. Only its sessions and its memory then limit it.
    pub(super) const UNKNOWN: Self = Self { fixed_ms: 1.0, per_response_ms: 0.0 };

    pub(super) fn ms(self, batch: f64) -> f64 {
        self.fixed_ms + self.per_response_ms * batch
    }
}

/// The highest share of the endpoints' time that strict prompts can take, if at most `allowance` of them may be late.
pub(super) fn max_prefill_load(endpoints: f64, traffic: &StrictTraffic, allowance: f64) -> f64 {
    let mut loads = (1..100).rev().map(|percent| f64::from(percent) / 100.0);
    loads.find(|load| late_share(*load, endpoints, traffic) <= allowance).unwrap_or(0.0)
}

/// The share of prompts that wait for longer than they can spare. The chance of any wait is Sakasegawa's approximation
/// of Erlang's C formula, and waits have the exponential tail of a queue in heavy traffic.
fn late_share(load: f64, endpoints: f64, traffic: &StrictTraffic) -> f64 {
    let times = &traffic.first_tokens_us;
    let mean_in_progress_us = times.iter().map(|us| us * us).sum::<f64>() / times.iter().sum::<f64>();
    let free_share = if traffic.has_tolerant { 1.0 - TURN_SHARE } else { 1.0 };
    let waits = libm::pow(load, libm::sqrt(2.0 * (endpoints + 1.0)) - 1.0);
    let mut sum = 0.0;
    for own_us in times {
        let target_us = traffic.target_us.unwrap_or(1e3 * late_after_ms(own_us / 1e3));
        let spare_us = (free_share * target_us - own_us).max(0.0);
        let waits_too_long = waits * libm::exp(-2.0 * endpoints * (1.0 - load) * spare_us / mean_in_progress_us);
        // A late prompt yields, so it does not make others late too.
        sum += (1.0 - load) * waits_too_long / (1.0 - load * waits_too_long);
    }
    sum / times.len() as f64
}

/// The most tokens per millisecond that a decode endpoint can generate on average, if its batch should rarely exceed
/// `max_batch`, or the size at which a step takes `tpot_ms`.
pub(super) fn max_token_rate(step: StepTime, max_batch: f64, tpot_ms: Option<f64>) -> f64 {
    let limit = match tpot_ms {
        Some(tpot_ms) if tpot_ms <= step.fixed_ms => 0.0,
        Some(tpot_ms) => max_batch.min((tpot_ms - step.fixed_ms) / step.per_response_ms),
        None => max_batch,
    };
    // The mean of a Poisson count that stays this many standard deviations below the limit.
    let half = BURST_DEVIATIONS / 2.0;
    let root = libm::sqrt(half * half + limit) - half;
    let mean_batch = root * root;
    mean_batch / step.ms(mean_batch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn max_load(endpoints: f64, target_us: f64, allowance: f64) -> f64 {
        let first_tokens_us = vec![40e3, 60e3, 150e3];
        let traffic = StrictTraffic { has_tolerant: false, target_us: Some(target_us), first_tokens_us, tpot_ms: None };
        max_prefill_load(endpoints, &traffic, allowance)
    }

    #[test]
    fn more_endpoints_and_looser_targets_allow_a_higher_load() {
        let usual = max_load(2.0, 450e3, 0.01);
        assert!(max_load(1.0, 450e3, 0.01) < usual && usual < max_load(8.0, 450e3, 0.01));
        assert!(max_load(2.0, 200e3, 0.01) < usual && usual < max_load(2.0, 2e6, 0.01));
        assert!(max_load(2.0, 450e3, 0.001) < usual && usual < max_load(2.0, 450e3, 0.1));
    }

    #[test]
    fn a_decode_endpoint_leaves_room_for_bursts_and_has_none_if_every_step_is_too_slow() {
        let flat = StepTime { fixed_ms: 10.0, per_response_ms: 0.0 };
        assert_eq!(max_token_rate(flat, 130.0, Some(40.0)), 10.0);
        assert_eq!(max_token_rate(flat, 130.0, Some(8.0)), 0.0);
    }
}
