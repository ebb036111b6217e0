//! The journal's file format: the inputs and outputs of each core in one incarnation of one node.
//!
//! ```text
//! segment   = magic, format │ frame │ frame │ …          frame.rs: lengths and checksums
//! frames    = Header, then Entries, packed               pack.rs; earlier formats: older/
//! entry     = Snapshot of a core │ Turn of a core │ Gap │ Panicked │ Heard │ Closed
//!                                                        this file: the types; stored.rs: their encoding
//! directory = numbered segments of each incarnation      files.rs
//! ```
//!
//! Each core has its own input log (tape) in the journal: a snapshot, then every step (`Turn`) in order. A new snapshot
//! is written at the start of each segment and after every gap, so a reader can start at any segment. A log continues
//! across the segments of one incarnation; steps that were queued when a segment was opened may precede its snapshots.
//!
//! A step holds its whole input, and its outputs in two forms: the notable ones ([`Said`]) in full, and all of them as
//! a digest. A replay can therefore detect any differing output, and name a differing decision, without the journal
//! storing every output. `docs/reference/journal.md` describes the bytes.
//!
//! Older journals must stay readable, so the types in a journal, except the router's snapshot, follow these rules:
//!
//! - A new field has `#[serde(default)]`, or a default function.
//! - No type has `deny_unknown_fields`, `untagged`, or `skip_serializing_if` without `default`.
//! - Only the routing log uses `flatten`, because a reader cannot count the fields that it skips in such a type.
//! - A name is never reused, and a renamed one keeps an `alias`. A variant may be added, but not changed.
//! - Derived state has `#[serde(skip)]`, and `restore` rebuilds it.
//! - The format's number rises only for a change that an older reader cannot skip.

mod entry;
mod error;
mod files;
mod frame;
mod model_lists;
mod older;
mod pack;
mod read;
pub mod routing;
mod said;
mod stored;
#[cfg(test)]
mod tests;
mod write;

use serde::{Deserialize, Serialize};

pub use error::{Damage, JournalError};
pub use files::{EXTENSION, Segment, list, named, segment_name};
pub use frame::{FORMAT, MAX_ENTRY};
pub use read::Reader;
pub use said::{Said, Taped, digest};
pub use seam_snapshots::{Part, Snapshot};
pub use stored::{Skipped, write_snapshot};
pub use write::Writer;

/// This build's version and commit, such as `0.9.0+57d8bda01234`. Two builds with one name make the same decisions.
/// Development builds and uncommitted sources are named by a hash of the sources, as in `0.9.0+src57d8bda01`.
pub const BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("SEAM_COMMIT"));

use seam_cores::host::Heard;
use seam_cores::{health, ledger, mesh, policy};
use seam_types::core::Now;
use seam_types::model::{Generation, NodeName};

/// The header at the start of a segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The node's name.
    pub node: NodeName,
    /// The incarnation.
    pub generation: Generation,
    /// The segment's number in that incarnation, from 0.
    pub segment: u64,
    /// The writer's [`BUILD`].
    pub build: String,
    /// The fingerprint of the configuration when the segment was opened.
    pub config_hash: String,
    /// The time when the segment was opened.
    pub opened: Now,
    /// The kinds of output that the writer records in full (its [`Said::KINDS`]); empty in format 1.
    #[serde(default)]
    pub says: Vec<String>,
}

impl Header {
    /// Whether this exact build wrote the segment. Only then can digests be compared.
    #[must_use]
    pub fn is_of_this_build(&self) -> bool {
        self.build == BUILD
    }

    /// Whether the writer may have used types that this build does not know. That is possible if the writer is a later
    /// version, or another commit of the same version.
    #[must_use]
    pub fn may_know_more(&self) -> bool {
        let version = |build: &str| {
            let numbers = build.split(['+', '-']).next().unwrap_or_default().split('.').map(str::parse::<u64>);
            numbers.collect::<Result<Vec<_>, _>>().ok()
        };
        !self.is_of_this_build() && version(&self.build).is_none_or(|theirs| Some(theirs) >= version(BUILD))
    }

    /// Whether the writer recorded outputs of this kind in full.
    pub fn says(&self, kind: &str) -> bool {
        if self.says.is_empty() {
            Said::FORMAT_1_KINDS.contains(&kind)
        } else {
            self.says.iter().any(|known| known == kind)
        }
    }
}

/// One entry of a journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Entry {
    /// A core's state, from which its input log continues.
    Snapshot(Snapshot),
    /// One step of a core.
    Turn(Turn),
    /// Steps of a core are missing here.
    Gap(Gap),
    /// A core panicked in this step, and the process exited.
    Panicked(Input, Now),
    /// The agent shut down cleanly; nothing follows.
    Closed(Now),
    /// An external event.
    Heard(Heard, Now),
    /// An entry of a later build that this one cannot decode. It is only read, never written.
    Unknown(Unknown),
}

/// The decodable parts of an unknown entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unknown {
    /// The core that the step or snapshot belongs to.
    pub part: Part,
    /// The step's time; `None` for a snapshot.
    pub now: Option<Now>,
    /// The outputs that could be decoded.
    pub said: Vec<Said>,
    /// The core panicked in this step, and the process exited.
    pub panicked: bool,
}

/// An input to a core.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Input {
    /// An input to the health core.
    Health(health::Input),
    /// An input to the policy.
    Policy(policy::Input),
    /// An input to the ledger.
    Ledger(ledger::Input),
    /// An input to the mesh core.
    Mesh(mesh::Input),
}

/// One step of a core.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Turn {
    /// The step's time, on the clock that all cores of an incarnation share.
    pub now: Now,
    /// The input.
    pub input: Input,
    /// The notable outputs, in order.
    pub said: Vec<Said>,
    /// The [`digest`] of all outputs.
    pub digest: u64,
}

/// A run of steps that were dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The core whose steps were dropped.
    pub part: Part,
    /// The number of steps.
    pub lost: u64,
    /// The time of the first dropped step.
    pub since: Now,
    /// The time when recording resumed.
    pub until: Now,
}

impl Input {
    /// The core that this input belongs to.
    #[must_use]
    pub fn part(&self) -> Part {
        match self {
            Self::Health(_) => Part::Health,
            Self::Policy(_) => Part::Policy,
            Self::Ledger(_) => Part::Ledger,
            Self::Mesh(_) => Part::Mesh,
        }
    }
}
