//! What each pair of hosts took to hand KV over, for the prefill host's agent, whose path that is.
//!
//! An engine knows how long its fetches take, and not from whom; the gateway knows both hosts, and only how long it
//! took until an answer began. Together they say what the path took, and what was the engine's own queue and pace.

use std::collections::{BTreeMap, VecDeque};

use crate::core::Mono;
use crate::engine::Load;
use crate::health::Handover;
use crate::model::NodeName;

/// By then the decode host has told of a reading of its engine that contains a fetch, in milliseconds.
const READ_AFTER_MS: u64 = 1_000;
/// Handovers of one pair that wait to be told: as many as a path's state rests on. More say nothing new.
const UNTOLD: usize = crate::health::live::BULK_SAMPLES;
/// An engine's own part is known to within this factor: its pace is a mean, and of a second later.
const PACE_DOUBT: f64 = 2.0;

/// KV that is on its way from one engine to another.
#[derive(Clone, Debug)]
pub struct Moving {
    /// Where it is.
    pub prefill: NodeName,
    /// Who fetches it.
    pub decode: NodeName,
    /// See [`Handover::bytes`].
    pub bytes: u64,
    /// See [`Handover::new_bytes`].
    pub new_bytes: u64,
}

/// A handover that has begun, until [`Handovers::end`] takes it back.
#[derive(Debug)]
pub struct UnderWay {
    moving: Moving,
    since: Mono,
    beside_bytes: u64,
}

#[derive(Debug)]
struct Answered {
    under_way: UnderWay,
    at: Mono,
    tokens: u64,
}

/// All handovers of one gateway that are under way, or have just ended.
#[derive(Debug, Default)]
pub struct Handovers {
    /// Bytes under way from or to each host.
    bytes: BTreeMap<NodeName, u64>,
    untold: BTreeMap<(NodeName, NodeName), VecDeque<Answered>>,
}

impl Handovers {
    /// A decode engine is asked to fetch KV.
    pub fn begin(&mut self, now: Mono, moving: Moving) -> UnderWay {
        let beside_bytes = self.beside(&moving);
        for host in [&moving.prefill, &moving.decode] {
            let bytes = self.bytes.entry(host.clone()).or_default();
            *bytes = bytes.saturating_add(moving.bytes);
        }
        UnderWay { moving, since: now, beside_bytes }
    }

    /// Its answer has begun with so many tokens; none where it came to nothing, or does not say.
    pub fn end(&mut self, now: Mono, mut under_way: UnderWay, tokens: Option<u64>) {
        let moving = &under_way.moving;
        for host in [&moving.prefill, &moving.decode] {
            match self.bytes.get_mut(host) {
                Some(bytes) if *bytes > moving.bytes => *bytes -= moving.bytes,
                _ => _ = self.bytes.remove(host),
            }
        }
        let Some(tokens) = tokens else { return };
        under_way.beside_bytes = under_way.beside_bytes.max(self.beside(moving));
        let untold = self.untold.entry((moving.prefill.clone(), moving.decode.clone())).or_default();
        // One moment in which an engine stands still holds up all that are under way: they say it once.
        if untold.len() < UNTOLD && untold.back().is_none_or(|last| last.at <= under_way.since) {
            untold.push_back(Answered { under_way, at: now, tokens });
        }
    }

    /// What each prefill host is to hear now of its paths to decode hosts, whose engines are as `load` says.
    pub fn due<'a>(
        &mut self,
        now: Mono,
        load: impl Fn(&NodeName) -> Option<&'a Load>,
    ) -> BTreeMap<NodeName, Vec<(NodeName, Handover)>> {
        let mut due = BTreeMap::<_, Vec<_>>::new();
        self.untold.retain(|(prefill, decode), untold| {
            let read = untold.partition_point(|answered| now.ms_since(answered.at) >= READ_AFTER_MS);
            for handover in untold.drain(..read).filter_map(|answered| answered.on_its_path(load(decode)?)) {
                due.entry(prefill.clone()).or_default().push((decode.clone(), handover));
            }
            !untold.is_empty()
        });
        due
    }

    fn beside(&self, moving: &Moving) -> u64 {
        self.bytes.get(&moving.prefill).max(self.bytes.get(&moving.decode)).copied().unwrap_or(0)
    }
}

impl Answered {
    /// Its time without the engine's own, within what that engine's fetches took.
    fn on_its_path(&self, load: &Load) -> Option<Handover> {
        let UnderWay { moving: Moving { bytes, new_bytes, .. }, since, beside_bytes } = self.under_way;
        let (shortest_ms, longest_ms) = load.fetch_ms?;
        let elapsed_ms = self.at.ms_since(since) as f64;
        let without = |step_ms: f64| {
            // The step in which the engine finds the KV arrived is part of its own figure too.
            let fetch_ms = (elapsed_ms - step_ms * self.tokens as f64).max(shortest_ms).min(longest_ms).min(elapsed_ms);
            (fetch_ms - step_ms).max(0.0)
        };
        let step_ms = load.token_time_ms.unwrap_or(0.0);
        let (least_ms, most_ms) = (without(step_ms * PACE_DOUBT), without(step_ms / PACE_DOUBT));
        Some(Handover { least_ms, most_ms, bytes, new_bytes, beside_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::super::fleet::tests::{NOW, node};
    use super::*;

    fn moving(prefill: &str, decode: &str) -> Moving {
        Moving { prefill: node(prefill), decode: node(decode), bytes: 100, new_bytes: 100 }
    }

    fn told(handovers: &mut Handovers, now: Mono, fetch_ms: Option<(f64, f64)>) -> Vec<Handover> {
        let load = Load { token_time_ms: Some(10.0), fetch_ms, ..Load::default() };
        handovers.due(now, |_| Some(&load)).into_values().flatten().map(|(_, handover)| handover).collect()
    }

    #[test]
    fn a_path_is_charged_with_neither_the_engines_pace_nor_its_queue() {
        for (tokens, fetch_ms, expected, why) in [
            (1, Some((0.0, 5_000.0)), Some((960.0, 990.0)), "a stream"),
            (1, Some((0.0, 25.0)), Some((5.0, 20.0)), "it waited in the engine"),
            (49, Some((0.0, 5_000.0)), Some((0.0, 750.0)), "a whole answer hides its fetch"),
            (49, Some((300.0, 500.0)), Some((280.0, 495.0)), "unless all of that host are slow"),
            (1, None, None, "nothing was fetched"),
        ] {
            let mut handovers = Handovers::default();
            let under_way = handovers.begin(NOW, moving("p0", "d0"));
            handovers.end(NOW.plus_ms(1_000), under_way, Some(tokens));
            assert_eq!(told(&mut handovers, NOW.plus_ms(1_999), fetch_ms), [], "the engine has not been read");
            let found = told(&mut handovers, NOW.plus_ms(2_000), fetch_ms).pop();
            assert_eq!(found.map(|found| (found.least_ms, found.most_ms)), expected, "{why}");
        }
    }

    #[test]
    fn what_shares_a_host_counts_beside_it_a_burst_is_told_once_and_nothing_stays() {
        let mut handovers = Handovers::default();
        let apart = handovers.begin(NOW, moving("p1", "d1"));
        let burst: Vec<_> = (0..7).map(|_| handovers.begin(NOW, moving("p0", "d0"))).collect();
        burst.into_iter().for_each(|under_way| handovers.end(NOW.plus_ms(1), under_way, Some(1)));
        handovers.end(NOW, apart, None);
        let found = told(&mut handovers, NOW.plus_ms(1_001), Some((0.0, 1.0)));
        assert_eq!(found.iter().map(|found| found.beside_bytes).collect::<Vec<_>>(), [600]);
        assert!(handovers.bytes.is_empty() && handovers.untold.is_empty());
    }
}
