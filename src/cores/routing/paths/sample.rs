//! A sample as one gateway keeps it, and as it travels to another.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::evidence::TransferId;
use super::late::Late;
use super::part::Path;
use crate::base::model::NodeName;

use crate::base::core::Mono;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Timely {
        tokens: u64,
    },
    Late(Late),
    /// There are new figures of a late transfer.
    Revised(Late),
    /// The delay of a late transfer was not its path's.
    Withdrawn,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Sample {
    pub(super) transfer: TransferId,
    pub(super) path: Path,
    pub(super) began: Mono,
    pub(super) outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SharedEnd {
    pub(super) engine: NodeName,
    /// See [`Contact::process`](crate::cores::routing::Contact::process).
    pub(super) process: u64,
    pub(super) rank: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedSample {
    /// Its position among all samples of its gateway's process, from 1.
    pub(super) sequence: u64,
    pub(super) transfer: TransferId,
    pub(super) from: SharedEnd,
    pub(super) to: SharedEnd,
    /// The time since the transfer began, because each gateway has its own clock.
    pub(super) age_ms: u64,
    pub(super) outcome: Outcome,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Exchange {
    /// This gateway's latest samples with their sequence numbers, oldest first.
    pub(super) outbox: VecDeque<(u64, Sample)>,
    /// For each other gateway's process, the last sequence number that was taken, and its time.
    pub(super) taken: BTreeMap<u64, (u64, Mono)>,
}
