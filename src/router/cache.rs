//! What each endpoint has cached, and the protection of those caches against thrashing.
//!
//! `prefix.rs` is the index of one endpoint, and `hits.rs` looks a prompt up in it. [`Protection`] decides which
//! prompts have to wait, so that they do not evict prefixes that are about to be used again.

mod hits;
mod misses;
mod offload;
pub(crate) mod prefix;
mod protection;
mod recomputation;
mod reuse;
mod young_tokens;

pub(super) use misses::Misses;
pub(super) use offload::Offload;
pub use prefix::Blocks;
pub use prefix::PREFIX_HASH_VERSION;
pub(super) use prefix::{BLOCKS_PER_SAMPLE, PrefixIndex, blocks, samples, tokens_of};
pub(super) use protection::PinnedPrompt;
pub(super) use reuse::Protection;
pub(super) use young_tokens::YoungTokens;
