//! What an endpoint owes to the prompts that yield to more urgent ones, and to its running streams.

mod time_owed;

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::cache::Blocks;
use crate::request::RequestProfile;

/// The streams whose time per token is protected: those of at least this urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamPace {
    pub(crate) urgency: u8,
    /// Their tightest target, in microseconds.
    pub(crate) tpot_us: Option<u64>,
}

/// The part of [`Turns`] that gateways tell each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SharedTurns {
    /// The time until the endpoint has computed the gateway's prompts.
    owed_ms: u32,
    /// The time until its streams have made up for their stalls.
    recovery_ms: u32,
    claimed_tokens: u32,
    /// The gateways in which prompts wait for the endpoint.
    claimants: u32,
    most_urgent_stream: Option<u8>,
}

impl SharedTurns {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            owed_ms: self.owed_ms.saturating_add(other.owed_ms),
            recovery_ms: self.recovery_ms.max(other.recovery_ms),
            claimed_tokens: self.claimed_tokens.saturating_add(other.claimed_tokens),
            claimants: self.claimants.saturating_add(other.claimants),
            most_urgent_stream: self.most_urgent_stream.max(other.most_urgent_stream),
        }
    }
}

/// A prompt whose slices are being computed. The prefix index already lists all of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Unfinished {
    pub(crate) blocks: Blocks,
    pub(crate) computed_tokens: u64,
    pub(crate) urgency: u8,
}

/// An amount of work, and the part of it that belongs to strict classes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ByStrictness {
    pub(crate) strict: f64,
    pub(crate) all: f64,
}

impl ByStrictness {
    pub(crate) fn add(&mut self, amount: f64, is_strict: bool) {
        self.all += amount;
        if is_strict {
            self.strict += amount;
        }
    }

    pub(crate) fn strict_share(self) -> f64 {
        if self.all > 0.0 { self.strict / self.all } else { 0.0 }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Turns {
    /// The microseconds of this gateway's prompts since the load was last sampled.
    pub(crate) unsampled: ByStrictness,
    /// The tokens of the prompts that wait in this gateway for this very endpoint, because it has their prefixes.
    pub(crate) claimed_tokens: u64,
    /// For each urgency, the time from which a prompt may enter however busy the endpoint is, to get its minimum share.
    pub(crate) share_due_at: BTreeMap<u8, Mono>,
    /// The unfinished prompts, by request.
    pub(crate) unfinished: BTreeMap<u64, Unfinished>,
    /// The endpoint has lost slices or left one unanswered, and gets none until this time.
    pub(crate) no_slices_until: Mono,
    /// A leaky bucket: the time at which the protected streams will have made up for the prompts that stalled them.
    recovered_at: Mono,
    of_peers: SharedTurns,
    /// The time at which the prompts of the other gateways will be computed.
    peers_done_at: Mono,
}

impl Turns {
    pub(super) fn set_of_peers(&mut self, now: Mono, of_peers: SharedTurns) {
        self.of_peers = of_peers;
        self.peers_done_at = now.plus_ms(of_peers.owed_ms.into());
    }

    pub(super) fn adopt_recovery(&mut self, now: Mono, of_peer: SharedTurns) {
        self.recovered_at = self.recovered_at.max(now.plus_ms(of_peer.recovery_ms.into()));
    }

    /// The number of gateways, this one included, among which the endpoint's minimum shares are divided.
    pub(crate) fn sharing_gateways(&self) -> f64 {
        1.0 + f64::from(self.of_peers.claimants)
    }

    /// The number of unfinished prompts of at least this urgency.
    pub(crate) fn unfinished_from(&self, urgency: u8) -> usize {
        self.unfinished.values().filter(|it| it.urgency >= urgency).count()
    }

    /// The tokens of a prompt that seem to be cached, although they are part of another request's unfinished prompt.
    /// Also returns the urgency of that request.
    pub(crate) fn pending_tokens(&self, demand: &RequestProfile) -> Option<(u64, u8)> {
        let mut most = None;
        for other in self.unfinished.values() {
            let shared = demand.blocks.iter().zip(other.blocks.iter()).take_while(|(own, other)| own == other).count();
            let pending = demand.tokens_of_blocks(shared).saturating_sub(other.computed_tokens);
            if pending > 0 {
                most = most.max(Some((pending, other.urgency)));
            }
        }
        most
    }
}
