//! The stages of a request, from which the console draws its waterfall, and its estimated token counts.

use seam_types::model::coded;
use serde::{Deserialize, Serialize};

coded!(
    /// What a request was waiting for, as the gateway sees it. A stage at an engine includes that engine's own queue.
    StageKind {
        /// Capacity, or an agent's choice of a decode host.
        Queue = "queue",
        /// The slices of a long prompt, and the waits between them.
        Slices = "slices",
        /// The prompt's computation. On an aggregated engine it lasts until the first token.
        Prefill = "prefill",
        /// The KV transfer, until the decode engine's first token.
        Transfer = "transfer",
        /// The tokens after the first.
        Decode = "decode",
        /// The transfer and the decode together. They cannot be told apart if the response is not streamed.
        TransferAndDecode = "transfer_and_decode",
        /// The prefill and the decode together, for a response from an aggregated engine that is not streamed.
        PrefillAndDecode = "prefill_and_decode",
    }
);

/// One stage of one attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stage {
    /// The kind of stage.
    pub kind: StageKind,
    /// The name of the newest attempt at that time; empty before the first.
    pub attempt: String,
    /// The stage's start, in milliseconds after the request's arrival.
    pub start_ms: f64,
    /// The stage's end, in milliseconds after the request's arrival.
    pub end_ms: f64,
}

/// The token counts of a request that no engine has reported, so that the gateway has estimated them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Estimated {
    /// The prompt's tokens, from the length of its text.
    pub prompt: bool,
    /// The cached tokens, from the gateway's prefix index.
    pub cached: bool,
    /// The output tokens, from the number of events.
    pub output: bool,
}
