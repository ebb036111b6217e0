use crate::base::model::{Extent, LeaseCallReply};
use crate::cores::ledger::{Arrived, OpenRefusal};

/// A response from the ledger.
pub(crate) enum Answer {
    Call(LeaseCallReply),
    Opened(Result<Vec<Extent>, OpenRefusal>),
    Accepted(Result<Arrived, OpenRefusal>),
}
