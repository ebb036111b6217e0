//! What gateways tell each other, so that several choose as one would: where prompts went, and what is under way.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::Fleet;
use crate::gateway::Blocks;
use crate::model::{NodeName, Role};

/// Blocks of the newest prompts that are kept for others, and so those of one message: 4 million tokens at least.
const MAX_BLOCKS: usize = 65_536;
/// And the prompts themselves.
const MAX_PROMPTS: usize = 4_096;

/// What one gateway has under way at one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Work {
    /// Tokens that it is to compute, without those that it had cached.
    pub(super) tokens: u32,
    /// The requests that those are of, until they count at a decode host.
    pub(super) computing: u32,
    /// Requests that it answers.
    pub(super) answering: u32,
    /// Rooms that are still taken after their requests were cancelled.
    pub(super) cancelled: u32,
}

/// One gateway's word to another. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct News {
    /// Prompts since its last word, and the hosts that they went to.
    sent: Vec<(NodeName, Blocks)>,
    /// All that is under way now, so that a word that is lost leaves nothing behind.
    work: BTreeMap<NodeName, Work>,
}

/// This gateway's newest prompts.
#[derive(Clone, Debug, Default)]
pub(super) struct Sent {
    newest: VecDeque<(NodeName, Blocks)>,
    blocks: usize,
    /// How many came before them.
    forgotten: usize,
}

impl Sent {
    pub(super) fn note(&mut self, node: &NodeName, blocks: &Blocks) {
        self.blocks += blocks.len();
        self.newest.push_back((node.clone(), blocks.clone()));
        while (self.blocks > MAX_BLOCKS || self.newest.len() > MAX_PROMPTS)
            && let Some((_, oldest)) = self.newest.pop_front()
        {
            self.blocks -= oldest.len();
            self.forgotten += 1;
        }
    }
}

impl Fleet {
    /// The next word for a gateway that was `told` of so many prompts, none at first; and how many it has missed.
    pub fn news(&self, told: &mut Option<usize>) -> (News, usize) {
        let Sent { newest, forgotten, .. } = &self.sent;
        let all = forgotten + newest.len();
        let known = told.replace(all).unwrap_or(all);
        let sent = newest.iter().skip(known.saturating_sub(*forgotten)).cloned().collect();
        let work = self.hosts.iter().map(|(node, host)| (node, host.own_work()));
        let work = work.filter(|(_, work)| *work != Work::default()).map(|(node, work)| (node.clone(), work)).collect();
        (News { sent, work }, forgotten.saturating_sub(known))
    }

    /// Another gateway's word; an empty one where it is gone.
    pub fn hear(&mut self, gateway: &NodeName, news: &News) {
        for (node, blocks) in &news.sent {
            if let Some(host) = self.hosts.get_mut(node) {
                host.cache.take(blocks, host.cache_tokens());
            }
        }
        for (node, host) in &mut self.hosts {
            match news.work.get(node) {
                Some(work) => host.others.insert(gateway.clone(), *work),
                None => host.others.remove(gateway),
            };
        }
    }

    /// The blocks that a host is taken to have cached, each with its tokens, for a gateway that is new.
    #[must_use]
    pub fn cached(&self, node: &NodeName) -> Vec<(u64, u64)> {
        self.hosts.get(node).map(|host| host.cache.all().collect()).unwrap_or_default()
    }

    /// The prefill hosts that are up.
    pub fn computing(&self) -> impl Iterator<Item = &NodeName> {
        self.hosts.iter().filter(|(_, host)| host.is(Role::Prefill) && host.may_serve()).map(|(node, _)| node)
    }

    /// Takes in what another gateway says is [`cached`](Self::cached).
    pub fn inherit(&mut self, node: &NodeName, cached: &[(u64, u64)]) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.cache.inherit(cached, host.cache_tokens());
        }
    }
}
