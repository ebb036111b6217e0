//! A gateway that is short of CPU time sees every transfer late. Its own pauses are no samples of any path.

use std::time::Duration;

use super::Paths;
use super::late::Symptom;
use super::sample::{Outcome, Sample};
use crate::cores::routing::fleet::Fleet;
use crate::cores::routing::report::{Diagnosis, Topic};

use crate::base::core::Mono;

/// The gateway is starved if its pauses take this share of a window of this many seconds.
const STARVED_SHARE: f64 = 0.25;
const WINDOW_S: f64 = 10.0;

impl Paths {
    pub(super) fn is_starved(&self) -> bool {
        self.paused_s >= STARVED_SHARE * WINDOW_S
    }

    pub(super) fn fade_pauses(&mut self, seconds: f64) {
        self.paused_s /= 1.0 + seconds / WINDOW_S;
    }

    /// Whether the gateway times transfers, and so has to report its pauses.
    pub(crate) fn is_timing(&self) -> bool {
        !self.records.is_empty()
    }

    pub(crate) fn starvation(&self, gateway: impl std::fmt::Display) -> Option<Diagnosis> {
        if !self.is_starved() {
            return None;
        }
        let percent = (100.0 * self.paused_s / WINDOW_S).min(100.0);
        let found = Diagnosis::new(Topic::Agent, format!("the gateway {gateway} is short of CPU time")).with_evidence(
            format!("it was paused for {percent:.0} % of the time, so it blames no KV path for a delay"),
        );
        Some(found.with_advice("raise its CPU limit, or move other work off its host"))
    }
}

impl Fleet {
    /// Takes a pause of the gateway's process that has just ended.
    pub(crate) fn record_pause(&mut self, pause: Duration) {
        let (now, paths) = (self.now, &mut self.paths);
        // One long pause, as of a suspended machine, is no lasting shortage.
        paths.paused_s += pause.as_secs_f64().min(WINDOW_S / 5.0);
        let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX).min(now.ms_since(Mono(0)));
        let began = Mono(now.0 - pause_ms * 1_000_000);
        // The work that has piled up may take as long again.
        let explained = paths.evidence.late_after(began).filter(|(id, _, late)| {
            id.gateway == self.checks.ticket
                && late.symptom != Symptom::Failed
                && late.took.saturating_sub(late.limit) / 2 <= pause
        });
        let explained = Vec::from_iter(explained.map(|(id, path, _)| (id, path)));
        for transfer in paths.in_flight.values_mut().chain(paths.unsettled.values_mut().flatten()) {
            if transfer.ended_at.is_none_or(|at| at > began) {
                transfer.paused_ms = transfer.paused_ms.saturating_add(pause_ms);
                transfer.late.take_if(|_| explained.iter().any(|(id, _)| *id == transfer.id));
            }
        }
        for (transfer, path) in explained {
            self.publish(Sample { transfer, path, began, outcome: Outcome::Withdrawn });
        }
    }
}
