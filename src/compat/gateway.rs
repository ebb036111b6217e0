//! The gateway's request records, and its routing types as released in 0.2.

mod ask;
mod fleet;
mod handovers;
mod life;

pub use crate::cores::routing::{
    Attempt as Try, BYTES_PER_TOKEN, BadBody, Blocks, Class, MergeError as Unjoined, NoPlacement as NoPlace,
    NotSplit as Why, PeerUpdate as News, Phase as Standing, Pieces, Placement as Place, RequestRecord,
    ResponseMerger as Join, ServingMode as Way, Span, explain,
};
pub use ask::{Ask, Errand, Parts, Route};
pub use fleet::{Chosen, Fleet};
pub use handovers::{PendingTransfer as UnderWay, Transfer as Moving, TransferTimer as Handovers};
pub use life::{Failure, Life, Refusal, Rules, Step, Told};

/// The error message for a request that is rejected because the queue is full.
#[deprecated = "match the error code `engines_full` instead"]
pub const LINE_FULL: &str = crate::cores::routing::QUEUE_FULL;

#[cfg(test)]
mod tests;
