//! Effects of the health core's outputs: metrics, logs, events and path reports.

use std::sync::Arc;

use seam_cores::health::{HealthCore, Input, Output};
use seam_cores::host::reports::Reports;
use seam_types::core::{Mono, Now};

use super::steps::Executor;
use crate::actors::owner::Effects;
use crate::metrics::PathSeries;
use crate::store::Event;

/// The minimum interval between warnings about high scheduling delay, in milliseconds. An overloaded host can switch
/// between late and on time more than once a second.
const LATE_INTERVAL_MS: u64 = 60_000;

/// Performs the health core's outputs.
pub(crate) struct HealthEffects {
    executor: Arc<Executor>,
    reports: Reports,
    late: LatenessLog,
}

/// Rate limiter for log lines about this host's scheduling lateness.
#[derive(Default)]
struct LatenessLog {
    /// Time of the last warning.
    warned_at: Option<Mono>,
    /// Times that this host became late since that warning.
    times: u64,
    /// Start of the current late period, if any.
    since: Option<Mono>,
}

impl HealthEffects {
    pub(crate) fn new(executor: Arc<Executor>) -> Self {
        Self { executor, reports: Reports::default(), late: LatenessLog::default() }
    }
}

impl LatenessLog {
    /// Warns about high scheduling delay at most once per `LATE_INTERVAL_MS`. Logs the return to normal only if the
    /// delay had been high for at least that long.
    fn update(&mut self, now: Now, frozen: bool) {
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
        if self.warned_at.is_none_or(|warned_at| now.mono >= warned_at.plus_ms(LATE_INTERVAL_MS)) {
            tracing::warn!(
                times = self.times,
                "this host has high scheduling delay; path states are frozen unless a path stops responding \
                 (seam_node_frozen)"
            );
            self.warned_at = Some(now.mono);
            self.times = 0;
        }
    }
}

impl Effects for HealthEffects {
    type Core = HealthCore;
    type Response = std::convert::Infallible;

    fn tick() -> Input {
        Input::Tick
    }

    fn perform(&mut self, core: &HealthCore, now: Now, output: Output) -> Option<(u64, Self::Response)> {
        match &output {
            Output::Report(report) => {
                let pool = self.executor.cores.pool_of(&report.path.destination);
                self.executor.cores.metrics.path(&report.path, pool.as_ref(), PathSeries { health: report.health });
            }
            Output::Transition { path, from, to } => {
                self.executor.cores.metrics.transition(*from, *to);
                self.executor.store.publish(&Event::transition(now.wall_ms, path, *from, *to));
                self.executor.console.history.record_transition(now.wall_ms, path, *from, *to);
                tracing::info!(%path, %from, %to, "path state changed");
            }
            Output::Gone(path) => {
                self.executor.cores.metrics.path_gone(path);
                self.executor.console.history.forget_path(path);
            }
            Output::Discarded { reason, .. } => self.executor.cores.metrics.discarded(*reason),
            Output::Frozen(frozen) => {
                self.executor.cores.metrics.set("seam_node_frozen", &[], f64::from(u8::from(*frozen)));
                self.late.update(now, *frozen);
            }
            Output::Refused(invalid) => tracing::error!(%invalid, "health settings update failed"),
            Output::Canary(_) => {}
        }
        let mut steps = Vec::new();
        self.reports.health_said(core, now, output, &mut steps);
        self.executor.execute(steps.into_iter());
        None
    }
}
