//! Remembers which engine has last computed each prompt prefix, so that a search in a large fleet can find a cached
//! prefix without asking every rank. That engine is called the prefix's *home*.
//!
//! The table is only a hint. A new entry overwrites whatever its slot held, and the ranks' own prefix indexes still
//! decide what counts as cached.

use seam_types::model::Role;
use serde::{Deserialize, Serialize};

use crate::cache::{BLOCKS_PER_SAMPLE, Blocks, samples};
use crate::copy_on_write::CopyOnWrite;
use crate::engines::{Engine, EngineId, Engines};

/// The table has this many pages of this many slots, which is 8 MiB in all. That is about one slot for each sampled
/// block in the caches of a thousand ranks. The pages keep the copying after a snapshot short.
const PAGES: usize = 1_024;
const SLOTS_PER_PAGE: usize = 1_024;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Slot(
    /// The upper half of the key, which is never 0 in a slot that has been written.
    u32,
    u32,
);

/// The home of the longest prefix of a prompt that the table knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Home {
    pub(super) engine: EngineId,
    /// The length of the prefix.
    pub(super) blocks: usize,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Homes {
    /// Empty until the table is switched on. A page is allocated when it is first written.
    pages: Vec<CopyOnWrite<Vec<Slot>>>,
}

/// Where the home of a block is stored. A split prompt is cached on two engines, so each role has its own slot.
struct Key {
    page: usize,
    slot: usize,
    tag: u32,
}

impl Key {
    fn of(block: u64, role: Role) -> Self {
        let hash = if role == Role::Prefill { !block } else { block };
        let index = hash as usize;
        Self { page: index / SLOTS_PER_PAGE % PAGES, slot: index % SLOTS_PER_PAGE, tag: (hash >> 32) as u32 | 1 }
    }
}

impl Homes {
    /// Starts the table with what the ranks have cached so far. It then stays on, because filling it takes long.
    pub(super) fn switch_on(&mut self, engines: &Engines) {
        if !self.pages.is_empty() {
            return;
        }
        self.pages.resize_with(PAGES, CopyOnWrite::default);
        for engine in engines.iter() {
            for rank in &engine.endpoints {
                self.record_blocks(engine, rank.prefixes.entries().step_by(BLOCKS_PER_SAMPLE).map(|(block, _)| block));
            }
        }
    }

    /// Records a prompt that `engine` has been sent. The last block is stored beside the sampled ones, because it is
    /// what tells the next turn of a conversation from other prompts with the same start.
    pub(crate) fn record_prompt(&mut self, engine: &Engine, blocks: &Blocks) {
        self.record_blocks(engine, samples(blocks).map(|(block, _)| block).chain(blocks.last().copied()));
    }

    pub(crate) fn record_blocks(&mut self, engine: &Engine, blocks: impl Iterator<Item = u64>) {
        if self.pages.is_empty() {
            return;
        }
        for block in blocks {
            for role in [Role::Prefill, Role::Decode].into_iter().filter(|role| engine.has_role(*role)) {
                self.write(Key::of(block, role), engine.id);
            }
        }
    }

    fn write(&mut self, key: Key, engine: EngineId) {
        let Some(page) = self.pages.get_mut(key.page) else { return };
        page.resize(SLOTS_PER_PAGE, Slot::default());
        if let Some(slot) = page.get_mut(key.slot) {
            *slot = Slot(key.tag, engine.0);
        }
    }

    pub(super) fn find(&self, blocks: &Blocks, role: Role) -> Option<Home> {
        blocks.iter().enumerate().rev().find_map(|(at, block)| {
            let key = Key::of(*block, role);
            let Slot(tag, engine) = *self.pages.get(key.page)?.get(key.slot)?;
            (tag == key.tag).then_some(Home { engine: EngineId(engine), blocks: at + 1 })
        })
    }
}
