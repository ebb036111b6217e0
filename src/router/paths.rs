//! Tracks the health of the KV paths between prefill and decode ranks. This component receives events about transfers,
//! and produces an [`Assessment`] of a path for a request class. The data flows one way:
//!
//! ```text
//! legs, tests, polls ─▶ events.rs ─▶ transfers/ ── Observation ──▶ estimates/ ─▶ assessment.rs ─▶ placement, agents,
//!                                                     ▲               │                            records, findings
//!                         other gateways ◀─▶ sharing.rs               └─▶ remedies/: tests, permits and budgets
//! ```
//!
//! Events about transfers enter through `Fleet::update_paths` in `fleet/transfers.rs`. `placement/path_terms.rs` turns
//! assessments into costs, and `report/path_choice.rs` writes them into the decision record.
//!
//! All health state is in `estimates/`. The component reads the list of engines, but changes nothing outside itself.
//! Other components ask it through `queries.rs`, and what they must act on is returned as a [`SignOfLife`].

mod assessment;
mod charges;
mod ends;
mod estimates;
mod events;
mod exchange;
mod fault_site;
mod observation;
mod part;
mod queries;
mod remedies;
mod scales;
mod sharing;
mod transfers;
mod upkeep;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::engines::EndpointId;
pub(super) use assessment::{Assessment, Needs, Penalty};
use estimates::Estimates;
pub(crate) use estimates::links::link_admits;
pub(super) use estimates::{PathCondition, Suspect};
pub use events::TestEvent;
use exchange::Exchange;
pub(super) use exchange::{SharedMember, SharedSample};
pub(super) use observation::{Late, Observation, Outcome, TransferId};
pub(super) use observation::{Reference, Symptom};
pub(super) use part::{End, Pair, Part, Path, Side};
pub(super) use remedies::Planner;
use remedies::Remedies;
pub use remedies::{TestReason, TransferTest};
pub(super) use scales::HANGS_AFTER_MS;
pub(super) use scales::{MEMORY, RECENT_MS};
pub use transfers::Resolution;
use transfers::Transfers;
pub(super) use transfers::{
    Connection, Context, Ending, MIN_SLOW_TRANSFERS, Owner, PairRecord, Reported, SlowRun, Transfer,
};

/// Everything that a gateway knows about its KV paths.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Paths {
    transfers: Transfers,
    estimates: Estimates,
    remedies: Remedies,
    exchange: Exchange,
    signs_of_life: Vec<SignOfLife>,
    refreshed_at: Mono,
}

/// Evidence from a transfer that a rank is alive. It keeps a rank that is only waiting on a bad path from being treated
/// as silent (unresponsive).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum SignOfLife {
    /// A leg on this rank is waiting for its KV transfer. The number is the sequence number of the routing choice that
    /// placed the leg.
    Waits(EndpointId, u64),
    /// The rank has answered a test in time.
    Answered(EndpointId),
}

impl Paths {
    /// Whether no part is suspect or gray, and no rank is under an inquiry. Placement can then skip the paths.
    #[inline]
    pub fn is_all_clear(&self) -> bool {
        self.estimates.is_all_clear() && self.transfers.inquiries.is_empty()
    }

    /// The number of transfers and observations that were not judged, or were forgotten early, for lack of space.
    pub fn dropped(&self) -> u64 {
        self.transfers.dropped + self.estimates.dropped() + self.exchange.dropped
    }

    pub(crate) fn take_signs_of_life(&mut self) -> Vec<SignOfLife> {
        std::mem::take(&mut self.signs_of_life)
    }
}
