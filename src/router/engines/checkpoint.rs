//! Identifies the weights behind a model's name, which a rollout changes.
//!
//! A KV cache, and the rest of a stream, are valid only on the checkpoint that began the work. A checkpoint is known by
//! the path from which it was loaded, by its revision, and by the version that a trainer gives it. What only one of two
//! engines reports is ignored.

use seam_engines::{EngineStatus, Model, REVISION};
use serde::{Deserialize, Serialize};

use crate::request::key_of;

/// The hashes of everything that identifies the weights with which an engine serves a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    path: Option<u64>,
    /// The path of the request's LoRA adapter.
    adapter_path: Option<u64>,
    version: Option<u64>,
    revision: Option<u64>,
    /// The operator has configured the revision. One that an engine reports, such as `main`, means nothing without its
    /// repository.
    is_revision_configured: bool,
}

impl Checkpoint {
    /// The checkpoint of an engine's base model.
    pub(super) fn of(status: &EngineStatus) -> Self {
        Self {
            path: status.weights_path().map(key_of_path),
            adapter_path: None,
            version: status.weight_version.as_ref().map(|version| key_of(version.as_bytes())),
            revision: status.pairing.facts.get(REVISION).map(|revision| key_of(revision.as_bytes())),
            is_revision_configured: status.has_configured_revision,
        }
    }

    /// The checkpoint with a request's adapter, which is `None` if the engine does not list it.
    #[inline]
    pub(super) fn with_adapter(self, adapter: Option<&Model>) -> Self {
        Self { adapter_path: adapter.and_then(adapter_path), ..self }
    }

    /// Whether both may be the same weights. An equal configured revision says so even if the paths differ.
    #[inline]
    pub(crate) fn matches(self, other: Self) -> bool {
        if !agree(self.revision, other.revision) || !agree(self.version, other.version) {
            return false;
        }
        if agree(self.path, other.path) {
            return agree(self.adapter_path, other.adapter_path);
        }
        self.has_configured_revision() && other.has_configured_revision()
    }

    fn has_configured_revision(self) -> bool {
        self.revision.is_some() && self.is_revision_configured
    }
}

/// Describes the difference that keeps two engines from being a pair.
pub(super) fn difference(ours: &EngineStatus, theirs: &EngineStatus) -> String {
    if !ours.pairing.is_compatible(&theirs.pairing) {
        return ours.pairing.difference(&theirs.pairing);
    }
    if let (Some(ours), Some(theirs)) = (&ours.weight_version, &theirs.weight_version)
        && ours != theirs
    {
        return format!("the weight versions {ours:?} and {theirs:?}");
    }
    let ours = ours.weights_path().unwrap_or_default();
    let theirs = theirs.weights_path().unwrap_or_default();
    format!("the weights {ours:?} and {theirs:?}; if those are the same, give both engines the same fact `revision`")
}

fn adapter_path(adapter: &Model) -> Option<u64> {
    adapter.root.as_deref().map(key_of_path)
}

fn key_of_path(path: &str) -> u64 {
    key_of(path.trim_end_matches('/').as_bytes())
}

fn agree(one: Option<u64>, other: Option<u64>) -> bool {
    one.is_none() || other.is_none() || one == other
}
