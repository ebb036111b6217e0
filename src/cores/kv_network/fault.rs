//! Describes a link's fault, both as text and as path health.

use std::fmt;

use seam_types::model::{PathHealth, PathState};

use super::train::FLOWS;
use crate::health::gfs_of_state;

/// At or above this share of lost packets, transfers hang or fail instead of slowing down.
const SEVERE_LOSS: f64 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Packets are lost at random.
    Loss,
    /// Only this many flows lose packets.
    SomeFlows(u32),
    /// Small packets pass, but all packets of `frame_bytes` are lost.
    BlackHole {
        frame_bytes: u16,
    },
    Dead,
    /// RDMA writes fail.
    Rdma {
        udp_passes: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fault {
    pub cause: Cause,
    /// The share of a transfer's packets that would be lost.
    pub loss: f64,
}

impl Fault {
    pub fn is_severe(&self) -> bool {
        self.loss >= SEVERE_LOSS
    }

    /// The best health that a path over the link can have.
    pub fn health(&self) -> PathHealth {
        let state = if self.is_severe() { PathState::QuarantineCandidate } else { PathState::DegradedRestricted };
        PathHealth {
            state,
            gfs: gfs_of_state(state),
            mean_drop_rate: self.loss,
            sample_count: 1,
            ..PathHealth::UNKNOWN
        }
    }

    pub fn advice(&self) -> &'static str {
        match self.cause {
            Cause::Loss => "check the cables, the transceivers and the switch ports' error counters",
            Cause::SomeFlows(_) => "check each member of the ECMP group or bond between them",
            Cause::BlackHole { .. } => "check the MTU of each switch port between them",
            Cause::Dead => "check the links, the routes and the firewalls between them",
            Cause::Rdma { udp_passes: true } => "check the switches' ACLs and QoS for RoCE (UDP port 4791)",
            Cause::Rdma { udp_passes: false } => "check the links between them, and the subnet manager",
        }
    }
}

/// Formats the fault as a phrase that follows the name of a port or a network, such as "drops all packets".
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            Cause::Loss => write!(f, "loses {:.1} % of its packets", self.loss * 100.0),
            Cause::SomeFlows(bad) => write!(f, "loses packets on {bad} of {FLOWS} flows (a bad ECMP member)"),
            Cause::BlackHole { frame_bytes } => {
                write!(f, "drops all frames of {frame_bytes} bytes (an MTU black hole)")
            }
            Cause::Dead => f.write_str("drops all packets"),
            Cause::Rdma { udp_passes: true } => f.write_str("drops RDMA while UDP passes"),
            Cause::Rdma { udp_passes: false } => f.write_str("drops all RDMA writes"),
        }
    }
}
