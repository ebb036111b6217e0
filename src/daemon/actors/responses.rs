//! The responses of the cores that take requests.

use std::sync::Arc;

use seam_cores::ledger::{Arrived, OpenRefusal};
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::{Plan, RouteProblem, TransferProblem};
use seam_types::model::{Extent, LeaseCallReply};

/// A response from the policy.
pub enum PolicyResponse {
    Route(Result<Arc<DecisionRecord>, RouteProblem>),
    Plan(Result<Plan, TransferProblem>),
    Done(bool),
}

/// A response from the ledger.
pub enum LedgerResponse {
    Call(LeaseCallReply),
    Opened(Result<Vec<Extent>, OpenRefusal>),
    Accepted(Result<Arrived, OpenRefusal>),
}
