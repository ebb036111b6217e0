//! Keeps the gateway's own pauses from being blamed on paths. To a gateway that is short of CPU time, every transfer
//! looks late.

use std::time::Duration;

use seam_types::core::Mono;

use super::transfer::Reported;
use super::{Context, TransferOutput, Transfers};
use crate::paths::estimates::Estimates;
use crate::paths::observation::{Observation, Outcome, Symptom};
use crate::paths::scales::RATE_WINDOW_S;

/// The gateway is starved if its pauses take this share of the recent time.
const STARVED_SHARE: f64 = 0.25;

impl Transfers {
    /// The share of recent time for which the gateway was paused. Returns `None` unless the share is so high that no
    /// path can be blamed for a delay.
    pub(crate) fn starved_share(&self) -> Option<f64> {
        Some((self.paused_s / RATE_WINDOW_S).min(1.0)).filter(|share| *share >= STARVED_SHARE)
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.starved_share().is_some()
    }

    pub(super) fn fade_pauses(&mut self, seconds: f64) {
        self.paused_s /= 1.0 + seconds / RATE_WINDOW_S;
    }

    /// Records that the gateway's process has just resumed after a pause, and withdraws the late observations that the
    /// pause explains.
    pub(crate) fn record_pause(&mut self, cx: Context<'_>, estimates: &Estimates, pause: Duration) {
        // Cap each pause, because a single long one (a suspended machine, for example) does not mean a lasting CPU
        // shortage.
        self.paused_s += pause.as_secs_f64().min(RATE_WINDOW_S / 5.0);
        let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX).min(cx.now.ms_since(Mono(0)));
        let began = cx.now.minus_ms(pause_ms);
        let mut explained = Vec::new();
        for (transfer, path, late) in estimates.late_after(began) {
            // A pause explains a delay of up to twice its length, because the gateway also has to work off its backlog.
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
