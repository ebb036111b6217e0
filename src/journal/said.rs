//! The notable outputs that the journal stores in full, and the digest of all outputs.

use std::sync::Arc;

use seam_cores::health::{self, HealthCore};
use seam_cores::ledger::{self, Ledger, Stage};
use seam_cores::mesh::{self, Member, MemberState, MeshCore, MeshEvent};
use seam_cores::policy::overrides::OverrideTarget;
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::{self, Policy};
use seam_types::codec;
use seam_types::core::{Core, Now};
use seam_types::model::{Generation, LeaseId, NodeName, PathId, PathState};
use serde::{Deserialize, Serialize};

use super::{Input, Part, Snapshot, Turn};

/// A notable output of a core, stored in full.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Said {
    /// A path changed its state.
    Transition {
        /// The path.
        path: PathId,
        /// The previous state.
        from: PathState,
        /// The new state.
        to: PathState,
    },
    /// A path was removed.
    Gone(PathId),
    /// Path states were frozen (true) or unfrozen (false) because of this host's scheduling delay.
    Frozen(bool),
    /// A decision.
    Decided(Arc<DecisionRecord>),
    /// An operator's override ended.
    OverrideEnded(OverrideTarget),
    /// A lease of this host changed its stage.
    Staged {
        /// The lease.
        lease: LeaseId,
        /// The previous stage; `None` for a new lease.
        from: Option<Stage>,
        /// The new stage; `None` for a freed lease.
        to: Option<Stage>,
    },
    /// A member joined, moved or went down.
    Member {
        /// The member.
        member: Member,
        /// Alive or down.
        state: MemberState,
    },
    /// An incarnation of a node ended.
    NodeGone {
        /// The node's name.
        node: NodeName,
        /// The incarnation.
        generation: Generation,
    },
    /// This node rejoined the mesh under a renewed identity.
    Renewed(Member),
}

impl Said {
    /// The names of all kinds.
    pub const KINDS: &[&str] = Self::FORMAT_1_KINDS;
    /// The kinds of format 1.
    pub(super) const FORMAT_1_KINDS: &[&str] =
        &["Transition", "Gone", "Frozen", "Decided", "OverrideEnded", "Staged", "Member", "NodeGone", "Renewed"];

    /// The variant's name. A new variant must be added to [`KINDS`](Self::KINDS).
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Transition { .. } => "Transition",
            Self::Gone(_) => "Gone",
            Self::Frozen(_) => "Frozen",
            Self::Decided(_) => "Decided",
            Self::OverrideEnded(_) => "OverrideEnded",
            Self::Staged { .. } => "Staged",
            Self::Member { .. } => "Member",
            Self::NodeGone { .. } => "NodeGone",
            Self::Renewed(_) => "Renewed",
        }
    }
}

/// A core that can be journaled.
pub trait Taped: Core<Output: Serialize> {
    /// The core's identifier in the journal.
    const PART: Part;

    /// The core's snapshot as a journal value.
    fn taped_snapshot(&self) -> Snapshot;

    /// Wraps an input as a journal value.
    fn taped_input(input: Self::Input) -> Input;

    /// The output as a journal value, if it is notable.
    fn said(output: &Self::Output) -> Option<Said>;

    /// The [`digest`] of a step's outputs. Each core implements it, so that its serializer is compiled only here.
    fn digest(outputs: &[Self::Output], scratch: &mut Vec<u8>) -> u64;
}

impl Turn {
    /// Records a step with `input` and `outputs`. `scratch` is overwritten.
    pub fn of<C: Taped>(now: Now, input: C::Input, outputs: &[C::Output], scratch: &mut Vec<u8>) -> Self {
        let said = outputs.iter().filter_map(C::said).collect();
        Self { now, input: C::taped_input(input), said, digest: C::digest(outputs, scratch) }
    }

    /// Steps a core and records the step.
    pub fn take<C: Taped>(core: &mut C, now: Now, input: C::Input) -> Self {
        let mut outputs = Vec::new();
        core.step(now, input.clone(), &mut outputs);
        Self::of::<C>(now, input, &outputs, &mut Vec::new())
    }
}

/// The first 64 bits of the BLAKE3 hash of a step's outputs, in order; 0 if there are none. `scratch` is overwritten.
pub fn digest<O: Serialize>(outputs: &[O], scratch: &mut Vec<u8>) -> u64 {
    if outputs.is_empty() {
        return 0;
    }
    scratch.clear();
    for output in outputs {
        // An output that fails to encode also fails in a replay, so hash a marker in its place.
        if codec::append_plain("output", output, scratch).is_err() {
            scratch.push(u8::MAX);
        }
    }
    let mut first = [0; 8];
    first.iter_mut().zip(blake3::hash(scratch).as_bytes()).for_each(|(to, from)| *to = *from);
    u64::from_le_bytes(first)
}

impl Taped for HealthCore {
    const PART: Part = Part::Health;

    fn digest(outputs: &[Self::Output], scratch: &mut Vec<u8>) -> u64 {
        digest(outputs, scratch)
    }

    fn taped_snapshot(&self) -> Snapshot {
        Snapshot::Health(Box::new(self.snapshot()))
    }

    fn taped_input(input: health::Input) -> Input {
        Input::Health(input)
    }

    fn said(output: &health::Output) -> Option<Said> {
        match output {
            health::Output::Transition { path, from, to } => {
                Some(Said::Transition { path: path.clone(), from: *from, to: *to })
            }
            health::Output::Gone(path) => Some(Said::Gone(path.clone())),
            health::Output::Frozen(frozen) => Some(Said::Frozen(*frozen)),
            health::Output::Report(_)
            | health::Output::Discarded { .. }
            | health::Output::Refused(_)
            | health::Output::Canary(_) => None,
        }
    }
}

impl Taped for Policy {
    const PART: Part = Part::Policy;

    fn digest(outputs: &[Self::Output], scratch: &mut Vec<u8>) -> u64 {
        digest(outputs, scratch)
    }

    fn taped_snapshot(&self) -> Snapshot {
        Snapshot::Policy(Box::new(self.snapshot()))
    }

    fn taped_input(input: policy::Input) -> Input {
        Input::Policy(input)
    }

    fn said(output: &policy::Output) -> Option<Said> {
        match output {
            policy::Output::Decided(record) => Some(Said::Decided(Arc::clone(record))),
            policy::Output::OverrideEnded(target) => Some(Said::OverrideEnded(target.clone())),
            policy::Output::Answer { .. }
            | policy::Output::Ask { .. }
            | policy::Output::Renew { .. }
            | policy::Output::GiveBack(_)
            | policy::Output::GiveUp(_)
            | policy::Output::Plan { .. }
            | policy::Output::Stop { .. }
            | policy::Output::Done { .. } => None,
        }
    }
}

impl Taped for Ledger {
    const PART: Part = Part::Ledger;

    fn digest(outputs: &[Self::Output], scratch: &mut Vec<u8>) -> u64 {
        digest(outputs, scratch)
    }

    fn taped_snapshot(&self) -> Snapshot {
        Snapshot::Ledger(Box::new(self.snapshot()))
    }

    fn taped_input(input: ledger::Input) -> Input {
        Input::Ledger(input)
    }

    fn said(output: &ledger::Output) -> Option<Said> {
        match output {
            ledger::Output::Staged { lease, from, to } => {
                Some(Said::Staged { lease: lease.clone(), from: *from, to: *to })
            }
            ledger::Output::Reply { .. }
            | ledger::Output::Opened { .. }
            | ledger::Output::Accepted { .. }
            | ledger::Output::Longest(_)
            | ledger::Output::Load(_) => None,
        }
    }
}

impl Taped for MeshCore {
    const PART: Part = Part::Mesh;

    fn digest(outputs: &[Self::Output], scratch: &mut Vec<u8>) -> u64 {
        digest(outputs, scratch)
    }

    fn taped_snapshot(&self) -> Snapshot {
        if self.has_run() { Snapshot::MeshRunning } else { Snapshot::Mesh(Box::new(self.snapshot())) }
    }

    fn taped_input(input: mesh::Input) -> Input {
        Input::Mesh(input)
    }

    fn said(output: &mesh::Output) -> Option<Said> {
        match output {
            mesh::Output::Member { member, state } => Some(Said::Member { member: member.clone(), state: *state }),
            mesh::Output::Event(MeshEvent::Gone { node, generation }) => {
                Some(Said::NodeGone { node: node.clone(), generation: *generation })
            }
            mesh::Output::Renewed(member) => Some(Said::Renewed(member.clone())),
            mesh::Output::Event(
                MeshEvent::Node { .. } | MeshEvent::Load { .. } | MeshEvent::Paths { .. } | MeshEvent::Host { .. },
            )
            | mesh::Output::Packet { .. }
            | mesh::Output::SyncAsk { .. }
            | mesh::Output::SyncReply { .. }
            | mesh::Output::SyncPush { .. }
            | mesh::Output::Sign { .. }
            | mesh::Output::Rival { .. }
            | mesh::Output::Refused { .. } => None,
        }
    }
}
