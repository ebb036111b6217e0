//! Runs the suspects of crashes one at a time, so that the next crash shows which of them causes it.
//!
//! The likeliest suspect of a model goes first. Usually all suspects are harmless, so the wait has a limit: once a trial
//! has had the time to repeat the last crash, the others join it. A crash in such company proves nothing. The suspects
//! that were in it then run strictly alone, so one request crashes engines three times, or at most four.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::poison::{MAX_CRASHES, NEXT_POLL_MS, Suspicion};
use crate::base::core::Mono;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Stage {
    Waiting {
        /// The other requests of the last crash have reported their failures by this time, and a poll has shown which
        /// engine is dead.
        ready_at: Mono,
        /// The time since which the suspect has waited behind another one's trial.
        passed_at: Option<Mono>,
    },
    Running {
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
    fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Running { .. })
    }

    fn must_run_alone(&self) -> bool {
        self.suspicion.crashes > MAX_CRASHES
    }
}

/// The suspects by request. The limit on requests bounds their number.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Trials(BTreeMap<u64, Suspect>);

impl Trials {
    /// Adds a suspect unless it is known, and returns whether it is its turn.
    pub(crate) fn may_start(&mut self, now: Mono, request: u64, pool: Option<u64>, suspicion: Suspicion) -> bool {
        let is_busy = self.running(pool).next().is_some();
        let passed_at = if is_busy { Some(now) } else { None };
        let stage = Stage::Waiting { ready_at: now.plus_ms(NEXT_POLL_MS), passed_at };
        let own = self.0.entry(request).or_insert(Suspect { pool, suspicion, stage });
        own.pool = pool;
        let own = *own;
        let Stage::Waiting { ready_at, passed_at } = own.stage else { return true };
        if now < ready_at {
            return false;
        }
        if !is_busy {
            return self.likeliest(pool) == Some(request);
        }
        // Identical requests never run together, because each of them could crash another engine.
        passed_at.is_some_and(|at| now.ms_since(at) >= own.suspicion.outlived_after_ms)
            && !own.must_run_alone()
            && self.running(pool).all(|it| !it.must_run_alone() && it.suspicion.fingerprint != suspicion.fingerprint)
    }

    /// Records that a request has been sent to an engine. It has no effect unless the request is a waiting suspect.
    pub(crate) fn start(&mut self, now: Mono, request: u64) {
        let Some(own) = self.0.remove(&request) else { return };
        if own.is_running() {
            self.0.insert(request, own);
            return;
        }
        let has_company = self.running(own.pool).next().is_some();
        for other in self.0.values_mut().filter(|other| other.pool == own.pool) {
            match &mut other.stage {
                Stage::Waiting { passed_at, .. } => _ = passed_at.get_or_insert(now),
                Stage::Running { has_company } => *has_company = true,
            }
        }
        self.0.insert(request, Suspect { stage: Stage::Running { has_company }, ..own });
    }

    /// Ends the trial of a request that has failed. Returns whether it was on trial, and had no company.
    pub(crate) fn fail(&mut self, now: Mono, request: u64) -> bool {
        let Some(own) = self.0.remove(&request) else { return false };
        for other in self.0.values_mut().filter(|other| other.pool == own.pool) {
            if let Stage::Waiting { ready_at, .. } = &mut other.stage {
                *ready_at = now.plus_ms(NEXT_POLL_MS);
            }
        }
        matches!(own.stage, Stage::Running { has_company: false })
    }

    pub(crate) fn remove(&mut self, request: u64) {
        self.0.remove(&request);
    }

    pub(crate) fn is_running(&self, request: u64) -> bool {
        self.0.get(&request).is_some_and(Suspect::is_running)
    }

    fn running(&self, pool: Option<u64>) -> impl Iterator<Item = &Suspect> {
        self.0.values().filter(move |suspect| suspect.pool == pool && suspect.is_running())
    }

    fn likeliest(&self, pool: Option<u64>) -> Option<u64> {
        let suspects = self.0.iter().filter(|(_, suspect)| suspect.pool == pool);
        suspects.min_by_key(|(_, suspect)| suspect.suspicion.spread_ms).map(|(request, _)| *request)
    }
}
