use crate::ledger::{Arrived, OpenRefusal};
use crate::model::{Extent, LeaseCallReply};

/// A response from the ledger.
pub(crate) enum Answer {
    Call(LeaseCallReply),
    Opened(Result<Vec<Extent>, OpenRefusal>),
    Accepted(Result<Arrived, OpenRefusal>),
}
