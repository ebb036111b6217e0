//! One combination of a plan's parameters.

use seam_config::plan::{FaultName, Fleet, Plan};
use seam_io::trace::KvModel;

use super::trace::Trace;

/// The fewest rails per host in the dead-rail scenario, so that traffic has other rails to move to.
const DEAD_RAIL_MIN_RAILS: usize = 4;

/// One scenario, identical for every policy.
#[derive(Clone, Copy)]
pub(super) struct Case<'a> {
    pub(super) plan: &'a Plan,
    pub(super) trace: &'a Trace,
    pub(super) model: KvModel,
    pub(super) link_gbps: f64,
    pub(super) fault: FaultName,
    pub(super) load: u32,
}

impl Case<'_> {
    pub(super) fn fleet(&self) -> Fleet {
        let min_rails = if self.fault == FaultName::DeadRail { DEAD_RAIL_MIN_RAILS } else { 1 };
        Fleet { rails: self.plan.fleet.rails.max(min_rails), ..self.plan.fleet }
    }
}
