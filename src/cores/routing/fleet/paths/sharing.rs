//! Gateways send each other the pairs that are in doubt, gray or just restored. The latest evidence wins, so one
//! gateway's overdue handover warns all, and one gateway's tests serve all.

use serde::{Deserialize, Serialize};

use super::MAX_PAIRS;
use super::baseline::{MIN_SAMPLES, OWN_SAMPLES, Reference, Sample, Size};
use super::record::{DOUBT_HOLDS_MS, TEST_TOKENS, Trouble};
use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::cores::routing::fleet::{Engine, Fleet};

/// A gateway leaves the next test to the one whose evidence it has taken, by this many milliseconds. That
/// is longer than a late test takes to show, because the tests of several gateways would choke a slow link.
const FOLLOWER_DELAY_MS: u64 = 3_000;
/// The most pairs in one update.
const MAX_SHARED: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedPair {
    /// The name and the [process](crate::cores::routing::Contact::process) of each engine.
    prefill: (NodeName, u64),
    decode: (NodeName, u64),
    version: u64,
    /// Its times are zero, because each gateway has its own clock.
    trouble: Option<Trouble>,
    /// The latest evidence is a test's.
    is_tested: bool,
}

impl Trouble {
    fn with_times(self, since: Mono, now: Mono) -> Self {
        Self { since, failed_at: since, strikes_from: now, judged_at: now, ..self }
    }

    /// Another gateway's state of a pair, with the strikes and times that this one has.
    fn merged_with(self, known: Option<Self>, now: Mono) -> Self {
        let new =
            Self { test_tokens: self.test_tokens.clamp(TEST_TOKENS.0, TEST_TOKENS.1), ..self.with_times(now, now) };
        let Some(Self { strikes, since, failed_at, strikes_from, .. }) = known else { return new };
        Self { strikes: strikes.max(new.strikes), since, failed_at, strikes_from, ..new }
    }
}

impl Fleet {
    pub(crate) fn shared_pairs(&self) -> Vec<SharedPair> {
        let identify = |engine: &Engine| (engine.contact.name.clone(), engine.contact.process);
        let mut news = Vec::from_iter(self.paths.records.iter().filter(|(_, record)| {
            record.trouble.is_some() || record.version > 0 && self.now.ms_since(record.changed_at) < DOUBT_HOLDS_MS
        }));
        news.sort_unstable_by_key(|(pair, record)| (std::cmp::Reverse(record.version), **pair));
        let shared = news.into_iter().take(MAX_SHARED).filter_map(|(pair, record)| {
            Some(SharedPair {
                prefill: identify(self.engines.by_id(pair.0)?),
                decode: identify(self.engines.by_id(pair.1)?),
                version: record.version,
                trouble: record.trouble.map(|trouble| trouble.with_times(Mono(0), Mono(0))),
                is_tested: record.test_judged_at == Some(record.changed_at),
            })
        });
        shared.collect()
    }

    pub(crate) fn adopt_pairs(&mut self, shared: &[SharedPair]) {
        let now = self.now;
        for SharedPair { prefill, decode, version, trouble, is_tested } in shared.iter().take(MAX_SHARED) {
            let find = |(name, process): &(NodeName, u64)| {
                self.engines.named(name).filter(|engine| engine.contact.process == *process).map(|engine| engine.id)
            };
            let Some(pair) = find(prefill).zip(find(decode)) else { continue };
            if self.paths.records.len() >= MAX_PAIRS && !self.paths.records.contains_key(&pair) {
                self.paths.dropped += 1;
                continue;
            }
            let record = self.paths.records.entry(pair).or_default();
            if *version <= record.version {
                continue;
            }
            let known = record.trouble;
            if known.is_some_and(|it| it.is_gray) && trouble.is_some_and(|it| !it.is_gray) {
                // The other gateway has not heard the verdict yet.
                (record.version, record.changed_at) = (version.saturating_add(1), now);
                continue;
            }
            record.trouble = trouble.map(|trouble| trouble.merged_with(known, now));
            (record.version, record.changed_at) = (*version, now);
            record.connected_at = Some(Mono(0));
            if *is_tested || known.is_none() {
                record.tested_at = record.tested_at.max(Some(now.plus_ms(FOLLOWER_DELAY_MS)));
                record.test_judged_at = Some(now);
            }
            match trouble {
                // Without a baseline, this gateway would let any test pass.
                Some(Trouble { fault, .. }) if record.samples.len() == 0 && fault.reference != Reference::None => {
                    let sample =
                        Sample { pair, size: Size { tokens: fault.tokens, beside_tokens: 0 }, ms: fault.usual_ms };
                    (0..MIN_SAMPLES).for_each(|_| record.samples.add(sample, OWN_SAMPLES));
                }
                None if known.is_some_and(|known| known.is_gray) => record.restored_at = Some(now),
                Some(_) | None => {}
            }
            self.paths.reindex(&self.engines, [pair]);
        }
    }
}
