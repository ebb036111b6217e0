//! The bounded data that a timeline collects from journals.

use std::collections::{BTreeMap, VecDeque};

use seam_cores::policy::overrides::OverrideTarget;
use seam_journal::Header;
use seam_types::model::{Generation, LeaseId, NodeName, Outcome, PathId, PathState, RequestId, WorkloadName};

use super::error::TimelineError;
use super::lack::HoleCauses;
use super::options::Options;
use super::time::LAST_MS;
use crate::replay::journal::{Axis, utc};
use crate::replay::routing::Incident;

/// The maximum number of decisions and transfers that are kept. The picture notes how many more were omitted.
pub const MAX_EVENTS: usize = 200_000;
/// The maximum number of state changes that are kept, over all paths, members, processes and overrides. The picture
/// notes how many more were omitted.
pub const MAX_CHANGES: usize = 200_000;
/// The maximum number of leases remembered per incarnation. The oldest is evicted first.
const MAX_LEASES: usize = 65_536;

/// A time range, in milliseconds since the Unix epoch; `from` is before `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Window {
    pub(super) from: u64,
    pub(super) to: u64,
}

/// Everything collected from the journals.
#[derive(Debug)]
pub(super) struct Facts {
    /// The requested range. Events outside it are not kept.
    pub(super) requested: Window,
    pub(super) incarnations: Vec<Incarnation>,
    pub(super) incarnation_of: BTreeMap<(NodeName, Generation), usize>,
    /// The index in `incarnations` of the one whose journal is being read.
    pub(super) current: Option<usize>,
    pub(super) lanes: Vec<Lane>,
    /// Lane indexes, by observer and path.
    pub(super) lane_of: BTreeMap<(NodeName, PathId), usize>,
    /// Decisions that found no admissible path, by deciding node.
    pub(super) refused: BTreeMap<NodeName, Vec<Decision>>,
    pub(super) members: BTreeMap<NodeName, Member>,
    pub(super) overrides: BTreeMap<(NodeName, OverrideTarget), Vec<Overridden>>,
    /// The times of the first and the last entry, including entries outside the requested range.
    pub(super) recorded: Option<(u64, u64)>,
    /// The times of the first and the last entry in the requested range.
    pub(super) within: Option<(u64, u64)>,
    pub(super) events: usize,
    pub(super) changes: usize,
    pub(super) left_out: u64,
    /// Transfer events whose lease predates the journal or was evicted.
    pub(super) unknown_leases: u64,
    /// Notes to print below the picture, such as the findings and caveats of a Dynamo trace.
    pub(super) notes: Vec<String>,
    /// The outages, missed targets and events in the routing logs.
    pub(super) incidents: Vec<Incident>,
}

/// One incarnation of a node.
#[derive(Debug)]
pub(super) struct Incarnation {
    pub(super) node: NodeName,
    pub(super) generation: Generation,
    pub(super) axis: Axis,
    pub(super) opened: u64,
    /// The time of its newest entry.
    pub(super) last: u64,
    pub(super) end: End,
    /// The start of the current freeze, if any.
    pub(super) frozen_since: Option<u64>,
    pub(super) frozen: Vec<(u64, u64)>,
    /// The holes in the journal: start, end and a description of what is missing.
    pub(super) gaps: Vec<(u64, u64, String)>,
    /// The times at which this incarnation rejoined the mesh after other nodes had declared it down.
    pub(super) renewed: Vec<u64>,
    /// The start and kind of the current hole in the journal; `None` once entries resume.
    pub(super) interrupted: Option<(u64, HoleCauses)>,
    /// Whether the incarnation's first segments are absent, so that the process started before `opened`.
    pub(super) begins_late: bool,
    /// The incarnation's leases, each with its lane and the transfer that uses it.
    leases: BTreeMap<LeaseId, Leased>,
    oldest_leases: VecDeque<LeaseId>,
}

/// How an incarnation's journal ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// No closing entry: killed, or still running.
    Open,
    /// A clean shutdown.
    Closed,
    /// A panic in this core.
    Panicked(&'static str),
}

/// A lease granted to a decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leased {
    pub(super) lane: usize,
    pub(super) granted: u64,
    /// The index of its transfer in the lane.
    pub(super) transfer: Option<usize>,
}

/// One path as one node knows it.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) observer: NodeName,
    pub(super) path: PathId,
    /// The path's name in the picture.
    pub(super) name: String,
    /// The index of the observer's incarnation that last reported the path.
    pub(super) incarnation: usize,
    /// State changes, by time. `None` means unknown.
    pub(super) changes: Vec<(u64, Option<PathState>)>,
    /// The time of the first state change that was dropped because `MAX_CHANGES` had been reached. The path's state is
    /// unknown from then on.
    pub(super) cut: Option<u64>,
    /// The times at which the path was removed.
    pub(super) gone: Vec<u64>,
    pub(super) decisions: Vec<Decision>,
    pub(super) transfers: Vec<Transfer>,
}

/// One decision.
#[derive(Clone, Debug)]
pub(super) struct Decision {
    pub(super) at: u64,
    pub(super) strict: bool,
    pub(super) outcome: Outcome,
    pub(super) class: WorkloadName,
    pub(super) request: Option<RequestId>,
}

/// One transfer attempt.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) end: Ended,
}

/// The result of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// The journal records no result.
    Unknown,
    Delivered,
    Cancelled,
    Failed(String),
}

/// One member, as seen by the nodes whose journals were given.
#[derive(Debug, Default)]
pub(super) struct Member {
    /// What each observing node knew of the member: its last known generation, and the periods in which it was live,
    /// gone or unknown.
    pub(super) seen: BTreeMap<NodeName, Seen>,
    pub(super) events: Vec<MemberEvent>,
}

/// One observer's view of a member.
#[derive(Debug, Default)]
pub(super) struct Seen {
    pub(super) known: Option<(Generation, bool)>,
    pub(super) incarnation: usize,
    pub(super) changes: Vec<(u64, Option<bool>)>,
}

/// A membership change.
#[derive(Clone, Debug)]
pub(super) struct MemberEvent {
    pub(super) at: u64,
    pub(super) observer: NodeName,
    pub(super) kind: MemberEventKind,
}

/// The kind of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MemberEventKind {
    Joined,
    /// The member reappeared with a later generation.
    Restarted,
    Left,
}

/// An operator's override, for as long as it was in effect.
#[derive(Clone, Debug)]
pub(super) struct Overridden {
    pub(super) from: u64,
    /// The time at which the override ended, or its expiry time if it is still open.
    pub(super) to: u64,
    pub(super) state: PathState,
    pub(super) reason: String,
    pub(super) incarnation: usize,
    pub(super) open: bool,
}

impl Facts {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            requested: Window { from: options.from_ms.unwrap_or(0), to: options.to_ms.unwrap_or(LAST_MS) },
            incarnations: Vec::new(),
            incarnation_of: BTreeMap::new(),
            current: None,
            lanes: Vec::new(),
            lane_of: BTreeMap::new(),
            refused: BTreeMap::new(),
            members: BTreeMap::new(),
            overrides: BTreeMap::new(),
            recorded: None,
            within: None,
            events: 0,
            changes: 0,
            left_out: 0,
            unknown_leases: 0,
            notes: Vec::new(),
            incidents: Vec::new(),
        }
    }

    /// The range to draw: the requested one, with missing ends taken from the entries.
    pub(super) fn window(&self, options: &Options) -> Result<Window, TimelineError> {
        let Some((first, last)) = self.within else {
            let asked = match (options.from_ms, options.to_ms) {
                (None, None) => "at any time".to_owned(),
                _ => format!("from {} to {}", utc(self.requested.from), utc(self.requested.to)),
            };
            let there = match self.recorded {
                None => "the journals are empty".to_owned(),
                Some((first, last)) => format!("the journals cover {} to {}", utc(first), utc(last)),
            };
            return Err(TimelineError::Nothing { asked, there });
        };
        let from = options.from_ms.unwrap_or(first);
        Ok(Window { from, to: options.to_ms.unwrap_or(last).max(from.saturating_add(1)) })
    }

    /// Reserves a slot for one more decision or transfer. At the limit, counts it as omitted and returns `false`.
    pub(super) fn reserve_event(&mut self) -> bool {
        reserve(&mut self.events, MAX_EVENTS, &mut self.left_out)
    }

    /// Reserves a slot for one more change. At the limit, counts it as omitted and returns `false`.
    pub(super) fn reserve_change(&mut self) -> bool {
        reserve(&mut self.changes, MAX_CHANGES, &mut self.left_out)
    }

    /// The index of an observer's lane for a path, created if needed; `None` at the limit.
    pub(super) fn lane(&mut self, observer: &NodeName, path: &PathId, incarnation: usize) -> Option<usize> {
        let key = (observer.clone(), path.clone());
        if let Some(lane) = self.lane_of.get(&key) {
            return Some(*lane);
        }
        if !self.reserve_change() {
            return None;
        }
        let changes = Vec::new();
        let gone = Vec::new();
        let decisions = Vec::new();
        let transfers = Vec::new();
        let (observer, path) = key.clone();
        let name = path.to_string();
        self.lanes.push(Lane { observer, path, name, incarnation, changes, cut: None, gone, decisions, transfers });
        self.lane_of.insert(key, self.lanes.len() - 1);
        Some(self.lanes.len() - 1)
    }
}

/// Takes one slot if fewer than `limit` are taken; otherwise counts the item in `left_out`.
pub(super) fn reserve(taken: &mut usize, limit: usize, left_out: &mut u64) -> bool {
    let fits = *taken < limit;
    *taken += usize::from(fits);
    *left_out += u64::from(!fits);
    fits
}

impl Incarnation {
    /// Creates an incarnation from the header of its first available segment.
    pub(super) fn new(header: &Header) -> Self {
        let axis = Axis::of(header);
        let opened = axis.at_ms(header.opened.mono);
        Self {
            node: header.node.clone(),
            generation: header.generation,
            axis,
            opened,
            begins_late: header.segment > 0,
            last: opened,
            end: End::Open,
            frozen_since: None,
            frozen: Vec::new(),
            gaps: Vec::new(),
            renewed: Vec::new(),
            interrupted: None,
            leases: BTreeMap::new(),
            oldest_leases: VecDeque::new(),
        }
    }

    /// Records a lease granted to a decision.
    pub(super) fn add_lease(&mut self, lease: LeaseId, leased: Leased) {
        while self.leases.len() >= MAX_LEASES
            && let Some(oldest) = self.oldest_leases.pop_front()
        {
            self.leases.remove(&oldest);
        }
        // Limit the queue's length separately, because it still holds the ids of leases that have left `leases`.
        while self.oldest_leases.len() >= 2 * MAX_LEASES {
            let Some(oldest) = self.oldest_leases.pop_front() else { break };
            self.leases.remove(&oldest);
        }
        self.oldest_leases.push_back(lease.clone());
        self.leases.insert(lease, leased);
    }

    pub(super) fn lease_mut(&mut self, lease: &LeaseId) -> Option<&mut Leased> {
        self.leases.get_mut(lease)
    }

    /// Removes a lease that is no longer in use.
    pub(super) fn end_lease(&mut self, lease: &LeaseId) -> Option<Leased> {
        self.leases.remove(lease)
    }
}

impl Lane {
    /// The latest known state.
    pub(super) fn state(&self) -> Option<PathState> {
        self.changes.last().and_then(|(_, state)| *state)
    }
}
