//! The news that wait to be sent to other gateways, and their form on the wire.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::observation::{Observation, Outcome, TransferId};
use super::scales::MEMORY;
use super::transfers::{FailureRange, Member};
use crate::base::model::NodeName;

use crate::base::core::Mono;

/// The most news that wait to be sent, and the most gateways whose observations are taken.
pub(super) const MAX_SHARED: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SharedEnd {
    pub(super) engine: NodeName,
    /// See [`Contact::process`](crate::cores::routing::Contact::process).
    pub(super) process: u64,
    pub(super) rank: Option<u16>,
}

/// An [`Observation`] as it travels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedSample {
    /// Its position among all news of its gateway's process, from 1.
    pub(super) sequence: u64,
    pub(super) transfer: TransferId,
    pub(super) from: SharedEnd,
    pub(super) to: SharedEnd,
    /// The time since the transfer began, because each gateway has its own clock.
    pub(super) age_ms: u64,
    pub(super) outcome: Outcome,
    /// Its gateway attributes failures by group tests. One of Seam 0.7 guesses, and lacks this field.
    #[serde(default)]
    pub(super) tests_groups: bool,
}

/// A [`Member`] as it travels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedMember {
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
    /// This gateway's latest news with their sequence numbers, oldest first.
    pub(super) outbox: VecDeque<(u64, News)>,
    /// For each other gateway's process, the last sequence number that was taken, and its time.
    taken: BTreeMap<u64, (u64, Mono)>,
    pub(super) dropped: u64,
}

impl Exchange {
    pub(super) fn push(&mut self, news: News) {
        // A transfer that hangs is prolonged several times a second, which tells the others nothing new.
        if matches!(news, News::Observation(Observation { outcome: Outcome::Prolonged(_), .. })) {
            return;
        }
        self.outbox.push_back((self.outbox.back().map_or(1, |(last, _)| last + 1), news));
        if self.outbox.len() > MAX_SHARED {
            self.outbox.pop_front();
        }
    }

    /// Returns whether another gateway's observation is new.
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
