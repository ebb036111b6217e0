//! A bounded log of the prompts that this gateway has routed, from which it updates other gateways.

use std::collections::VecDeque;

use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use crate::cache::Blocks;

/// The limit on the prompt blocks kept for peers, which also bounds the size of one update. It covers at least 4
/// million tokens.
const MAX_BLOCKS: usize = 65_536;
const MAX_PROMPTS: usize = 4_096;

/// This gateway's newest prompts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RecentPrompts {
    /// Each prompt with its engine and rank, oldest first.
    pub(crate) prompts: VecDeque<(NodeName, u16, Blocks)>,
    blocks: usize,
    /// The number of older prompts that have been dropped from the log.
    pub(crate) dropped: usize,
}

impl RecentPrompts {
    pub(crate) fn push(&mut self, engine: &NodeName, rank: u16, blocks: &Blocks) {
        self.blocks += blocks.len();
        self.prompts.push_back((engine.clone(), rank, blocks.clone()));
        while (self.blocks > MAX_BLOCKS || self.prompts.len() > MAX_PROMPTS)
            && let Some((.., oldest)) = self.prompts.pop_front()
        {
            self.blocks -= oldest.len();
            self.dropped += 1;
        }
    }
}
