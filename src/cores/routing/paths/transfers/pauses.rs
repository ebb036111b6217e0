//! A gateway that is short of CPU time sees every transfer late. Its own pauses say nothing about any path.

use std::time::Duration;

use super::transfer::Reported;
use super::{Context, TransferOutput, Transfers};
use crate::cores::routing::paths::estimates::Estimates;
use crate::cores::routing::paths::observation::{Observation, Outcome, Symptom};
use crate::cores::routing::paths::scales::RATE_WINDOW_S;

use crate::base::core::Mono;

/// The gateway is starved if its pauses take this share of the recent time.
const STARVED_SHARE: f64 = 0.25;

impl Transfers {
    /// The share of the recent time for which the gateway was paused, if that is too much to blame any path for a delay.
    pub(crate) fn starved_share(&self) -> Option<f64> {
        Some((self.paused_s / RATE_WINDOW_S).min(1.0)).filter(|share| *share >= STARVED_SHARE)
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.starved_share().is_some()
    }

    pub(super) fn fade_pauses(&mut self, seconds: f64) {
        self.paused_s /= 1.0 + seconds / RATE_WINDOW_S;
    }

    /// Takes a pause of the gateway's process that has just ended.
    pub(crate) fn record_pause(&mut self, cx: Context<'_>, estimates: &Estimates, pause: Duration) {
        // One long pause, as of a suspended machine, is no lasting shortage.
        self.paused_s += pause.as_secs_f64().min(RATE_WINDOW_S / 5.0);
        let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX).min(cx.now.ms_since(Mono(0)));
        let began = cx.now.minus_ms(pause_ms);
        let mut explained = Vec::new();
        for (transfer, path, late) in estimates.late_after(began) {
            // The work that has piled up may take as long again.
            let is_short = late.took.saturating_sub(late.limit) / 2 <= pause;
            if transfer.gateway == cx.gateway && late.symptom != Symptom::Failed && is_short {
                explained.push(transfer);
                let outcome = Outcome::Withdrawn;
                self.outputs.push(TransferOutput::Observed(Observation { transfer, path, began, outcome }));
            }
        }
        self.untimed.retain(|_, it| !explained.contains(&it.id));
        for transfer in self.in_flight.values_mut().chain(self.unsettled.values_mut().flatten()) {
            if transfer.ended_at().is_none_or(|at| at > began) {
                transfer.paused_ms = transfer.paused_ms.saturating_add(pause_ms);
            }
            if explained.contains(&transfer.id) {
                transfer.reported = Reported::Nothing;
            }
        }
    }
}
