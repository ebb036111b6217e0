//! Starts the suspects of crashes one at a time, so that the next crash shows which of them causes it.
//!
//! The likeliest suspect of a model goes first. The next one starts when the last has finished, or has passed the point
//! at which its engines crashed before. Usually all suspects are harmless, so their wait has a limit, and then they
//! start together. A crash proves nothing while another suspect is on the same engine.
//!
//! After a restart of all engines, a suspect that will probably crash them again goes last instead. The requests that
//! have waited for that restart finish first, so that they need not wait for another.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::poison::{NEXT_POLL_MS, Suspicion};
use crate::engines::EngineId;

/// How long a suspect waits behind others, in milliseconds.
const PATIENCE_MS: u64 = 15_000;
/// It waits for up to this long if it would otherwise wait as long in an engine's queue, which it could not leave when
/// the crashed engine is back.
const MAX_PATIENCE_MS: u64 = 60_000;

/// The engines of an attempt's prefill leg and of its response.
pub(crate) type Legs = [Option<EngineId>; 2];

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Stage {
    Waiting {
        /// The other requests of the last crash have reported their failures by this time, and a poll has shown which
        /// engine is dead.
        ready_at: Mono,
        /// The time at which another suspect first went ahead of this one.
        passed_at: Option<Mono>,
    },
    Running {
        since: Mono,
        legs: Legs,
        /// Another suspect has just failed on one of these engines.
        has_company: bool,
    },
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Suspect {
    /// The key of the base model.
    pool: Option<u64>,
    suspicion: Suspicion,
    stage: Stage,
}

impl Suspect {
    fn is_waiting(&self) -> bool {
        matches!(self.stage, Stage::Waiting { .. })
    }

    /// Whether the suspect runs, and has done so for less than `limit_ms`.
    fn is_younger_than(&self, now: Mono, limit_ms: u64) -> bool {
        matches!(self.stage, Stage::Running { since, .. } if now.ms_since(since) < limit_ms)
    }

    /// Whether the suspect runs, and may still repeat its crashes.
    fn may_crash(&self, now: Mono) -> bool {
        self.is_younger_than(now, self.suspicion.outlived_after_ms)
    }
}

/// The keys are requests, so the limit on requests bounds both tables.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Trials {
    suspects: BTreeMap<u64, Suspect>,
    /// The unfinished requests that have waited for a restart, with their pools. They go before a prime suspect.
    bystanders: BTreeMap<u64, Option<u64>>,
}

impl Trials {
    /// Records that a request waits for a restart. A suspect's wait for its turn begins only once an engine is back.
    pub(crate) fn await_restart(&mut self, request: u64, pool: Option<u64>, suspicion: Option<Suspicion>) {
        self.end(request);
        if !suspicion.is_some_and(Suspicion::is_prime) {
            self.bystanders.insert(request, pool);
        }
    }

    /// Adds a suspect unless it is known, and returns whether it is its turn. `delay_ms` is the expected time until its
    /// first token once it starts.
    pub(crate) fn may_start(
        &mut self,
        now: Mono,
        request: u64,
        pool: Option<u64>,
        suspicion: Suspicion,
        delay_ms: u64,
    ) -> bool {
        if suspicion.is_prime() {
            self.bystanders.remove(&request);
            if self.bystanders.values().any(|other| *other == pool) {
                self.suspects.remove(&request);
                return false;
            }
        }
        let stage = Stage::Waiting { ready_at: now.plus_ms(NEXT_POLL_MS), passed_at: None };
        let is_busy = self.of_pool(pool).any(|(_, other)| other.is_younger_than(now, other.suspicion.turn_ms));
        let stage = self.suspects.get(&request).map_or(stage, |known| known.stage);
        self.suspects.insert(request, Suspect { pool, suspicion, stage });
        // The likeliest suspect may be unable to start, so the time behind it counts too.
        let is_turn = !is_busy && self.likeliest(pool) == Some(request);
        let Some(own) = self.suspects.get_mut(&request) else { return true };
        let Stage::Waiting { ready_at, passed_at } = &mut own.stage else { return true };
        if !is_turn {
            passed_at.get_or_insert(now);
        }
        if now < *ready_at {
            return false;
        }
        let patience_ms = delay_ms.clamp(PATIENCE_MS, MAX_PATIENCE_MS);
        let has_waited_enough = passed_at.is_some_and(|at| now.ms_since(at) >= patience_ms);
        // Identical requests never run together, because each of them could crash another engine.
        if self.of_pool(pool).any(|(_, it)| it.suspicion.fingerprint == suspicion.fingerprint && it.may_crash(now)) {
            return false;
        }
        has_waited_enough || is_turn
    }

    /// Records that a leg of a request has been sent. It has no effect unless the request is a suspect.
    pub(crate) fn start(&mut self, now: Mono, request: u64, legs: Legs) {
        let Some(own) = self.suspects.get_mut(&request) else { return };
        match &mut own.stage {
            Stage::Waiting { .. } => own.stage = Stage::Running { since: now, legs, has_company: false },
            Stage::Running { legs: known, .. } => *known = legs,
        }
    }

    /// Ends the trial of a request that has failed. Returns whether it was on trial, with no other suspect on its
    /// engines.
    pub(crate) fn fail(&mut self, now: Mono, request: u64) -> bool {
        // A broken stream stays open while its continuation waits, so it must not be waited for.
        self.bystanders.remove(&request);
        let Some(own) = self.suspects.remove(&request) else { return false };
        let Stage::Running { legs: failed, has_company, .. } = own.stage else { return false };
        let mut is_alone = !has_company;
        for other in self.suspects.values_mut().filter(|other| other.pool == own.pool) {
            let may_be_the_cause = other.may_crash(now);
            match &mut other.stage {
                Stage::Waiting { ready_at, .. } => *ready_at = now.plus_ms(NEXT_POLL_MS),
                Stage::Running { legs, has_company, .. } if share_an_engine(*legs, failed) => {
                    *has_company = true;
                    is_alone &= !may_be_the_cause;
                }
                Stage::Running { .. } => {}
            }
        }
        is_alone
    }

    /// Whether a suspect's trial has lasted longer than its earlier attempts, while another suspect on its engines has
    /// only just started or failed. The other is then the likelier cause of a crash.
    pub(crate) fn has_likelier_company(&self, now: Mono, request: u64) -> bool {
        let Some(own) = self.suspects.get(&request) else { return false };
        let Stage::Running { legs, has_company, .. } = own.stage else { return false };
        if own.is_younger_than(now, own.suspicion.turn_ms.max(own.suspicion.longest_ms)) {
            return false;
        }
        has_company
            || self.of_pool(own.pool).any(|(_, other)| {
                other.is_younger_than(now, other.suspicion.turn_ms)
                    && matches!(other.stage, Stage::Running { legs: theirs, .. } if share_an_engine(legs, theirs))
            })
    }

    /// Records that a request is not a suspect.
    pub(crate) fn acquit(&mut self, request: u64) {
        self.suspects.remove(&request);
    }

    pub(crate) fn end(&mut self, request: u64) {
        self.suspects.remove(&request);
        self.bystanders.remove(&request);
    }

    pub(crate) fn is_running(&self, request: u64) -> bool {
        self.suspects.get(&request).is_some_and(|suspect| !suspect.is_waiting())
    }

    fn of_pool(&self, pool: Option<u64>) -> impl Iterator<Item = (&u64, &Suspect)> {
        self.suspects.iter().filter(move |(_, suspect)| suspect.pool == pool)
    }

    fn likeliest(&self, pool: Option<u64>) -> Option<u64> {
        let waiting = self.of_pool(pool).filter(|(_, suspect)| suspect.is_waiting());
        waiting.min_by_key(|(_, suspect)| suspect.suspicion.spread_ms).map(|(request, _)| *request)
    }
}

fn share_an_engine(one: Legs, other: Legs) -> bool {
    one.iter().any(|engine| engine.is_some() && other.contains(engine))
}
