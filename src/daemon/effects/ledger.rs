//! Effects of the ledger core's outputs: responses, the lease marker, lease events and load reports.

use std::sync::Arc;

use seam_cores::host::headroom::Headroom;
use seam_cores::ledger::{Input, Ledger, Output, Stage};
use seam_types::core::Now;

use super::steps::Executor;
use crate::actors::ledger::LeaseMarker;
use crate::actors::owner::Effects;
use crate::actors::responses::LedgerResponse;
use crate::store::Event;

/// Performs the ledger's outputs.
pub(crate) struct LedgerEffects {
    executor: Arc<Executor>,
    headroom: Headroom,
    marker: LeaseMarker,
}

impl LedgerEffects {
    pub(crate) fn new(executor: Arc<Executor>, headroom: Headroom, marker: LeaseMarker) -> Self {
        Self { executor, headroom, marker }
    }
}

impl Effects for LedgerEffects {
    type Core = Ledger;
    type Response = LedgerResponse;

    fn tick() -> Input {
        Input::Tick
    }

    fn perform(&mut self, ledger: &Ledger, now: Now, output: Output) -> Option<(u64, LedgerResponse)> {
        match output {
            Output::Reply { key, reply } => return Some((key, LedgerResponse::Call(reply))),
            Output::Opened { key, lease, result } => {
                // Register the incoming write in the same step that opens the lease, so that a later step that voids
                // the lease can cancel the write.
                if result.is_ok() {
                    self.executor.inbound.landings.begin(&lease);
                }
                return Some((key, LedgerResponse::Opened(result)));
            }
            Output::Accepted { key, result } => return Some((key, LedgerResponse::Accepted(result))),
            Output::Longest(longest) => self.marker.write(longest),
            other => {
                if let Output::Staged { lease, from, to } = &other {
                    if to.is_none() {
                        self.executor.inbound.arrivals.forget(lease);
                    }
                    let label = |stage: &Option<Stage>| stage.map(Stage::as_str);
                    self.executor.store.publish(&Event::Lease {
                        ts: now.wall_ms,
                        lease,
                        from: label(from),
                        to: label(to),
                    });
                }
                let mut steps = Vec::new();
                self.headroom.ledger_said(ledger, other, &mut steps);
                self.executor.execute(steps.into_iter());
            }
        }
        None
    }
}
