//! What is learned of hosts from how requests went there.

use super::breaker::Who;
use super::{Chosen, Fleet};
use crate::core::Mono;
use crate::engine::State;
use crate::model::NodeName;

/// An engine that said it is busy is passed over for so long, in milliseconds.
const BUSY_MS: u64 = 250;
/// And for twice as long each time that it says so again, so often at most: 4 s.
const MAX_BUSY_TIMES: u32 = 4;
/// One that hands over no KV is so for longer: that is how it was started.
const NO_KV_MS: u64 = 30_000;
/// An agent that did not answer is not asked for so long, in milliseconds.
const SILENT_MS: u64 = 3_000;
/// By then SGLang has noticed that a connection was closed, and a reading shows it, in milliseconds.
const NOTICED_MS: u64 = 5_000;

impl Fleet {
    /// What a prefill host was chosen to compute has come back, or will not.
    pub(in crate::gateway) fn computed(&mut self, chosen: &Chosen) {
        if let Some(host) = self.hosts.get_mut(&chosen.node) {
            host.computing = host.computing.saturating_sub(chosen.is_coming.into());
            host.waiting_tokens = host.waiting_tokens.saturating_sub(chosen.computes);
        }
    }

    /// A request counts at its decode host from now on, though its prompt is still being computed.
    pub(in crate::gateway) fn has_come(&mut self, prefill: &mut Chosen) {
        if let Some(host) = self.hosts.get_mut(&prefill.node) {
            host.computing = host.computing.saturating_sub(std::mem::take(&mut prefill.is_coming).into());
        }
    }

    /// A host answers a request whose prompt `prefill` computed.
    pub(in crate::gateway) fn answers(&mut self, now: Mono, node: &NodeName, prefill: &NodeName) {
        self.breakers.tries(now, &Who::Host(node.clone()));
        self.breakers.tries(now, &Who::Pair { prefill: prefill.clone(), decode: node.clone() });
        if let Some(host) = self.hosts.get_mut(node) {
            host.answers();
        }
    }

    /// A host is done with a request; `is_long` if it counted as one with a long prompt.
    pub(in crate::gateway) fn answered(&mut self, node: &NodeName, is_long: bool) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.answering = host.answering.saturating_sub(1);
            host.long = host.long.saturating_sub(u32::from(is_long));
        }
    }

    /// A request was cancelled while KV may have been on its way to a host: its place there stays taken.
    pub(in crate::gateway) fn cancelled(&mut self, now: Mono, prefill: &NodeName, node: &NodeName) {
        if let Some(host) =
            self.hosts.get_mut(node).filter(|host| host.cancelled.len() < host.card.load.max_sessions as usize)
        {
            host.cancelled.push((now, prefill.clone()));
        }
    }

    /// A prefill engine has no request and no KV, so that it writes into no room.
    pub(super) fn writes_nothing(&mut self, now: Mono, prefill: &NodeName) {
        for host in self.hosts.values_mut() {
            host.cancelled.retain(|(at, from)| from != prefill || now.ms_since(*at) < NOTICED_MS);
        }
    }

    /// A long prompt has been computed by the engine that answers it.
    pub(in crate::gateway) fn long_is_computed(&mut self, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.long = host.long.saturating_sub(1);
        }
    }

    /// A request has come.
    pub(in crate::gateway) fn came(&mut self, now: Mono) {
        self.retries.request(now);
    }

    /// Whether a request may begin anew now; if not, when to ask again.
    pub(in crate::gateway) fn may_retry(&mut self, now: Mono) -> Result<(), Mono> {
        self.retries.take(now)
    }

    /// An engine has done what it was asked, with what `prefill` had computed if that was another one.
    pub(in crate::gateway) fn worked(&mut self, node: &NodeName, prefill: Option<&NodeName>) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.busy_times = 0;
        }
        self.breakers.worked(&Who::Host(node.clone()));
        if let Some(prefill) = prefill {
            self.breakers.worked(&Who::Pair { prefill: prefill.clone(), decode: node.clone() });
        }
    }

    /// An engine failed a request: others are taken for a while.
    pub(in crate::gateway) fn failed(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node).filter(|host| host.has_left) {
            // Nobody will say that it is back, unless its agent comes back too.
            host.card.state = State::Dead;
        }
        self.breakers.failed(now, Who::Host(node.clone()));
    }

    /// An engine answered a request with an error of its own, going on from the KV of `prefill` if that was another
    /// one. Where several do so in a row, it or the two are kept out of the way for a while.
    pub(in crate::gateway) fn erred(&mut self, now: Mono, node: &NodeName, prefill: Option<&NodeName>) {
        let who = match prefill {
            Some(prefill) => Who::Pair { prefill: prefill.clone(), decode: node.clone() },
            None => Who::Host(node.clone()),
        };
        self.breakers.erred(now, who);
        if let Some(host) = self.hosts.get_mut(node).filter(|host| host.has_left) {
            // Nobody looks after it.
            host.card.state = State::Dead;
        }
    }

    /// A host had no place for a request: others are asked first for a moment.
    pub(in crate::gateway) fn has_no_room(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node).filter(|host| !host.is_busy(now)) {
            host.busy_until = Some(now.plus_ms(BUSY_MS));
        }
    }

    /// An engine said that it is busy, which is no failure. One that says so again is left alone for longer.
    pub(in crate::gateway) fn is_busy(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node).filter(|host| !host.is_busy(now)) {
            host.busy_until = Some(now.plus_ms(BUSY_MS << host.busy_times.min(MAX_BUSY_TIMES)));
            host.busy_times += 1;
        }
    }

    /// A prefill engine handed over no KV.
    pub(in crate::gateway) fn hands_over_nothing(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.no_kv_until = Some(now.plus_ms(NO_KV_MS));
        }
    }

    /// An agent did not answer: its engine is used without it.
    pub(in crate::gateway) fn is_silent(&mut self, now: Mono, node: &NodeName) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.silent_until = Some(now.plus_ms(SILENT_MS));
        }
    }
}
