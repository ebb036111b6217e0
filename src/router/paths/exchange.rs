//! The outbox of observations and group members for other gateways, and their wire format.

use std::collections::{BTreeMap, VecDeque};

use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::observation::{Observation, Outcome, TransferId};
use super::scales::MEMORY;
use super::transfers::{FailureRange, Member};

/// The capacity of the outbox, and also the maximum number of gateways from which observations are accepted.
pub(super) const MAX_SHARED: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SharedEnd {
    pub(super) engine: NodeName,
    /// See [`Contact::process`](crate::Contact::process).
    pub(super) process: u64,
    pub(super) rank: Option<u16>,
}

/// The wire format of an [`Observation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSample {
    /// The sequence number in the outbox of the sending gateway's process, starting at 1.
    pub(super) sequence: u64,
    pub(super) transfer: TransferId,
    pub(super) from: SharedEnd,
    pub(super) to: SharedEnd,
    /// The time since the transfer began. An age is sent instead of a timestamp, because each gateway has its own
    /// clock.
    pub(super) age_ms: u64,
    pub(super) outcome: Outcome,
    /// The sending gateway attributes failures by group tests. It is always set, because gateways of the last release
    /// ignore a failure without it.
    #[serde(default)]
    pub(super) tests_groups: bool,
}

/// The wire format of a [`Member`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedMember {
    pub(super) from: SharedEnd,
    pub(super) to: SharedEnd,
    pub(super) failures: FailureRange,
    pub(super) gateway: u64,
    pub(super) tokens: u64,
    pub(super) is_new: bool,
    pub(super) explains_failure: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum News {
    Observation(Observation),
    Member(Member),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Exchange {
    /// This gateway's most recent items with their sequence numbers, oldest first.
    pub(super) outbox: VecDeque<(u64, News)>,
    /// For each other gateway's process, the last sequence number that was accepted, and when it arrived.
    taken: BTreeMap<u64, (u64, Mono)>,
    pub(super) dropped: u64,
}

impl Exchange {
    pub(super) fn push(&mut self, news: News) {
        // A hanging transfer produces `Prolonged` several times a second, which tells other gateways nothing new.
        if matches!(news, News::Observation(Observation { outcome: Outcome::Prolonged(_), .. })) {
            return;
        }
        self.outbox.push_back((self.outbox.back().map_or(1, |(last, _)| last + 1), news));
        if self.outbox.len() > MAX_SHARED {
            self.outbox.pop_front();
        }
    }

    /// Records the sequence number of another gateway's observation. Returns false for a duplicate, or if too many
    /// gateways are tracked already.
    pub(super) fn take(&mut self, now: Mono, shared: &SharedSample) -> bool {
        match self.taken.get(&shared.transfer.gateway) {
            Some((last, _)) if shared.sequence <= *last => false,
            None if self.taken.len() >= MAX_SHARED => {
                self.dropped += 1;
                false
            }
            Some(_) | None => {
                self.taken.insert(shared.transfer.gateway, (shared.sequence, now));
                true
            }
        }
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.taken.retain(|_, (_, at)| now.since(*at) < MEMORY);
    }
}
