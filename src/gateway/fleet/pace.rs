//! How soon a prompt can be computed at best, by what prompts took lately.

use std::collections::VecDeque;

use super::{Chosen, Fleet};
use crate::core::Mono;
use crate::engine::Priority;
use crate::gateway::Ask;
use crate::model::Role;

/// Prompts that are looked back on.
const KEPT: usize = 16;
/// Fewer say nothing: an engine's first ones are slow.
const ENOUGH: usize = 3;
/// One counts for so long, in milliseconds: a host that gets nothing for its pace could not show a better one.
const COUNTS_MS: u64 = 30_000;
/// The time of fewer tokens is mostly that of any request.
const FEWEST_TOKENS: u64 = 256;

/// When each was done, its tokens, and its milliseconds for one.
#[derive(Clone, Debug, Default)]
pub(super) struct Pace(VecDeque<(Mono, u64, f64)>);

impl Pace {
    /// Milliseconds for so many tokens at the best of them; 0 while too few are known.
    fn least_ms(&self, now: Mono, tokens: u64) -> u64 {
        let fresh = || self.0.iter().filter(|(at, ..)| now.ms_since(*at) < COUNTS_MS);
        if fresh().count() < ENOUGH {
            return 0;
        }
        // Part of each time is that of any request, so that short prompts say little of far longer ones.
        let known = fresh().map(|(_, tokens, _)| tokens.saturating_mul(2)).max().unwrap_or(0);
        (tokens.min(known) as f64 * fresh().map(|(.., ms)| *ms).fold(f64::MAX, f64::min)) as u64
    }
}

impl Fleet {
    /// A prefill host has computed what it was sent at `since`.
    pub(in crate::gateway) fn took(&mut self, now: Mono, chosen: &Chosen, since: Mono) {
        let tokens = chosen.behind.saturating_add(chosen.computes);
        if let Some(host) = self.hosts.get_mut(&chosen.node).filter(|_| tokens >= FEWEST_TOKENS) {
            host.pace.0.push_front((now, tokens, now.ms_since(since) as f64 / tokens as f64));
            host.pace.0.truncate(KEPT);
        }
    }

    /// Milliseconds until the quickest prefill host can have computed a prompt; 0 where that is not known.
    pub(in crate::gateway) fn soonest_ms(&self, now: Mono, ask: &Ask) -> u64 {
        let hosts = self.hosts.values().filter(|host| host.is(Role::Prefill) && host.may_serve() && host.serves(ask));
        let times = hosts.map(|host| {
            let own = ask.tokens - ask.cached(host.cache.cached_tokens(&ask.blocks));
            // With a priority it may pass all that wait. One of them may be all but done.
            let waiting = host.backlog() - host.backlog() / u64::from(host.of_all(|work| work.computing).max(1));
            let before = if host.card.priority == Priority::None { waiting } else { 0 };
            host.pace.least_ms(now, own + before)
        });
        times.min().unwrap_or(0)
    }
}
