//! Circuit breakers for engines, ranks and pairs. When its open period ends, a breaker admits one trial request.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::core::Mono;
use crate::cores::routing::Cause;
use crate::cores::routing::fleet::{EndpointId, EngineId, Target};

/// The first open period of a breaker, in milliseconds. Doubles with each failed trial.
const OPEN_MS: u64 = 1_000;
const MAX_OPEN_MS: u64 = 30_000;
/// This many error responses in a row open a breaker.
const MAX_ERRORS: u32 = 3;
/// Beyond this many breakers, the one whose open period ends first is evicted.
const MAX_BREAKERS: usize = 4_096;

/// The engine, rank or pair that a breaker protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Key {
    Engine(EngineId),
    Rank(EndpointId),
    /// The KV transfer between two engines, which may both work well with others. The last variant, so that pairs sort
    /// last.
    Pair {
        prefill: EngineId,
        decode: EngineId,
    },
}

impl Key {
    /// The keys of all breakers that apply to a leg on this endpoint; `source` is the prefill engine of a decode leg.
    pub(super) fn all(id: EndpointId, source: Option<EngineId>) -> impl Iterator<Item = Self> {
        let pair = source.map(|prefill| Self::Pair { prefill, decode: id.engine });
        [Self::Engine(id.engine), Self::Rank(id)].into_iter().chain(pair)
    }

    pub(super) fn of_leg(target: &Target, source: Option<&Target>) -> impl Iterator<Item = Self> {
        Self::all(target.endpoint, source.map(|prefill| prefill.endpoint.engine))
    }
}

/// A breaker, and the errors that one failure has added to it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Charge(Key, u32);

/// One breaker for each key that has failed and not succeeded since.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Breakers(BTreeMap<Key, Breaker>);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Breaker {
    times_opened: u32,
    open_until: Mono,
    has_trial: bool,
    errors: u32,
    /// The fault is confirmed: a request that failed here was then served elsewhere, or could not even connect.
    is_confirmed: bool,
}

impl Breakers {
    #[inline]
    pub(super) fn is_open(&self, now: Mono, key: Key) -> bool {
        !self.0.is_empty() && self.0.get(&key).is_some_and(|breaker| breaker.open_until > now)
    }

    pub(super) fn has_errors(&self, key: Key) -> bool {
        self.0.contains_key(&key)
    }

    pub(super) fn is_confirmed(&self, key: Key) -> bool {
        self.0.get(&key).is_some_and(|breaker| breaker.is_confirmed)
    }

    pub(super) fn has_trial(&self, key: Key) -> bool {
        self.0.get(&key).is_some_and(|breaker| breaker.has_trial)
    }

    pub(super) fn has_pairs(&self) -> bool {
        matches!(self.0.last_key_value(), Some((Key::Pair { .. }, _)))
    }

    /// The prefill and the decode engine of each pair whose breaker is open.
    pub(super) fn open_pairs(&self, now: Mono) -> impl Iterator<Item = (EngineId, EngineId)> {
        self.0.iter().filter(move |(_, breaker)| breaker.open_until > now).filter_map(|(key, _)| match *key {
            Key::Pair { prefill, decode } => Some((prefill, decode)),
            Key::Engine(_) | Key::Rank(_) => None,
        })
    }

    /// Starts a trial if the breaker's open period has ended: it stays open until the outcome, for up to `OPEN_MS`.
    pub(super) fn start_request(&mut self, now: Mono, key: Key) {
        if let Some(breaker) = self.0.get_mut(&key).filter(|it| it.times_opened > 0 && it.open_until <= now) {
            (breaker.open_until, breaker.has_trial) = (now.plus_ms(OPEN_MS), true);
        }
    }

    /// Opens a breaker at once, for a failure that cannot be the request's fault.
    pub(super) fn open(&mut self, now: Mono, key: Key) {
        let breaker = self.entry(now, key);
        (breaker.errors, breaker.is_confirmed) = (breaker.errors.max(MAX_ERRORS), true);
        self.open_shared_engine(now, key);
        self.open_one(now, key);
    }

    /// If `key` is a pair that shares an engine with another failing pair, opens that engine's breaker: it is the
    /// likelier cause.
    fn open_shared_engine(&mut self, now: Mono, key: Key) {
        if let Key::Pair { prefill, decode } = key {
            let mut opened = self.0.iter().filter(|(_, breaker)| breaker.times_opened > 0);
            let shared = opened.find_map(|(other, _)| match *other {
                Key::Pair { prefill: p, decode: d } if p != prefill && d == decode => Some(decode),
                Key::Pair { prefill: p, decode: d } if p == prefill && d != decode => Some(prefill),
                Key::Pair { .. } | Key::Engine(_) | Key::Rank(_) => None,
            });
            if let Some(engine) = shared {
                self.open_one(now, Key::Engine(engine));
            }
        }
    }

    /// Counts a failure that may be the request's fault against the smallest thing that explains it.
    pub(super) fn charge(&mut self, now: Mono, target: &Target, source: Option<&Target>, cause: Cause) -> Vec<Charge> {
        let decode = target.endpoint.engine;
        let own = if target.has_siblings() { Key::Rank(target.endpoint) } else { Key::Engine(decode) };
        let charges = match (cause, source.map(|it| Key::Pair { prefill: it.endpoint.engine, decode })) {
            (Cause::Disconnected, _) => vec![Charge(Key::Engine(decode), MAX_ERRORS)],
            (Cause::Lost, _) => vec![Charge(own, MAX_ERRORS)],
            (_, Some(pair)) if !target.has_siblings() => vec![Charge(pair, 1)],
            // Only a rank's first error also counts against the pair, because the pair is at fault only if several
            // ranks fail.
            (_, Some(pair)) if !self.has_errors(own) => vec![Charge(pair, 1), Charge(own, 1)],
            _ => vec![Charge(own, 1)],
        };
        charges.iter().for_each(|charge| self.count_errors(now, *charge));
        charges
    }

    fn count_errors(&mut self, now: Mono, Charge(key, count): Charge) {
        let breaker = self.entry(now, key);
        breaker.errors = breaker.errors.saturating_add(count);
        if breaker.errors >= MAX_ERRORS {
            self.open_one(now, key);
        }
    }

    /// Confirms that the counted errors were not the request's fault.
    pub(super) fn confirm(&mut self, now: Mono, Charge(key, _): Charge) {
        let Some(breaker) = self.0.get_mut(&key) else { return };
        breaker.is_confirmed = true;
        match (breaker.errors >= MAX_ERRORS, breaker.times_opened) {
            (false, _) => {}
            (true, 0) => self.open(now, key),
            (true, _) => self.open_shared_engine(now, key),
        }
    }

    /// Withdraws errors that may have been the request's fault. The entry stays until a success, so that retries prefer
    /// other endpoints.
    pub(super) fn withdraw(&mut self, now: Mono, Charge(key, count): Charge) {
        let Some(breaker) = self.0.get_mut(&key) else { return };
        breaker.errors = breaker.errors.saturating_sub(count);
        if breaker.errors < MAX_ERRORS {
            (breaker.times_opened, breaker.open_until, breaker.has_trial) = (0, now, false);
        } else if breaker.is_confirmed && breaker.times_opened > 1 {
            // The trial request was itself faulty, so allow the next trial at once.
            (breaker.times_opened, breaker.open_until) = (breaker.times_opened - 1, now);
        }
    }

    fn entry(&mut self, now: Mono, key: Key) -> &mut Breaker {
        if self.0.len() >= MAX_BREAKERS && !self.0.contains_key(&key) {
            let first_due = self.0.iter().min_by_key(|(_, breaker)| breaker.open_until).map(|(key, _)| *key);
            first_due.and_then(|key| self.0.remove(&key));
        }
        self.0.entry(key).or_insert(Breaker {
            times_opened: 0,
            open_until: now,
            has_trial: false,
            errors: 0,
            is_confirmed: false,
        })
    }

    fn open_one(&mut self, now: Mono, key: Key) {
        let breaker = self.entry(now, key);
        let was_trial = std::mem::take(&mut breaker.has_trial);
        if breaker.open_until > now && !was_trial {
            // All requests that were in flight fail together, and count as one failure.
            return;
        }
        breaker.open_until = now.plus_ms((OPEN_MS << breaker.times_opened.min(16)).min(MAX_OPEN_MS));
        breaker.times_opened = breaker.times_opened.saturating_add(1);
    }

    #[inline]
    pub(super) fn close(&mut self, key: Key) {
        self.0.remove(&key);
    }

    /// Closes all breakers that involve an engine, because it has restarted or is gone.
    pub(super) fn forget(&mut self, id: EngineId) {
        self.0.retain(|key, _| match *key {
            Key::Engine(engine) | Key::Rank(EndpointId { engine, .. }) => engine != id,
            Key::Pair { prefill, decode } => prefill != id && decode != id,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENGINE: Key = Key::Engine(EngineId(1));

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
        let (mut breakers, mut now) = (Breakers::default(), at(0));
        for open_ms in [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
            breakers.open(now, ENGINE);
            assert!(breakers.is_open(now.plus_ms(open_ms - 1), ENGINE), "{open_ms}");
            now = now.plus_ms(open_ms);
            assert!(!breakers.is_open(now, ENGINE), "{open_ms}");
            breakers.start_request(now, ENGINE);
            assert!(breakers.is_open(now, ENGINE), "others wait for the trial");
        }
        breakers.close(ENGINE);
        assert!(breakers.0.is_empty());
    }

    #[test]
    fn only_three_errors_in_a_row_open_a_breaker() {
        let mut breakers = Breakers::default();
        for _ in 0..2 {
            breakers.count_errors(at(0), Charge(ENGINE, 1));
            breakers.start_request(at(0), ENGINE);
            assert!(!breakers.is_open(at(0), ENGINE));
        }
        breakers.close(ENGINE);
        for is_open in [false, false, true] {
            breakers.count_errors(at(0), Charge(ENGINE, 1));
            assert_eq!(breakers.is_open(at(0), ENGINE), is_open);
        }
    }

    #[test]
    fn an_engine_is_ejected_once_two_of_its_pairs_fail() {
        let [p0, p1, d0, d1] = [1, 2, 3, 4].map(EngineId);
        let pair = |prefill, decode| Key::Pair { prefill, decode };
        let keys = [pair(p0, d0), pair(p0, d1), Key::Engine(p0), Key::Engine(d0)];
        let mut breakers = Breakers::default();
        breakers.open(at(0), pair(p0, d0));
        assert_eq!(keys.map(|key| breakers.is_open(at(1), key)), [true, false, false, false]);
        breakers.open(at(0), pair(p1, d0));
        assert_eq!(keys.map(|key| breakers.is_open(at(1), key)), [true, false, false, true]);
        assert!(breakers.has_pairs());
        breakers.forget(d0);
        assert!(breakers.0.is_empty());
    }
}
