//! What is wrong at a site. `words.rs` has the line and the advice for each symptom.

use serde::{Deserialize, Serialize};

use crate::model::NodeName;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Symptom {
    // Of an engine. An empty list of ranks stands for all of them.
    /// It is up, and its status reports a problem.
    Impaired,
    Down {
        state: String,
    },
    /// Its agent reaches it, but this gateway cannot.
    Unreachable {
        gateway: NodeName,
    },
    RejectsKey,
    Troubled {
        trouble: Trouble,
        ranks: Vec<u32>,
    },
    /// It fails the output check, with short prompts unless `prompts` names another kind.
    WrongOutput {
        ranks: Vec<u32>,
        prompts: Option<String>,
    },
    Pauses,
    FailedFetches,

    // Of the network. A rail is named if it is the only bad one.
    Nic {
        name: String,
        state: String,
    },
    LostProbes {
        cause: Cause,
        loss: f64,
    },
    /// `is_located` means that enough other paths exist to tell a pair from its hosts.
    BadPaths {
        rail: Option<String>,
        is_lossy: bool,
        is_located: bool,
    },
    /// `sender` is set if all bad pairs have the same one.
    MostPathsBad {
        rail: Option<String>,
        is_lossy: bool,
        bad: usize,
        all: usize,
        sender: Option<NodeName>,
    },
    Recovering {
        rail: Option<String>,
    },
    LateTransfers {
        lateness: Lateness,
        suspicion: Suspicion,
    },
    /// No transfer is late by the link's own standard, because it has always been slow.
    SlowLink,
    FailingSplits,
    SteadyDelay,
    UnreachedBandwidth {
        declared_gbps: f64,
    },

    // Of a model.
    NoEngine,
    EnginesDown,
    UnreadyPods,
    ShortOfMemory,
    NotSplit,
    /// No engine passes the output check with this kind of prompt.
    FailsCheck {
        prompts: String,
    },
    Unchecked,
    TestsPaused,

    // Of a gateway and its classes.
    ShortOfCpu,
    /// The policy in the configuration's `key` ignores costs. `leg` is set if it does not place all legs.
    IgnoresFaults {
        key: String,
        leg: Option<String>,
        is_random: bool,
    },
    UntimedPairs {
        untimed: usize,
        all: usize,
    },
    UnusedConnectors {
        engines: usize,
    },
    LatencyLimitUnmet,
    LimitsTooFine {
        classes: Vec<String>,
    },

    /// A statement about a member's own set-up, about a host's condition, or about the merged figures of the whole mesh.
    /// It also carries the words of a member whose symptom is unknown.
    Note {
        line: String,
        advice: String,
    },
    /// A symptom that only another version has.
    #[default]
    #[serde(other)]
    Unknown,
}

/// What is wrong with a rank whose engine passes its health check, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trouble {
    WrongAtTimes,
    Hangs,
    Fails,
    Stuck,
    Slow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lateness {
    Slow,
    Stalling,
    Hanging,
    Failing,
}

/// The likeliest cause of late transfers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Suspicion {
    /// The network at the site.
    Network,
    /// The same, and the site would be narrower if the engines' racks were known.
    UnknownRacks,
    Nic {
        is_of_rank: bool,
        name: Option<String>,
    },
    NicsOfRanks,
    TcpFallback,
}

/// Why probes of the KV network are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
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

impl Cause {
    /// The number of flows that probes use.
    pub const FLOWS: u8 = 16;

    pub(super) fn is_like(self, other: Self) -> bool {
        match (self, other) {
            (Self::SomeFlows(_), Self::SomeFlows(_)) | (Self::BlackHole { .. }, Self::BlackHole { .. }) => true,
            _ => self == other,
        }
    }
}
