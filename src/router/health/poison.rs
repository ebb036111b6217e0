//! Detects poison requests, which crash the engines that receive them, by their fingerprints.
//!
//! A crash fails all of an engine's requests, so it proves nothing about any of them. Neither do two crashes, because
//! engines also die in a row for other reasons. A request that was in two crashes is a *suspect*, and runs on trial
//! (`trials.rs`). It is refused for `gateway.poison_ttl` only if it then crashes an engine that has no other suspect.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::EngineId;

/// The number of crashes that makes a request a suspect, and that pauses a kind of check.
pub(crate) const MAX_CRASHES: usize = 2;
/// The maximum number of tracked fingerprints: more than the requests that several engines run at once.
const MAX_FINGERPRINTS: usize = 16_384;
/// The failures that are kept for one fingerprint.
const MAX_FAILURES: usize = 8;
/// A failure was a crash if its engine is found dead within this many milliseconds.
pub(crate) const NOTICED_WITHIN_MS: u64 = 5_000;
/// The time within which the next poll shows whether an engine has crashed, in milliseconds.
pub(crate) const NEXT_POLL_MS: u64 = 750;
/// A request is no longer blamed for a crash once it has run on another engine for this many times as long as it ran
/// before the crash, plus `NOTICED_WITHIN_MS`. This is safe because a request that crashes engines does so at about the
/// same point each time.
const OUTLIVED_FACTOR: u64 = 3;
/// Two crashes came at the same point of a request if its run times differ by at most this many milliseconds.
const SAME_POINT_MS: u64 = 250;

/// An attempt of a request that has failed.
#[derive(Clone, Copy)]
pub(crate) struct Run {
    pub fingerprint: u64,
    pub sent_at: Mono,
    /// The time at which the record of the failure expires.
    pub until: Mono,
    /// The request was on trial, and no other suspect was on its engines.
    pub(crate) was_alone: bool,
}

/// What the crashes of a suspect say about it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Suspicion {
    pub(super) fingerprint: u64,
    /// The range of its run times before the crashes, in milliseconds. It is small for a request that causes crashes,
    /// because such a request does so at about the same point each time.
    pub(super) spread_ms: u64,
    pub(super) longest_ms: u64,
    /// A trial that has lasted this many milliseconds has probably passed that point.
    pub(super) turn_ms: u64,
    /// A trial that has lasted this many milliseconds has certainly passed it.
    pub(super) outlived_after_ms: u64,
}

impl Suspicion {
    /// Whether all crashes came at the same point of the request, which rarely happens to a harmless one.
    pub(super) fn is_prime(self) -> bool {
        self.spread_ms <= SAME_POINT_MS
    }
}

/// One failure of a request on an engine.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) engine: EngineId,
    pub(super) sent_at: Mono,
    pub(super) at: Mono,
    /// The sequence number of the fleet's latest routing choice at that time.
    pub(super) choices: u64,
    pub(super) is_crash: bool,
    pub(super) was_alone: bool,
    pub(super) until: Mono,
}

impl Failure {
    fn run_time_ms(&self) -> u64 {
        self.at.ms_since(self.sent_at)
    }

    fn outlived_after_ms(&self, prompt_ms: u64) -> u64 {
        OUTLIVED_FACTOR * (self.run_time_ms() + prompt_ms) + NOTICED_WITHIN_MS
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Poison {
    by_fingerprint: BTreeMap<u64, Vec<Failure>>,
    /// The number of failures dropped since startup because the table was full.
    dropped: u64,
}

impl Poison {
    #[inline]
    pub(crate) fn refused_until(&self, fingerprint: u64) -> Option<Mono> {
        let proof = self.by_fingerprint.get(&fingerprint)?.iter().find(|it| it.is_crash && it.was_alone)?;
        Some(proof.until)
    }

    /// Returns `None` unless the request was involved in `MAX_CRASHES` crashes or more.
    #[inline]
    pub(crate) fn suspicion(&self, fingerprint: u64) -> Option<Suspicion> {
        let crashes = self.by_fingerprint.get(&fingerprint)?.iter().filter(|failure| failure.is_crash);
        if crashes.clone().count() < MAX_CRASHES {
            return None;
        }
        // A run time includes any wait in the engine, so the shortest one is nearest to the point of the crash.
        let quickest = crashes.clone().min_by_key(|crash| crash.run_time_ms())?;
        let shortest_ms = quickest.run_time_ms();
        let longest_ms = crashes.map(Failure::run_time_ms).max()?;
        Some(Suspicion {
            fingerprint,
            spread_ms: longest_ms - shortest_ms,
            longest_ms,
            turn_ms: shortest_ms + shortest_ms / 2 + NEXT_POLL_MS,
            outlived_after_ms: quickest.outlived_after_ms(0),
        })
    }

    /// Whether some request was in several crashes, one of them on this engine.
    pub(crate) fn has_suspect_of(&self, engine: EngineId) -> bool {
        self.by_fingerprint.values().any(|failures| {
            let mut crashes = failures.iter().filter(|it| it.is_crash);
            crashes.clone().count() >= MAX_CRASHES && crashes.any(|it| it.engine == engine)
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_fingerprint.is_empty()
    }

    pub(crate) fn has_crashed_another(&self, fingerprint: u64, engine: EngineId) -> bool {
        self.by_fingerprint.get(&fingerprint).into_iter().flatten().any(|it| it.is_crash && it.engine != engine)
    }

    /// The engine and the time of each failure that could still prove to be a further crash of the request.
    pub(crate) fn unconfirmed(&self, fingerprint: u64) -> impl Iterator<Item = (EngineId, Mono)> {
        let failures = self.by_fingerprint.get(&fingerprint).filter(|failures| failures.iter().any(|it| it.is_crash));
        failures.into_iter().flatten().filter(|it| !it.is_crash).map(|it| (it.engine, it.at))
    }

    pub(super) fn last_failure(&self, fingerprint: u64, engine: EngineId) -> Option<Mono> {
        Some(self.by_fingerprint.get(&fingerprint)?.iter().rfind(|it| it.engine == engine)?.at)
    }

    /// Whether to record a failure of the request that was routed as choice number `choice`. Counts it as dropped if
    /// the table is full.
    pub(crate) fn admit(&mut self, fingerprint: u64, choice: u64) -> bool {
        match self.by_fingerprint.get(&fingerprint) {
            // Ignore the failure if the request was routed before a recorded crash of an identical request. Identical
            // requests that were in flight together count as one outage, however many engines failed.
            Some(known) => !known.iter().any(|it| it.is_crash && it.choices >= choice),
            None if self.by_fingerprint.len() >= MAX_FINGERPRINTS => {
                self.dropped += 1;
                false
            }
            None => true,
        }
    }

    /// Records an admitted failure. `has_recovered` means that the engine has served or restarted since its last error.
    pub(super) fn record(&mut self, fingerprint: u64, failure: Failure, has_recovered: bool) {
        let Failure { engine, is_crash, .. } = failure;
        let failures = self.by_fingerprint.entry(fingerprint).or_default();
        // Keep one failure per engine. Count a second crash only if the engine has served or restarted since the first.
        failures.retain(|it| it.engine != engine || it.is_crash && (has_recovered || !is_crash));
        let is_known = !is_crash && !has_recovered && failures.iter().any(|it| it.engine == engine);
        if !is_known && failures.len() < MAX_FAILURES {
            failures.push(failure);
        }
    }

    /// Stops blaming the request for the crashes that it has outlived by running for `run_time_ms` on another engine.
    /// `prompt_ms` is its prefill time on that engine. It is added to the time that the request ran before each crash,
    /// because the crashed engine may have had the prompt cached and so reached the same point sooner.
    pub(crate) fn forget_outlived(&mut self, fingerprint: u64, run_time_ms: u64, prompt_ms: u64) {
        if let Some(failures) = self.by_fingerprint.get_mut(&fingerprint) {
            failures.retain(|failure| run_time_ms < failure.outlived_after_ms(prompt_ms));
        }
    }

    /// Clears a fingerprint after an engine has served the request to completion.
    pub(crate) fn clear(&mut self, fingerprint: u64) {
        self.by_fingerprint.remove(&fingerprint);
    }

    pub(crate) fn record_engine_crash(&mut self, engine: EngineId) {
        let failures = self.by_fingerprint.values_mut().flatten();
        failures.filter(|failure| failure.engine == engine).for_each(|failure| failure.is_crash = true);
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.by_fingerprint.retain(|_, failures| {
            failures.retain(|failure| failure.is_crash || now.ms_since(failure.at) < NOTICED_WITHIN_MS);
            failures.iter().any(|failure| failure.until > now)
        });
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }
}
