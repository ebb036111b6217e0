//! The wiring of one host: how its cores connect to each other, to other hosts and to the network. No I/O.
//!
//! ```text
//!               ┌── health ───▶ reports ──┐                      ┌── probes ◀── how a probe ended
//!  each core    │   policy ───▶ policy_steps ──┤   Step: tell a core, │
//!  outputs ─────┤   ledger ───▶ headroom ─┼──▶ call a host, ─────┼── lease calls ◀── a response or a timeout
//!               └── mesh ─────▶ directory ┘   probe, stop, …     └── transfers ◀── how an attempt ended
//! ```
//!
//! Each wiring rule is defined here once, and used both by an agent's actors and by the hosts of a simulated mesh
//! (`seam-sim`). Those callers own the cores, read the clock, and perform each [`Step`]. Nothing here
//! does I/O, starts a task or reads a clock; all randomness is seeded.

pub mod directory;
pub mod headroom;
pub mod lease_calls;
pub mod policy_steps;
pub mod probes;
pub mod reports;
pub mod stalls;
pub mod transfers;

use seam_types::model::{Generation, LeaseCall, LeaseCallReply, LeaseId, NodeName, PathId};
use serde::{Deserialize, Serialize};

use crate::health::Canary;
use crate::{health, ledger, mesh, policy};

/// An input for one of a host's cores.
#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    /// The health core.
    Health(health::Input),
    /// The policy.
    Policy(policy::Input),
    /// The ledger.
    Ledger(ledger::Input),
    /// The mesh core.
    Mesh(mesh::Input),
}

/// An action for the host to perform.
#[derive(Clone, Debug)]
pub enum Step {
    /// Send a core an input that must not be dropped.
    Tell(Told),
    /// Send the policy an input that may be dropped if its mailbox is full, because the next such input supersedes it.
    Offer(policy::Input),
    /// Call another host's ledger, and handle the result.
    Call(lease_calls::Call),
    /// Stop an attempt of a transfer.
    Stop {
        /// The transfer, identified by the lease that it started with.
        transfer: LeaseId,
        /// The lease that the attempt writes into.
        lease: LeaseId,
        /// Whether the request is cancelled; otherwise the attempt has failed.
        cancelled: bool,
    },
    /// Cancel any write into this lease, which this host granted.
    Void(LeaseId),
    /// Send one bulk probe.
    Canary(Canary),
    /// This path was chosen for a request: it is probed before others.
    Used(PathId),
    /// Another node's incarnation started or ended. Connections to its ended incarnations are useless.
    Member {
        /// The node's name.
        node: NodeName,
        /// The incarnation.
        generation: Generation,
        /// True if it started, false if it ended.
        alive: bool,
    },
}

/// An external event. These events and the cores' input logs together determine everything that the host's wiring does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Heard {
    /// A lease call to another host has ended.
    Called {
        /// The host that was called.
        node: NodeName,
        /// The request.
        call: LeaseCall,
        /// The response; `None` on failure or timeout.
        reply: Option<LeaseCallReply>,
    },
    /// An attempt of a transfer has ended.
    Tried(transfers::Tried),
    /// A probe has ended. The prober chooses each probe's path and time at random, so a replay can reproduce the probe
    /// only from this record.
    Probed(probes::Probed),
    /// This many earlier events were not recorded, because the queue was full or the file was unwritable.
    Missed(u64),
}
