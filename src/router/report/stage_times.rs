//! Divides the time to a request's first byte among its stages, so that no time is missing or counted twice.

use serde::{Deserialize, Serialize};

/// The milliseconds that a request spent in each stage before its first byte. A stage that it did not have is `None`.
/// Later versions may add stages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StageTimes {
    /// The gateway read and parsed the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<f64>,
    /// The request waited in the gateway for capacity, or for an agent's choice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<f64>,
    /// The time spent on legs that failed, or before the start of a copy that responded first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<f64>,
    /// An engine computed the start of a long prompt in slices, and more urgent prompts between them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slices: Option<f64>,
    /// An engine queued and computed the prompt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefill: Option<f64>,
    /// The KV transfer. If no engine reported its duration, this stage lasts until the first token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer: Option<f64>,
    /// The decode engine's wait and first step, if an engine has timed the transfer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_step: Option<f64>,
    /// The generation of a response that is not streamed, if an engine has timed the transfer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decode: Option<f64>,
    /// The transfer and the generation of a response that is not streamed, if no engine has timed the transfer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer_and_decode: Option<f64>,
    /// The prefill and the generation of a response that is not streamed, on an aggregated engine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefill_and_decode: Option<f64>,
}

impl StageTimes {
    /// The number of different stages.
    pub const COUNT: usize = 10;

    /// All stages with their names, in the order in which a request passes them.
    pub fn all(&self) -> [(&'static str, Option<f64>); Self::COUNT] {
        let mut copy = *self;
        copy.all_mut().map(|(name, ms)| (name, *ms))
    }

    /// The stages that the request had.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, f64)> + use<> {
        self.all().into_iter().filter_map(|(name, ms)| Some((name, ms?)))
    }

    fn all_mut(&mut self) -> [(&'static str, &mut Option<f64>); Self::COUNT] {
        [
            ("receive", &mut self.receive),
            ("queue", &mut self.queue),
            ("retry", &mut self.retry),
            ("slices", &mut self.slices),
            ("prefill", &mut self.prefill),
            ("transfer", &mut self.transfer),
            ("first_step", &mut self.first_step),
            ("decode", &mut self.decode),
            ("transfer_and_decode", &mut self.transfer_and_decode),
            ("prefill_and_decode", &mut self.prefill_and_decode),
        ]
    }

    pub fn total_ms(&self) -> f64 {
        self.iter().map(|(_, ms)| ms).sum()
    }

    /// Counts the decode leg so far as a failed attempt, because another one replaces it.
    pub fn discard_decode_leg(&mut self) {
        for ms in [self.transfer.take(), self.transfer_and_decode.take()].into_iter().flatten() {
            *self.retry.get_or_insert(0.0) += ms;
        }
    }

    /// Counts all legs so far as failed attempts, because the prompt is computed again.
    pub fn discard_legs(&mut self) {
        self.discard_decode_leg();
        for ms in [self.prefill.take(), self.prefill_and_decode.take()].into_iter().flatten() {
            *self.retry.get_or_insert(0.0) += ms;
        }
    }

    /// For a copy, moves the time that its original spent in the queue from `retry` to `queue`.
    pub fn inherit_queue(&mut self, original: &Self) {
        if let (Some(retry), Some(queued)) = (&mut self.retry, original.queue) {
            let queued = queued.min(*retry);
            *retry -= queued;
            *self.queue.get_or_insert(0.0) += queued;
        }
    }

    /// Divides the decode leg into the transfer time that the decode engine reported, and the engine's own work.
    pub fn split_decode_leg(&mut self, transfer_ms: f64) {
        let (leg_ms, rest) = match (self.transfer_and_decode.take(), self.transfer) {
            (Some(leg_ms), _) => (leg_ms, &mut self.decode),
            (None, Some(leg_ms)) => (leg_ms, &mut self.first_step),
            (None, None) => return,
        };
        let transfer_ms = transfer_ms.min(leg_ms);
        *rest = Some(rounded(leg_ms - transfer_ms));
        self.transfer = Some(transfer_ms);
    }

    /// Divides the prefill leg's time into computing the prompt and the transfer, for connectors whose prefill leg
    /// includes the transfer. `transfer_ms` is the time that the prefill engine reported. Everything after that leg
    /// then counts as the decode engine's work.
    pub fn split_prefill_leg(&mut self, transfer_ms: f64) {
        let Some(leg_ms) = self.prefill else { return };
        let transfer_ms = transfer_ms.min(leg_ms);
        self.prefill = Some(leg_ms - transfer_ms);
        self.first_step = self.transfer.replace(transfer_ms);
        self.decode = self.transfer_and_decode.take();
    }

    /// Makes the stages add up to `total_ms`. The remainder is added to the last stage. It is large only if the gateway
    /// has waited for the other choices of a response.
    pub fn extend_to(&mut self, total_ms: f64) {
        let mut rest_ms = (total_ms - self.total_ms()).max(0.0);
        for ms in self.all_mut().into_iter().rev().filter_map(|(_, ms)| ms.as_mut()) {
            *ms = rounded(*ms + std::mem::take(&mut rest_ms));
        }
    }
}

fn rounded(ms: f64) -> f64 {
    (ms * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split() -> StageTimes {
        StageTimes { queue: Some(5.0), prefill: Some(100.0), transfer: Some(40.0), ..StageTimes::default() }
    }

    fn stages(times: StageTimes) -> Vec<(&'static str, f64)> {
        times.iter().collect()
    }

    #[test]
    fn an_engines_own_time_divides_a_leg_and_never_changes_the_sum() {
        let mut pulled = split();
        pulled.split_decode_leg(30.0);
        assert_eq!(stages(pulled), [("queue", 5.0), ("prefill", 100.0), ("transfer", 30.0), ("first_step", 10.0)]);
        let mut pushed = split();
        pushed.split_prefill_leg(30.0);
        assert_eq!(stages(pushed), [("queue", 5.0), ("prefill", 70.0), ("transfer", 30.0), ("first_step", 40.0)]);
        let mut whole = StageTimes { transfer: None, transfer_and_decode: Some(40.0), ..split() };
        whole.split_decode_leg(9_000.0);
        assert_eq!(stages(whole), [("queue", 5.0), ("prefill", 100.0), ("transfer", 40.0), ("decode", 0.0)]);
    }

    #[test]
    fn legs_that_are_replaced_count_as_retries() {
        let mut times = split();
        times.discard_decode_leg();
        assert_eq!(stages(times), [("queue", 5.0), ("retry", 40.0), ("prefill", 100.0)]);
        times.discard_legs();
        assert_eq!(stages(times), [("queue", 5.0), ("retry", 140.0)]);
    }

    #[test]
    fn a_copy_keeps_the_wait_of_its_original_apart() {
        let mut copy = StageTimes { retry: Some(500.0), ..split() };
        copy.inherit_queue(&StageTimes { queue: Some(200.0), ..split() });
        copy.extend_to(650.0);
        assert_eq!(stages(copy), [("queue", 205.0), ("retry", 300.0), ("prefill", 100.0), ("transfer", 45.0)]);
    }
}
