//! A timer of KV transfers, kept for API compatibility. It is for programs that report [`Handover`]s to an agent
//! themselves.
//!
//! An engine knows how long its transfers take, but not their source. The gateway knows both engines, but only the time
//! until the response began. Combining the two measurements separates the time on the network from the engine's
//! queueing and decoding.

use std::collections::{BTreeMap, VecDeque};

use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::cores::health::Handover;
use crate::engines::Load;

/// How long a finished transfer takes to appear in the decode engine's status, in milliseconds.
const POLLED_AFTER_MS: u64 = 1_000;
/// If the decode engine has no status this many milliseconds after a transfer has finished, the transfer's sample is
/// dropped.
const POLLED_WITHIN_MS: u64 = 5_000;
/// The maximum number of unreported transfers per pair. It equals the number of samples that determine a path's state.
const MAX_UNREPORTED: usize = crate::cores::health::live::BULK_SAMPLES;
/// A transfer's time is the elapsed time minus an estimate of the decode time, and this is the factor by which that
/// estimate may be too high or too low. The estimate is uncertain because the engine's time per token is only a mean,
/// and is read a second after the transfer.
const TOKEN_TIME_UNCERTAINTY: f64 = 2.0;

/// A KV transfer from one engine to another.
#[derive(Clone, Debug)]
pub struct Transfer {
    /// The name of the sending engine.
    pub prefill: NodeName,
    /// The name of the receiving engine.
    pub decode: NodeName,
    /// See [`Handover::bytes`].
    pub bytes: u64,
    /// See [`Handover::new_bytes`].
    pub new_bytes: u64,
}

/// A transfer that has begun. Pass it to [`TransferTimer::end`].
#[derive(Debug)]
pub struct PendingTransfer {
    transfer: Transfer,
    since: Mono,
    beside_bytes: u64,
}

#[derive(Debug)]
struct Finished {
    pending: PendingTransfer,
    at: Mono,
    tokens: u64,
}

/// The transfers of one gateway that are in flight, or not yet reported.
#[derive(Debug, Default)]
pub struct TransferTimer {
    /// The bytes in flight from or to each engine.
    bytes: BTreeMap<NodeName, u64>,
    unreported: BTreeMap<(NodeName, NodeName), VecDeque<Finished>>,
}

impl TransferTimer {
    /// Starts timing a transfer when its decode leg is sent.
    pub fn begin(&mut self, now: Mono, transfer: Transfer) -> PendingTransfer {
        let beside_bytes = self.beside(&transfer);
        for host in [&transfer.prefill, &transfer.decode] {
            let bytes = self.bytes.entry(host.clone()).or_default();
            *bytes = bytes.saturating_add(transfer.bytes);
        }
        PendingTransfer { transfer, since: now, beside_bytes }
    }

    /// Stops timing when the response begins. `tokens` is the number of output tokens so far, or `None` if the leg
    /// failed or the number is unknown.
    pub fn end(&mut self, now: Mono, mut pending: PendingTransfer, tokens: Option<u64>) {
        let transfer = &pending.transfer;
        for host in [&transfer.prefill, &transfer.decode] {
            match self.bytes.get_mut(host) {
                Some(bytes) if *bytes > transfer.bytes => *bytes -= transfer.bytes,
                _ => _ = self.bytes.remove(host),
            }
        }
        let Some(tokens) = tokens else { return };
        pending.beside_bytes = pending.beside_bytes.max(self.beside(transfer));
        let unreported = self.unreported.entry((transfer.prefill.clone(), transfer.decode.clone())).or_default();
        // Skip a transfer that overlaps the last recorded one. One stall of an engine delays all transfers in flight,
        // and must be counted only once.
        if unreported.len() < MAX_UNREPORTED && unreported.back().is_none_or(|last| last.at <= pending.since) {
            unreported.push_back(Finished { pending, at: now, tokens });
        }
    }

    /// Removes the samples that are ready, and returns them grouped by prefill engine. `load` returns the status of a
    /// decode engine.
    pub fn due<'a>(
        &mut self,
        now: Mono,
        load: impl Fn(&NodeName) -> Option<&'a Load>,
    ) -> BTreeMap<NodeName, Vec<(NodeName, Handover)>> {
        let mut due = BTreeMap::<_, Vec<_>>::new();
        self.unreported.retain(|(prefill, decode), unreported| {
            let load = load(decode);
            let wait_ms = if load.is_some() { POLLED_AFTER_MS } else { POLLED_WITHIN_MS };
            let read = unreported.partition_point(|Finished { at, .. }| now.ms_since(*at) >= wait_ms);
            for handover in unreported.drain(..read).filter_map(|finished| finished.network_time(load?)) {
                due.entry(prefill.clone()).or_default().push((decode.clone(), handover));
            }
            !unreported.is_empty()
        });
        due
    }

    fn beside(&self, transfer: &Transfer) -> u64 {
        self.bytes.get(&transfer.prefill).max(self.bytes.get(&transfer.decode)).copied().unwrap_or(0)
    }
}

impl Finished {
    /// Estimates the time on the network: the elapsed time minus the engine's decode time, clamped to the range of
    /// transfer times that the engine reported.
    fn network_time(&self, load: &Load) -> Option<Handover> {
        let PendingTransfer { transfer: Transfer { bytes, new_bytes, .. }, since, beside_bytes } = self.pending;
        let (shortest_ms, longest_ms) = load.fetch_ms?;
        let elapsed_ms = self.at.ms_since(since) as f64;
        let without = |step_ms: f64| {
            // The engine's reported transfer time also includes the decode step in which it notices the KV cache's
            // arrival, so subtract one more step.
            let fetch_ms = (elapsed_ms - step_ms * self.tokens as f64).max(shortest_ms).min(longest_ms).min(elapsed_ms);
            (fetch_ms - step_ms).max(0.0)
        };
        let step_ms = load.token_time_ms.unwrap_or(0.0);
        let least_ms = without(step_ms * TOKEN_TIME_UNCERTAINTY);
        let most_ms = without(step_ms / TOKEN_TIME_UNCERTAINTY);
        Some(Handover { least_ms, most_ms, bytes, new_bytes, beside_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Mono = Mono(1_000_000_000);

    fn transfer(prefill: &str, decode: &str) -> Transfer {
        Transfer { prefill: prefill.parse().unwrap(), decode: decode.parse().unwrap(), bytes: 100, new_bytes: 100 }
    }

    fn reported(handovers: &mut TransferTimer, now: Mono, fetch_ms: Option<(f64, f64)>) -> Vec<Handover> {
        let load = Load { token_time_ms: Some(10.0), fetch_ms, ..Load::default() };
        handovers.due(now, |_| Some(&load)).into_values().flatten().map(|(_, handover)| handover).collect()
    }

    #[test]
    fn a_path_is_charged_with_neither_decoding_nor_queueing() {
        for (tokens, fetch_ms, expected, why) in [
            (1, Some((0.0, 5_000.0)), Some((960.0, 990.0)), "a stream"),
            (1, Some((0.0, 25.0)), Some((5.0, 20.0)), "it waited in the engine"),
            (49, Some((0.0, 5_000.0)), Some((0.0, 750.0)), "a non-streamed response hides its transfer time"),
            (49, Some((300.0, 500.0)), Some((280.0, 495.0)), "unless all transfers to that engine are slow"),
            (1, None, None, "nothing was fetched"),
        ] {
            let mut handovers = TransferTimer::default();
            let pending = handovers.begin(NOW, transfer("p0", "d0"));
            handovers.end(NOW.plus_ms(1_000), pending, Some(tokens));
            assert_eq!(
                reported(&mut handovers, NOW.plus_ms(1_999), fetch_ms),
                [],
                "the engine has not been polled yet"
            );
            let found = reported(&mut handovers, NOW.plus_ms(2_000), fetch_ms).pop();
            assert_eq!(found.map(|found| (found.least_ms, found.most_ms)), expected, "{why}");
        }
    }

    #[test]
    fn overlapping_transfers_count_as_load_and_are_reported_once() {
        let mut handovers = TransferTimer::default();
        let apart = handovers.begin(NOW, transfer("p1", "d1"));
        let burst: Vec<_> = (0..7).map(|_| handovers.begin(NOW, transfer("p0", "d0"))).collect();
        burst.into_iter().for_each(|pending| handovers.end(NOW.plus_ms(1), pending, Some(1)));
        handovers.end(NOW, apart, None);
        let found = reported(&mut handovers, NOW.plus_ms(1_001), Some((0.0, 1.0)));
        assert_eq!(found.iter().map(|found| found.beside_bytes).collect::<Vec<_>>(), [600]);
        assert!(handovers.bytes.is_empty() && handovers.unreported.is_empty());
    }
}
