//! Circuit breakers for engines, ranks and pairs. When its open period ends, a breaker admits one trial request.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::{EndpointId, EngineId, Target};
use crate::response::Cause;

/// The first open period of a breaker, in milliseconds. Doubles with each failed trial.
const OPEN_MS: u64 = 1_000;
pub(crate) const MAX_OPEN_MS: u64 = 30_000;
/// This many error responses in a row open a breaker.
const MAX_ERRORS: u32 = 3;
/// Beyond this many breakers, the one whose open period ends first is evicted.
const MAX_BREAKERS: usize = 4_096;

/// The engine, rank or pair that a breaker protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BreakerKey {
    Engine(EngineId),
    Rank(EndpointId),
    /// The KV transfer between two engines, each of which may work well with other partners. This must be the last
    /// variant, so that pairs sort last.
    Pair {
        prefill: EngineId,
        decode: EngineId,
    },
}

impl BreakerKey {
    /// The keys of all breakers that apply to a leg on this endpoint; `source` is the prefill engine of a decode leg.
    pub(super) fn all(id: EndpointId, source: Option<EngineId>) -> impl Iterator<Item = Self> {
        let pair = source.map(|prefill| Self::Pair { prefill, decode: id.engine });
        [Self::Engine(id.engine), Self::Rank(id)].into_iter().chain(pair)
    }

    /// The engine that the leg was sent to.
    pub fn engine(self) -> EngineId {
        let (Self::Engine(engine) | Self::Rank(EndpointId { engine, .. }) | Self::Pair { decode: engine, .. }) = self;
        engine
    }

    pub fn source(self) -> Option<EngineId> {
        if let Self::Pair { prefill, .. } = self { Some(prefill) } else { None }
    }

    pub(super) fn of_leg(target: &Target, source: Option<&Target>) -> impl Iterator<Item = Self> {
        Self::all(target.endpoint, source.map(|prefill| prefill.endpoint.engine))
    }
}

/// One breaker for each key that has failed and not succeeded since.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Breakers(BTreeMap<BreakerKey, Breaker>);

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Breaker {
    /// The sequence number of the routing choice for the first failed attempt.
    first_failure: u64,
    times_opened: u32,
    open_until: Mono,
    has_trial: bool,
    errors: u32,
    /// The fault is confirmed: a request that failed here was then served elsewhere, or cannot have been the cause.
    is_confirmed: bool,
}

impl Breaker {
    fn open(&mut self, now: Mono) {
        // Extend the open period only after a failed trial, or if the period has ended. The requests that were in
        // flight when the breaker opened all fail together, and must count as one failure.
        if std::mem::take(&mut self.has_trial) || self.open_until <= now {
            self.open_until = now.plus_ms((OPEN_MS << self.times_opened.min(16)).min(MAX_OPEN_MS));
            self.times_opened = self.times_opened.saturating_add(1);
        }
    }
}

impl Breakers {
    #[inline]
    pub(super) fn is_open(&self, now: Mono, key: BreakerKey) -> bool {
        !self.0.is_empty() && self.0.get(&key).is_some_and(|breaker| breaker.open_until > now)
    }

    pub(super) fn has_errors(&self, key: BreakerKey) -> bool {
        self.0.contains_key(&key)
    }

    pub(super) fn has_pairs(&self) -> bool {
        matches!(self.0.last_key_value(), Some((BreakerKey::Pair { .. }, _)))
    }

    /// The prefill and the decode engine of each pair whose breaker is open.
    pub(super) fn open_pairs(&self, now: Mono) -> impl Iterator<Item = (EngineId, EngineId)> {
        self.0.iter().filter(move |(_, breaker)| breaker.open_until > now).filter_map(|(key, _)| match *key {
            BreakerKey::Pair { prefill, decode } => Some((prefill, decode)),
            BreakerKey::Engine(_) | BreakerKey::Rank(_) => None,
        })
    }

    /// Makes this request the breaker's trial request if the open period has ended. The breaker then stays open to
    /// other requests until the trial's outcome is known, for at most `OPEN_MS`.
    pub(super) fn start_request(&mut self, now: Mono, key: BreakerKey) {
        if let Some(breaker) = self.0.get_mut(&key).filter(|it| it.times_opened > 0 && it.open_until <= now) {
            breaker.open_until = now.plus_ms(OPEN_MS);
            breaker.has_trial = true;
        }
    }

    /// Counts a failure against the narrowest breakers that explain it, and returns their keys. `is_certain` is set if
    /// the request itself cannot have caused the failure.
    pub(crate) fn charge(
        &mut self,
        now: Mono,
        target: &Target,
        source: Option<&Target>,
        cause: Cause,
        is_certain: bool,
    ) -> Vec<BreakerKey> {
        let decode = target.endpoint.engine;
        let own = if target.has_siblings() { BreakerKey::Rank(target.endpoint) } else { BreakerKey::Engine(decode) };
        let (keys, errors) = match (cause, source.map(|it| BreakerKey::Pair { prefill: it.endpoint.engine, decode })) {
            (Cause::Connect | Cause::Disconnected, _) => (vec![BreakerKey::Engine(decode)], MAX_ERRORS),
            (Cause::Lost, _) => (vec![own], MAX_ERRORS),
            (_, Some(pair)) if !target.has_siblings() => (vec![pair], 1),
            // Only a rank's first error also counts against the pair, because the pair is at fault only if several
            // ranks fail.
            (_, Some(pair)) if !self.has_errors(own) => (vec![pair, own], 1),
            _ => (vec![own], 1),
        };
        for key in &keys {
            let breaker = self.entry(*key, target.choice);
            breaker.errors = breaker.errors.saturating_add(errors);
            if is_certain || breaker.is_confirmed {
                self.trip(now, *key);
            }
        }
        keys
    }

    /// Confirms that the counted errors were not the request's fault.
    pub(crate) fn confirm(&mut self, now: Mono, key: BreakerKey) {
        if self.0.get(&key).is_some_and(|breaker| !breaker.is_confirmed) {
            self.trip(now, key);
        }
    }

    /// Marks a breaker's errors as confirmed, and opens the breaker if there are enough of them.
    fn trip(&mut self, now: Mono, key: BreakerKey) {
        let Some(breaker) = self.0.get_mut(&key) else { return };
        breaker.is_confirmed = true;
        if breaker.errors >= MAX_ERRORS {
            breaker.open(now);
        }
    }

    fn entry(&mut self, key: BreakerKey, first_failure: u64) -> &mut Breaker {
        if self.0.len() >= MAX_BREAKERS && !self.0.contains_key(&key) {
            let first_due = self.0.iter().min_by_key(|(_, breaker)| breaker.open_until).map(|(key, _)| *key);
            first_due.and_then(|key| self.0.remove(&key));
        }
        self.0.entry(key).or_insert(Breaker { first_failure, ..Breaker::default() })
    }

    /// Closes a breaker after the attempt with this sequence number has succeeded. An attempt that began before the
    /// first failure is ignored, because a draining engine finishes its old requests while it fails all new ones.
    #[inline]
    pub(super) fn close(&mut self, key: BreakerKey, choice: u64) {
        if self.0.get(&key).is_some_and(|breaker| breaker.first_failure < choice) {
            self.0.remove(&key);
        }
    }

    /// Closes all breakers that involve an engine, because it has restarted or is gone.
    pub(super) fn forget(&mut self, id: EngineId) {
        self.0.retain(|key, _| key.engine() != id && key.source() != Some(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENGINE: BreakerKey = BreakerKey::Engine(EngineId(1));

    impl Breakers {
        fn fail(&mut self, now: Mono, key: BreakerKey, errors: u32) {
            self.entry(key, 1).errors += errors;
            self.trip(now, key);
        }

        fn open(&mut self, now: Mono, key: BreakerKey) {
            self.fail(now, key, MAX_ERRORS);
        }
    }

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    #[test]
    fn simultaneous_failures_count_once_and_a_failed_trial_counts_again() {
        let mut breakers = Breakers::default();
        (0..30).for_each(|_| breakers.open(at(0), ENGINE));
        assert!(breakers.is_open(at(999), ENGINE) && !breakers.is_open(at(1_000), ENGINE));
        breakers.start_request(at(1_000), ENGINE);
        breakers.open(at(1_100), ENGINE);
        assert!(breakers.is_open(at(3_099), ENGINE) && !breakers.is_open(at(3_100), ENGINE));
    }

    #[test]
    fn the_open_time_doubles_and_trials_run_one_at_a_time() {
        let mut breakers = Breakers::default();
        let mut now = at(0);
        for open_ms in [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
            breakers.open(now, ENGINE);
            assert!(breakers.is_open(now.plus_ms(open_ms - 1), ENGINE), "{open_ms}");
            now = now.plus_ms(open_ms);
            assert!(!breakers.is_open(now, ENGINE), "{open_ms}");
            breakers.start_request(now, ENGINE);
            assert!(breakers.is_open(now, ENGINE), "others wait for the trial");
        }
        breakers.close(ENGINE, 2);
        assert!(breakers.0.is_empty());
    }

    #[test]
    fn only_three_errors_in_a_row_open_a_breaker() {
        let mut breakers = Breakers::default();
        for _ in 0..2 {
            breakers.fail(at(0), ENGINE, 1);
            breakers.start_request(at(0), ENGINE);
            assert!(!breakers.is_open(at(0), ENGINE));
        }
        breakers.close(ENGINE, 2);
        for is_open in [false, false, true] {
            breakers.fail(at(0), ENGINE, 1);
            assert_eq!(breakers.is_open(at(0), ENGINE), is_open);
        }
    }
}
