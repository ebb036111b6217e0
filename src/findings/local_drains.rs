//! Tracks the local drains of other hosts. A drain is local if it was requested on the host itself, without naming a
//! host.
//!
//! A local drain ends when its host restarts, but the other members remember it for longer, for two reasons. First, the
//! reboot is planned maintenance and not an outage. Second, the `undrain` that follows the reboot must not cancel
//! another operator's order.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use seam_types::model::{Generation, NodeName};

use super::MAX_ORDERS;

/// A drained host repeats its announcement at this interval, in milliseconds.
pub const ANNOUNCE_INTERVAL_MS: u64 = 10_000;
/// An announcement of a live host is valid for this many milliseconds.
const VALID_MS: u64 = 4 * ANNOUNCE_INTERVAL_MS;
/// A host that stopped while it was drained is expected back within this many milliseconds.
const ABSENCE_MS: u64 = 3_600_000;
/// An `undrain` command applies to a local drain only if the host last announced that drain within this many
/// milliseconds.
const REMEMBERED_MS: u64 = 24 * ABSENCE_MS;

/// The incarnation and the time of each host's last announcement. The incarnation is `None` once the host has
/// restarted.
#[derive(Default)]
pub struct LocalDrains(BTreeMap<NodeName, (Option<Generation>, Mono)>);

impl LocalDrains {
    /// Records a host's announcement that it is drained. If the table overflows, the oldest announcement is evicted.
    /// Returns false if the evicted announcement was recent enough that it may still have applied.
    pub fn record(&mut self, now: Mono, host: NodeName, generation: Generation) -> bool {
        self.0.insert(host, (Some(generation), now));
        if self.0.len() <= MAX_ORDERS {
            return true;
        }
        let oldest = self.0.iter().min_by_key(|(_, (_, at))| *at).map(|(host, _)| host.clone());
        oldest.and_then(|host| self.0.remove(&host)).is_none_or(|(_, at)| now.ms_since(at) >= ABSENCE_MS)
    }

    /// Forgets a host's local drain. Returns whether such a drain was still waiting for its `undrain`.
    pub fn end(&mut self, now: Mono, host: &NodeName) -> bool {
        self.0.remove(host).is_some_and(|(_, at)| now.ms_since(at) < REMEMBERED_MS)
    }

    /// Returns the hosts that are still drained, and those that stopped while drained and have not come back yet.
    /// `alive` gives the incarnation of a live member.
    pub fn in_effect(&mut self, now: Mono, alive: impl Fn(&NodeName) -> Option<Generation>) -> Vec<NodeName> {
        let mut hosts = Vec::new();
        for (host, (generation, at)) in &mut self.0 {
            let current = alive(host);
            // Once the host is back, its next absence is not planned.
            generation.take_if(|drained| current > Some(*drained));
            if generation.is_some() && now.ms_since(*at) < if current.is_some() { VALID_MS } else { ABSENCE_MS } {
                hosts.push(host.clone());
            }
        }
        hosts
    }
}
