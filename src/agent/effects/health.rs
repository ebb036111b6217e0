//! Effects of the health core's outputs: metrics, logs, events and path reports.

use std::sync::Arc;

use super::steps::Executor;
use crate::agent::actors::owner::Effects;
use crate::agent::store::Event;
use crate::base::core::{Mono, Now};
use crate::cores::health::{HealthCore, Input, Output};
use crate::cores::host::reports::Reports;
use crate::io::metrics::PathSeries;

/// Minimum interval between lateness warnings. An overloaded host can flap more than once a second.
const LATE_INTERVAL_MS: u64 = 60_000;

/// Performs the health core's outputs.
pub(crate) struct HealthEffects {
    executor: Arc<Executor>,
    reports: Reports,
    late: Late,
}

/// Rate limiter for log lines about this host's scheduling lateness.
#[derive(Default)]
struct Late {
    /// Time of the last warning.
    said: Option<Mono>,
    /// Times that this host became late since that warning.
    times: u64,
    /// Start of the current late period, if any.
    since: Option<Mono>,
}

impl HealthEffects {
    pub(crate) fn new(executor: Arc<Executor>) -> Self {
        Self { executor, reports: Reports::default(), late: Late::default() }
    }
}

impl Late {
    /// Warns at most once per interval, and logs recovery only after a late period of at least that length.
    fn says(&mut self, now: Now, frozen: bool) {
        if !frozen {
            let ms = self.since.take().map_or(0, |since| now.mono.ms_since(since));
            if ms >= LATE_INTERVAL_MS {
                tracing::info!(
                    seconds = ms / 1_000,
                    "scheduling delay is back to normal; path states are no longer frozen"
                );
            }
            return;
        }
        self.since = Some(now.mono);
        self.times += 1;
        if self.said.is_none_or(|said| now.mono >= said.plus_ms(LATE_INTERVAL_MS)) {
            tracing::warn!(
                times = self.times,
                "this host has high scheduling delay; path states are frozen unless a path stops responding \
                 (seam_node_frozen)"
            );
            (self.said, self.times) = (Some(now.mono), 0);
        }
    }
}

impl Effects for HealthEffects {
    type Core = HealthCore;
    type Answer = std::convert::Infallible;

    fn tick() -> Input {
        Input::Tick
    }

    fn perform(&mut self, core: &HealthCore, now: Now, output: Output) -> Option<(u64, Self::Answer)> {
        match &output {
            Output::Report(report) => {
                let pool = self.executor.links.pool_of(&report.path.destination);
                self.executor.links.metrics.path(&report.path, pool.as_ref(), PathSeries { health: report.health });
            }
            Output::Transition { path, from, to } => {
                self.executor.links.metrics.transition(*from, *to);
                self.executor.store.tell(&Event::transition(now.wall_ms, path, *from, *to));
                self.executor.console.memory.transition(now.wall_ms, path, *from, *to);
                tracing::info!(%path, %from, %to, "path state");
            }
            Output::Gone(path) => {
                self.executor.links.metrics.path_gone(path);
                self.executor.console.memory.path_gone(path);
            }
            Output::Discarded { reason, .. } => self.executor.links.metrics.discarded(*reason),
            Output::Frozen(frozen) => {
                self.executor.links.metrics.set("seam_node_frozen", &[], f64::from(u8::from(*frozen)));
                self.late.says(now, *frozen);
            }
            Output::Refused(invalid) => tracing::error!(%invalid, "health settings update failed"),
            Output::Canary(_) => {}
        }
        let mut steps = Vec::new();
        self.reports.health_said(core, now, output, &mut steps);
        self.executor.carry_out(steps.into_iter());
        None
    }
}
