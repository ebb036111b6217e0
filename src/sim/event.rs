//! The simulation's events, and the messages that they deliver to processes.

use seam_cores::host::Told;
use seam_cores::host::probes::Probe;
use seam_cores::{health, ledger, mesh, policy};
use seam_types::model::{
    Generation, HostRecord, LeaseCallReply, LeaseId, LoadRecord, NodeRecord, PathsRecord, WorkloadName,
};

use super::action::Action;

/// An entry in the event queue.
pub(super) enum Event {
    /// Delivers a message to a process, if it is still the same incarnation.
    Deliver { node: usize, incarnation: u32, message: Message },
    /// Retries a message on a stream.
    Resend { from: (usize, u32), to: (usize, u32), message: Message, retries_left: u32 },
    /// Applies a scheduled action.
    Act(Action),
    /// The last byte of a write has arrived.
    WriteFinished { write: u64, version: u64 },
    /// A session of a host's decode engine ends, even if the host's agent is stopped or dead.
    SessionEnds { node: usize, lease: LeaseId },
    /// A resumed process handles the next message in its backlog.
    DrainBacklog { node: usize, incarnation: u32 },
    /// The next client request arrives at a prefill host.
    Arrive { node: usize, incarnation: u32 },
    /// The periodic reachability check of direct gossip.
    CheckReachability,
}

/// A message to a process. Messages to a stopped process queue until it resumes.
#[derive(Clone)]
pub(super) enum Message {
    Tick(CoreName),
    Core(Told),
    /// A timer or other event local to the process.
    Local(LocalEvent),
    /// Another node's record arrives (direct gossip only).
    Rumour {
        from: usize,
        generation: Generation,
        seq: u64,
        record: Rumour,
    },
    /// A lease call arrives at its ledger.
    LeaseCall {
        ticket: u64,
    },
    /// The response to a lease call arrives.
    LeaseReply {
        ticket: u64,
        reply: LeaseCallReply,
    },
    ProbeArrived {
        probe: u64,
    },
    ProbeEcho {
        probe: u64,
    },
    /// A write asks its destination for admission.
    WriteRequest {
        write: u64,
    },
    /// All of a write's bytes have arrived and been verified.
    WriteLanded {
        write: u64,
    },
    /// The sender closed a write.
    WriteClosed {
        write: u64,
    },
    /// The receiver's final response to a write.
    WriteResponse {
        write: u64,
        landed: bool,
    },
    /// A mesh sync request arrives.
    SyncRequest {
        from: usize,
        remote_exchange: u64,
        bytes: Vec<u8>,
    },
}

/// A timer or local event of a process.
#[derive(Clone)]
pub(super) enum LocalEvent {
    /// The prober checks which paths are due.
    ProbeRound,
    /// A repeat probe is due, to confirm a slow result.
    ProbeRepeat(Box<Probe>),
    ProbeDeadline {
        probe: u64,
    },
    LeaseTimeout {
        ticket: u64,
    },
    /// Retries a lease call that got no response.
    LeaseCallRetry {
        ticket: u64,
    },
    WriteDeadline {
        write: u64,
    },
    /// The receiver times out waiting for a write.
    ReceiverTimeout {
        write: u64,
    },
    /// An aborted write can no longer modify the receiver's memory.
    WriteQuiet {
        write: u64,
    },
    /// A client's request, which queues while the process is stopped.
    ClientRequest {
        class: WorkloadName,
        bytes: u64,
    },
    /// A request's KV cache is ready to transfer.
    Start {
        lease: LeaseId,
        bytes: u64,
    },
    /// A session of the decode engine is over.
    SessionEnded {
        lease: LeaseId,
    },
    EngineReport,
    /// Contacts the seeds, and retries after `backoff_ms` milliseconds if none responds.
    ContactSeeds {
        backoff_ms: u64,
    },
    SyncFailure(mesh::Input),
}

/// A record in flight (direct gossip only).
#[derive(Clone)]
pub(super) enum Rumour {
    Node(std::sync::Arc<NodeRecord>),
    Load(LoadRecord),
    Paths(PathsRecord),
    Host(HostRecord),
}

/// One of a node's cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CoreName {
    Health,
    Policy,
    Ledger,
    Mesh,
}

impl CoreName {
    /// The core that an input is for.
    pub(super) fn of(input: &Told) -> Self {
        match input {
            Told::Health(_) => Self::Health,
            Told::Policy(_) => Self::Policy,
            Told::Ledger(_) => Self::Ledger,
            Told::Mesh(_) => Self::Mesh,
        }
    }

    /// The input that makes this core check its deadlines.
    pub(super) fn tick(self) -> Told {
        match self {
            Self::Health => Told::Health(health::Input::Tick),
            Self::Policy => Told::Policy(policy::Input::Tick),
            Self::Ledger => Told::Ledger(ledger::Input::Tick),
            Self::Mesh => Told::Mesh(mesh::Input::Tick),
        }
    }
}
