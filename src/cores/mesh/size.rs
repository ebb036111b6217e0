//! The mesh's protocol intervals for each size of network.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};
use serde::{Deserialize, Serialize};

/// Maximum size of a membership packet, in bytes. It fits a QUIC datagram on any network, before MTU discovery.
pub const MAX_PACKET: usize = 1150;

/// Maximum time for which a down member's tombstone is kept, in milliseconds.
pub(crate) const TOMBSTONE_MS: u64 = 24 * 3_600_000;

/// The network that the mesh spans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MeshSize {
    /// One machine: a demo or a test.
    Local,
    /// One data centre. A dead member is known everywhere after about 5 seconds.
    #[default]
    Lan,
    /// Several data centres.
    Wan,
}

/// The protocol intervals for one size, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Timing {
    probe: u64,
    probe_rtt: u64,
    suspicion: u64,
    gossip: u64,
    announce_down: u64,
    /// The interval between anti-entropy exchanges.
    pub sync: u64,
    /// The time without a message from any peer after which this node considers itself isolated.
    pub(crate) isolated_after: u64,
}

impl MeshSize {
    pub fn timing(self) -> Timing {
        match self {
            Self::Local => Timing {
                probe: 200,
                probe_rtt: 80,
                suspicion: 2_000,
                gossip: 50,
                announce_down: 2_000,
                sync: 500,
                isolated_after: 3_000,
            },
            Self::Lan => Timing {
                probe: 500,
                probe_rtt: 200,
                suspicion: 4_000,
                gossip: 100,
                announce_down: 5_000,
                sync: 2_000,
                isolated_after: 3_000,
            },
            Self::Wan => Timing {
                probe: 2_000,
                probe_rtt: 700,
                suspicion: 12_000,
                gossip: 250,
                announce_down: 15_000,
                sync: 5_000,
                isolated_after: 12_000,
            },
        }
    }
}

impl Timing {
    /// Returns how old a suspicion must be before this node accepts another's claim that the member is down: a quarter
    /// of the suspicion timeout, since a suspicion takes time to spread.
    pub(crate) fn min_suspicion_ms(&self) -> u64 {
        self.suspicion / 4
    }

    /// Returns foca's configuration.
    pub fn config(&self) -> Config {
        let every =
            |ms, members| Some(PeriodicParams { frequency: Duration::from_millis(ms), num_members: count(members) });
        Config {
            probe_period: Duration::from_millis(self.probe),
            probe_rtt: Duration::from_millis(self.probe_rtt),
            num_indirect_probes: count(5),
            // Five transmissions: with four, a rumour would miss 2 % of hosts, which must then wait for an exchange.
            max_transmissions: NonZeroU8::MIN.saturating_add(4),
            suspect_to_down_after: Duration::from_millis(self.suspicion),
            remove_down_after: Some(Duration::from_millis(TOMBSTONE_MS)),
            max_packet_size: count(MAX_PACKET),
            notify_down_members: true,
            periodic_announce: None,
            periodic_announce_to_down_members: every(self.announce_down, 3),
            periodic_gossip: every(self.gossip, 5),
        }
    }
}

fn count(n: usize) -> NonZeroUsize {
    NonZeroUsize::MIN.saturating_add(n.saturating_sub(1))
}
