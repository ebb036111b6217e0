//! Detects poison requests, which crash the engines that receive them, by their fingerprints.
//!
//! A crash fails all of an engine's requests, so one crash proves nothing. A request that is sent again, and is in
//! flight when a second engine crashes, is refused for `gateway.poison_ttl`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::breaker::Key;
use super::{EngineId, Fleet, Target};
use crate::base::core::Mono;
use crate::engines::State;

const MAX_CRASHES: usize = 2;
/// More than the requests that several engines run at once.
const MAX_FINGERPRINTS: usize = 16_384;
/// The failures that are kept for one fingerprint.
const MAX_FAILURES: usize = 8;
/// A failure was a crash if its engine is found dead within this many milliseconds.
const NOTICED_WITHIN_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Failure {
    engine: EngineId,
    at: Mono,
    /// The fleet's count of choices at that time.
    choices: u64,
    is_crash: bool,
    until: Mono,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::cores::routing) struct Poison {
    by_fingerprint: BTreeMap<u64, Vec<Failure>>,
    /// The failures dropped because the table was full, since the start.
    dropped: u64,
}

impl Poison {
    #[inline]
    pub(in crate::cores::routing) fn refused_until(&self, fingerprint: u64) -> Option<Mono> {
        let crashes = self.by_fingerprint.get(&fingerprint)?.iter().filter(|failure| failure.is_crash);
        crashes.clone().nth(MAX_CRASHES - 1).and(crashes.map(|crash| crash.until).max())
    }

    /// Clears a fingerprint after an engine has served the request to completion.
    pub(in crate::cores::routing) fn acquit(&mut self, fingerprint: u64) {
        self.by_fingerprint.remove(&fingerprint);
    }

    pub(super) fn note_death(&mut self, engine: EngineId) {
        let failures = self.by_fingerprint.values_mut().flatten();
        failures.filter(|failure| failure.engine == engine).for_each(|failure| failure.is_crash = true);
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.by_fingerprint.retain(|_, failures| {
            failures.retain(|failure| failure.is_crash || now.ms_since(failure.at) < NOTICED_WITHIN_MS);
            failures.iter().any(|failure| failure.until > now)
        });
    }
}

impl Fleet {
    /// Records that the request with this fingerprint has failed on `target`, which has crashed if `is_crash`.
    /// `partner` had the request in flight at the same time. The record expires at `until`.
    pub(in crate::cores::routing) fn record_crash(
        &mut self,
        now: Mono,
        (fingerprint, until): (u64, Mono),
        (target, is_crash): (&Target, bool),
        partner: Option<&Target>,
    ) {
        let known = self.poison.by_fingerprint.get(&fingerprint);
        // Identical requests that were in flight together count as one outage, however many engines failed.
        if known.is_some_and(|known| known.iter().any(|it| it.is_crash && it.choices >= target.choice)) {
            return;
        }
        if known.is_none() && self.poison.by_fingerprint.len() >= MAX_FINGERPRINTS {
            self.poison.dropped += 1;
            return;
        }
        for (target, is_crash) in [(target, is_crash)].into_iter().chain(partner.map(|partner| (partner, false))) {
            let engine = target.endpoint.engine;
            let status = self.engine(engine).map(|engine| &engine.status);
            let is_crash = is_crash || status.is_some_and(|it| it.is_crashed() || it.state == State::Stuck);
            let has_recovered = !self.breakers.has_errors(Key::Engine(engine));
            let failures = self.poison.by_fingerprint.entry(fingerprint).or_default();
            // An engine can crash a second time only after it has served or restarted.
            failures.retain(|it| it.engine != engine || it.is_crash && (has_recovered || !is_crash));
            let is_known = !is_crash && !has_recovered && failures.iter().any(|it| it.engine == engine);
            if !is_known && failures.len() < MAX_FAILURES {
                failures.push(Failure { engine, at: now, choices: self.choices, is_crash, until });
            }
        }
    }

    /// The failures that were not remembered for lack of space, since the start.
    pub(crate) fn forgotten_crashes(&self) -> u64 {
        self.poison.dropped
    }
}
