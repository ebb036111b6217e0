//! The actor of the health core: it measures, logs and tells what the core says of paths.

use std::sync::Arc;

use crate::agent::cores::owner::Effects;
use crate::agent::links::Links;
use crate::agent::serve::store::Event;
use crate::core::{Mono, Now};
use crate::health::{HealthCore, Input, Output};
use crate::host::reports::Reports;
use crate::metrics::PathSeries;

/// The log says at most so often that this host is late: one that is comes and goes, more than once a second.
const LATE_INTERVAL_MS: u64 = 60_000;

/// Acts on what the health core says.
pub(crate) struct HealthEffects {
    links: Arc<Links>,
    reports: Reports,
    late: Late,
}

/// What the log has said of this host's lateness.
#[derive(Default)]
struct Late {
    /// When it said last that this host is late.
    said: Option<Mono>,
    /// How often this host has become late since.
    times: u64,
    /// Since when it is late, while it is.
    since: Option<Mono>,
}

impl HealthEffects {
    pub(crate) fn new(links: Arc<Links>) -> Self {
        Self { links, reports: Reports::default(), late: Late::default() }
    }
}

impl Late {
    /// Says that this host is late at most once in a while, and that it is no longer where it was for as long.
    fn says(&mut self, now: Now, frozen: bool) {
        if !frozen {
            let ms = self.since.take().map_or(0, |since| now.mono.ms_since(since));
            if ms >= LATE_INTERVAL_MS {
                tracing::info!(seconds = ms / 1_000, "this host is on time again: path states move again");
            }
            return;
        }
        self.since = Some(now.mono);
        self.times += 1;
        if self.said.is_none_or(|said| now.mono >= said.plus_ms(LATE_INTERVAL_MS)) {
            tracing::warn!(
                times = self.times,
                "this host is late itself most of the time: path states are frozen, unless a path stops answering (seam_node_frozen)"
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
                let pool = self.links.pool_of(&report.path.destination);
                self.links.metrics.path(&report.path, pool.as_ref(), PathSeries { health: report.health });
            }
            Output::Transition { path, from, to } => {
                self.links.metrics.transition(*from, *to);
                self.links.store.tell(&Event::transition(now.wall_ms, path, *from, *to));
                self.links.console.memory.transition(now.wall_ms, path, *from, *to);
                tracing::info!(%path, %from, %to, "path state");
            }
            Output::Gone(path) => {
                self.links.metrics.path_gone(path);
                self.links.console.memory.path_gone(path);
            }
            Output::Discarded { reason, .. } => self.links.metrics.discarded(*reason),
            Output::Frozen(frozen) => {
                self.links.metrics.set("seam_node_frozen", &[], f64::from(u8::from(*frozen)));
                self.late.says(now, *frozen);
            }
            Output::Refused(invalid) => tracing::error!(%invalid, "health settings refused"),
            Output::Canary(_) => {}
        }
        let mut steps = Vec::new();
        self.reports.health_said(core, now, output, &mut steps);
        self.links.carry_out(steps.into_iter());
        None
    }
}
