//! The record behind the finding that no prompt is split.

use serde::{Deserialize, Serialize};

use crate::base::core::Mono;

/// The long prompts of one model since its last split one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct UnsplitRun {
    pub(super) prompts: u64,
    pub(super) last_at: Mono,
    pub(super) reason: String,
    /// The last failure of a split attempt. It keeps later requests from trying, so it explains them too.
    pub(super) failure: Option<String>,
}
