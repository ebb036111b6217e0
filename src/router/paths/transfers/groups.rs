//! Attributes failed fetches to paths by group testing. This is needed when a failure is visible only in a rank's
//! counter, for example because the engine silently recomputed the prompt.
//!
//! A *group* consists of all transfers that could have caused one increase of a rank's failure counter. Gateways tell
//! each other which of their transfers are *members*. If all members took the same path, that path has failed,
//! regardless of which transfer was hit and of how many tensor-parallel workers the rank has. Otherwise the group is
//! inconclusive, and an inquiry follows.

use std::collections::{BTreeMap, VecDeque};

use seam_engines::Fetches;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::{Endpoint, EndpointId, EngineId};
use crate::paths::estimates::Estimates;
use crate::paths::observation::Observation;
use crate::paths::part::Path;
use crate::paths::scales::{HANGS_AFTER_MS, MAX_BESIDE, MAX_PAIRS};

/// An increase of a rank's failure counter, from `after` to `last`. All gateways see the same counter, so the range
/// identifies a group across gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailureRange {
    pub(super) after: u64,
    pub(super) last: u64,
}

impl FailureRange {
    fn overlaps(self, other: Self) -> bool {
        self.after < other.last && other.after < self.last
    }
}

/// One transfer in a group. Its path ends at the rank whose counter has increased.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) path: Path,
    pub(crate) failures: FailureRange,
    pub(crate) gateway: u64,
    /// The number of tokens in the transfer's whole prompt. It is 0 if the rank's counter of fetched tokens certainly
    /// included them in an earlier poll.
    pub(crate) tokens: u64,
    /// The transfer began after the previous poll.
    pub(crate) is_new: bool,
    /// The transfer accounts for the failure by itself: it ended with an error, hung, or queued until its KV cache may
    /// have expired.
    pub(crate) explains_failure: bool,
}

/// A poll's evidence of *strangers*, which are transfers that no gateway has reported, such as those of clients that
/// bypass Seam.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Others {
    /// The rank has fetched this many tokens for all its transfers together.
    Tokens(u64),
    /// The rank does not count tokens, and has more requests than the gateways have sent it.
    Requests,
    None,
}

impl Others {
    pub(super) fn of(rank: &Endpoint, totals: Fetches, counted: Fetches) -> Self {
        if totals.tokens > 0 {
            Self::Tokens(counted.tokens)
        } else if rank.has_outside_requests() {
            Self::Requests
        } else {
            Self::None
        }
    }

    /// Whether the rank had other transfers besides the known ones, which total `known_tokens`. The comparison has a
    /// tolerance, because gateways only estimate a prompt's tokens.
    pub(super) fn exceed(self, known_tokens: u64) -> bool {
        match self {
            Self::Tokens(tokens) => tokens > known_tokens.saturating_add(known_tokens / 4),
            Self::Requests => true,
            Self::None => false,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Group {
    pub(super) polled_at: Mono,
    pub(super) failures: FailureRange,
    /// The number of successful reads in the same poll interval; `None` if the rank does not count them.
    reads: Option<u64>,
    pub(super) others: Others,
    /// For each of this gateway's members, the observation to report if it turns out to have failed. Members that have
    /// ended come first.
    pub(super) own: Vec<Observation>,
}

impl Group {
    pub(super) fn new(polled_at: Mono, failures: FailureRange, reads: Option<u64>, others: Others) -> Self {
        Self { polled_at, failures, reads, others, own: Vec::new() }
    }

    /// Whether the failures need no inquiry, because a member has visibly failed or an existing finding accounts for
    /// them.
    pub(super) fn is_explained(&self, members: &[Member], estimates: &Estimates) -> bool {
        members.iter().any(|it| it.explains_failure || estimates.explains_failures_on(it.path))
    }

    /// Whether the rank has had strangers, which are transfers that no gateway has reported. It has if it fetched more
    /// tokens than the members account for. A member that began just before the previous poll may have had its tokens
    /// counted in either poll. They are assumed to belong to this poll, unless the previous poll also had excess tokens
    /// (`had_strangers`).
    pub(super) fn has_strangers(&self, members: &[Member], had_strangers: bool) -> bool {
        self.others.exceed(
            members.iter().filter(|it| it.is_new || !had_strangers).map(|it| it.tokens).fold(0, u64::saturating_add),
        )
    }

    /// The number of transfers that are proven to have failed, for a group without strangers. Returns 0 if a gateway
    /// with a lower id than `gateway` has a member, because that gateway reports the failures. `was_asked` tells
    /// whether a path was under an inquiry before this poll.
    pub(super) fn failed_transfers(
        &self,
        gateway: u64,
        members: &[Member],
        estimates: &Estimates,
        was_asked: impl Fn(Path) -> bool,
    ) -> usize {
        let Some(path) = members.first().map(|it| it.path) else { return 0 };
        let is_one_path = members.iter().all(|it| it.path == path && !it.explains_failure);
        // The failure may belong to a stranger whose prompt is too short to be noticed in the token count. So blame the
        // path only for a repeated failure. A stranger is unlikely to fail in two polls in a row, unless it takes a
        // path that is known to fail.
        let is_repeated = was_asked(path) || estimates.is_losing(path) || estimates.has_losing_path_from(path.from);
        if !is_one_path || !is_repeated || estimates.has_other_losing_path_to(path) {
            return 0;
        }
        if members.iter().any(|it| it.gateway < gateway) {
            return 0;
        }
        // Each tensor-parallel worker counts either one read or one failure per transfer. So the share of transfers
        // that have failed is at least the share of failures among those counts.
        let failures = self.failures.last - self.failures.after;
        let failed = self
            .reads
            .map_or(1, |reads| failures.saturating_mul(members.len() as u64).div_ceil(failures.saturating_add(reads)));
        failed as usize
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Groups {
    /// The groups that wait for the members of other gateways, oldest first.
    open: VecDeque<(EndpointId, Group)>,
    /// The recent members of each rank's groups. They are stored separately, because another gateway's members may
    /// arrive before the poll that opens the group.
    members: BTreeMap<EndpointId, Vec<(Mono, Member)>>,
}

impl Groups {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns false if there is no space for the group.
    pub(super) fn open(&mut self, rank: EndpointId, group: Group) -> bool {
        let has_space = self.open.len() < MAX_PAIRS;
        if has_space {
            self.open.push_back((rank, group));
        }
        has_space
    }

    /// Adds a member. Returns false if an older member had to be evicted.
    pub(super) fn add_member(&mut self, now: Mono, member: Member) -> bool {
        let members = self.members.entry(member.path.to.endpoint()).or_default();
        members.push((now, member));
        let has_space = members.len() <= MAX_BESIDE * MAX_BESIDE;
        if !has_space {
            members.remove(0);
        }
        has_space
    }

    /// Removes the groups that have been open for `wait_ms`, and returns each with its members.
    pub(super) fn take_complete(&mut self, now: Mono, wait_ms: u64) -> Vec<(EndpointId, Group, Vec<Member>)> {
        let mut complete = Vec::new();
        while self.open.front().is_some_and(|(_, group)| now.ms_since(group.polled_at) >= wait_ms)
            && let Some((rank, group)) = self.open.pop_front()
        {
            let recent = self.members.get(&rank).into_iter().flatten().map(|(_, member)| *member);
            let members = recent.filter(|it| it.failures.overlaps(group.failures)).collect();
            complete.push((rank, group, members));
        }
        complete
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.members.retain(|_, members| {
            members.retain(|(at, _)| now.ms_since(*at) < HANGS_AFTER_MS);
            !members.is_empty()
        });
    }

    pub(super) fn forget(&mut self, id: EngineId) {
        self.open.retain(|(rank, _)| rank.engine != id);
        self.members.retain(|rank, _| rank.engine != id);
        self.members.values_mut().for_each(|members| members.retain(|(_, it)| it.path.from.engine != id));
    }
}
