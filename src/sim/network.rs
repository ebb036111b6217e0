//! The simulated network between hosts, shared by gossip, leases and rails.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::settings::Link;

/// The retransmission delay for a lost datagram of a stream, in milliseconds.
const RESEND_MS: f64 = 25.0;
/// The maximum number of consecutive losses of one message.
const MAX_LOSSES: u32 = 8;

/// The network between hosts, with faults per directed edge.
#[derive(Debug)]
pub struct Network {
    pub(super) link: Link,
    cut: BTreeSet<(usize, usize)>,
    loss: BTreeMap<(usize, usize), f64>,
    slow_ms: BTreeMap<(usize, usize), f64>,
    muted: BTreeSet<usize>,
    rng: ChaCha8Rng,
}

impl Network {
    pub(super) fn new(link: Link, seed: u64) -> Self {
        Self {
            link,
            cut: BTreeSet::new(),
            loss: BTreeMap::new(),
            slow_ms: BTreeMap::new(),
            muted: BTreeSet::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    /// Whether traffic can flow from host `from` to host `to`.
    #[must_use]
    pub(crate) fn connects(&self, from: usize, to: usize) -> bool {
        from == to || !self.cut.contains(&(from, to))
    }

    /// Whether two hosts are connected in both directions.
    #[must_use]
    pub fn connects_both(&self, one: usize, other: usize) -> bool {
        self.connects(one, other) && self.connects(other, one)
    }

    /// Whether no cut, loss rate or extra delay has been injected between two hosts, in either direction.
    #[must_use]
    pub fn is_plain(&self, one: usize, other: usize) -> bool {
        [(one, other), (other, one)]
            .iter()
            .all(|edge| !self.cut.contains(edge) && !self.loss.contains_key(edge) && !self.slow_ms.contains_key(edge))
    }

    /// Whether any edge is cut.
    #[must_use]
    pub(crate) fn any_cut(&self) -> bool {
        !self.cut.is_empty()
    }

    /// Whether a host's load records are held back.
    #[must_use]
    pub(crate) fn is_muted(&self, node: usize) -> bool {
        self.muted.contains(&node)
    }

    pub(super) fn set_cut(&mut self, from: usize, to: usize, cut: bool) {
        if cut && from != to {
            self.cut.insert((from, to));
        } else {
            self.cut.remove(&(from, to));
        }
    }

    pub(super) fn set_loss(&mut self, from: usize, to: usize, loss: Option<f64>) {
        match loss {
            Some(loss) => self.loss.insert((from, to), loss.clamp(0.0, 1.0)),
            None => self.loss.remove(&(from, to)),
        };
    }

    pub(super) fn set_slow(&mut self, from: usize, to: usize, ms: Option<f64>) {
        match ms {
            Some(ms) => self.slow_ms.insert((from, to), ms.max(0.0)),
            None => self.slow_ms.remove(&(from, to)),
        };
    }

    pub(super) fn set_muted(&mut self, node: usize, muted: bool) {
        if muted {
            self.muted.insert(node);
        } else {
            self.muted.remove(&node);
        }
    }

    /// A datagram's delay, in nanoseconds; `None` if it is lost.
    pub(super) fn datagram(&mut self, from: usize, to: usize) -> Option<u64> {
        let arrives = self.connects(from, to) && !self.loses(from, to);
        let delay = self.delay_ms(from, to);
        arrives.then(|| nanos(delay))
    }

    /// A stream message's delay, in nanoseconds; `None` while the edge is cut.
    pub(super) fn message(&mut self, from: usize, to: usize) -> Option<u64> {
        let mut delay = self.delay_ms(from, to);
        let mut losses = 0;
        while losses < MAX_LOSSES && self.loses(from, to) {
            losses += 1;
            delay += RESEND_MS;
        }
        self.connects(from, to).then(|| nanos(delay))
    }

    fn delay_ms(&mut self, from: usize, to: usize) -> f64 {
        let slow = self.slow_ms.get(&(from, to)).copied().unwrap_or(0.0);
        self.link.latency_ms + slow + self.link.jitter_ms * self.rng.random::<f64>()
    }

    fn loses(&mut self, from: usize, to: usize) -> bool {
        let loss = self.loss.get(&(from, to)).copied().unwrap_or(self.link.loss);
        loss > 0.0 && self.rng.random::<f64>() < loss
    }
}

/// Converts milliseconds to nanoseconds; negative values become 0.
pub(super) fn nanos(ms: f64) -> u64 {
    // The value is always below 2^53, so the cast is exact.
    libm::round(ms.max(0.0) * 1e6) as u64
}

/// The address on which a host's mesh listens.
pub(super) fn mesh_address(index: usize) -> SocketAddr {
    SocketAddr::from(([10, 1, (index / 250) as u8, (index % 250) as u8], 7946))
}
