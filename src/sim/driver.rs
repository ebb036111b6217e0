//! Event notifications for a driven world, which is a simulation whose caller supplies the clients and engines.

use std::collections::VecDeque;
use std::sync::Arc;

use seam_cores::policy::record::DecisionRecord;
use seam_types::model::{LeaseId, PathId, RequestId};

/// An event reported to the caller that drives a world.
#[derive(Clone, Debug)]
pub enum Notice {
    /// An agent made a routing decision. In a driven world, the audit log does not keep the record.
    Decided(Arc<DecisionRecord>),
    /// A request got no lease.
    Refused(RequestId),
    /// An attempt on this path has failed.
    Broke(PathId),
    /// A request's transfer has run out of attempts.
    Failed(RequestId),
    /// A request's KV cache reached a decode host. The request's session lasts until the caller invokes
    /// [`World::session_ends`](super::World::session_ends).
    Landed(RequestId, LeaseId),
    /// A write started by [`World::write`](super::World::write) has ended. The flag says
    /// whether its bytes were delivered.
    Written(u64, bool),
}

/// The state of a world that a caller drives.
pub(super) struct Outside {
    /// The notices that the caller has yet to read. All of them were caused by the most recently processed event.
    pub(super) notices: VecDeque<Notice>,
    /// Whether hosts run agents. Without them, the caller chooses the paths.
    pub(super) has_agents: bool,
}
