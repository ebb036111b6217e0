//! The faults and repairs that a scenario can apply to a simulation.

use seam_types::model::PathId;

use super::fault::Fault;

/// An action on a simulated world. Hosts are numbered, prefill hosts first.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Kills a host's process at once.
    Kill(usize),
    /// Restarts a dead host's process, with the same name and a new generation.
    Start(usize),
    /// Pauses a host's process, like SIGSTOP.
    Stop(usize),
    /// Resumes a paused process, which then handles its backlog.
    Continue(usize),
    /// Skews a host's wall clock.
    Clock {
        /// The host.
        node: usize,
        /// The offset, in milliseconds.
        offset_ms: i64,
    },
    /// Drops all traffic from one host to another.
    Cut {
        /// The source host.
        from: usize,
        /// The destination host.
        to: usize,
    },
    /// Undoes a cut.
    Mend {
        /// The source host.
        from: usize,
        /// The destination host.
        to: usize,
    },
    /// Drops all traffic to this host; its outgoing traffic is unaffected.
    Deafen(usize),
    /// Partitions these hosts from all others.
    Partition(Vec<usize>),
    /// Undoes all cuts.
    Heal,
    /// Sets the datagram loss rate from one host to another.
    Loss {
        /// The source host.
        from: usize,
        /// The destination host.
        to: usize,
        /// The loss rate, 0 to 1; `None` restores the network's default.
        loss: Option<f64>,
    },
    /// Adds latency to the traffic from one host to another.
    Slow {
        /// The source host.
        from: usize,
        /// The destination host.
        to: usize,
        /// The added latency, in milliseconds; `None` removes it.
        ms: Option<f64>,
    },
    /// Withholds a host's load records (direct gossip only).
    Mute(usize),
    /// Undoes `Mute`.
    Unmute(usize),
    /// Sets or clears the fault of a directed path.
    Fault {
        /// The path.
        path: PathId,
        /// The fault; `None` clears it.
        fault: Option<Fault>,
    },
    /// Enables or disables probing on all hosts.
    Probing(bool),
}
