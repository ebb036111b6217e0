//! The responses of the cores that take requests.

use std::sync::Arc;

use crate::base::model::{Extent, LeaseCallReply};
use crate::cores::ledger::{Arrived, OpenRefusal};
use crate::cores::policy::record::DecisionRecord;
use crate::cores::policy::{Plan, RouteProblem, TransferProblem};

/// A response from the policy.
pub(crate) enum PolicyResponse {
    Route(Result<Arc<DecisionRecord>, RouteProblem>),
    Plan(Result<Plan, TransferProblem>),
    Done(bool),
}

/// A response from the ledger.
pub(crate) enum LedgerResponse {
    Call(LeaseCallReply),
    Opened(Result<Vec<Extent>, OpenRefusal>),
    Accepted(Result<Arrived, OpenRefusal>),
}
