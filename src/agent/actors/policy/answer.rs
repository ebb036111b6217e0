use std::sync::Arc;

use crate::cores::policy::record::DecisionRecord;
use crate::cores::policy::{Plan, RouteProblem, TransferProblem};

/// A response from the policy.
pub(crate) enum Answer {
    Route(Result<Arc<DecisionRecord>, RouteProblem>),
    Plan(Result<Plan, TransferProblem>),
    Done(bool),
}
