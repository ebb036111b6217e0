//! The serialised form of a candidate's record: flat, with scores rounded in human-readable formats. Input logs and
//! snapshots keep full precision.

use std::borrow::Cow;
use std::sync::Arc;

use seam_engines::connector::Connector;
use seam_types::model::{BackendKind, Blame, NodeName, PathState, PoolName, Reason};
use serde::{Deserialize, Serialize, Serializer};

use super::path_text::PathText;
use super::{CandidateRecord, CapacityRecord, Chosen, HealthRecord, TopologyRecord};
use crate::policy::decide::Target;
use crate::policy::round::round4;
use crate::policy::select::{SelectionPolicy, SelectionVector, Skipped};

/// The flattened fields of a [`CandidateRecord`]: borrowed when serialising, owned when deserialising.
#[derive(Serialize, Deserialize)]
pub(super) struct Written<'a> {
    pool: Cow<'a, PoolName>,
    node: Cow<'a, Option<NodeName>>,
    path: Option<PathText<'a>>,
    backend: Option<BackendKind>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    connector: Option<Connector>,
    path_state: PathState,
    #[serde(serialize_with = "four_decimals")]
    gfs: f64,
    #[serde(serialize_with = "four_decimals")]
    prs: f64,
    #[serde(serialize_with = "four_decimals")]
    fae: f64,
    admissible: bool,
    code: Reason,
    observed: Option<f64>,
    limit: Option<f64>,
    predicted_ms: Option<f64>,
    blame: Option<Blame>,
    capacity: CapacityRecord,
    topology: Cow<'a, TopologyRecord>,
    health: HealthRecord,
    selection_policy: Option<SelectionPolicy>,
    selection_vector: SelectionVector,
    chosen: bool,
    #[serde(default)]
    detail: Cow<'a, Option<Arc<str>>>,
    skipped_reason: Option<Skipped>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway_cost_ms: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    agent_cost_ms: Option<u32>,
}

/// The fields of a [`Chosen`].
#[derive(Serialize)]
pub(super) struct WrittenChosen<'a> {
    pool: &'a PoolName,
    node: &'a Option<NodeName>,
    path: Option<PathText<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connector: Option<Connector>,
}

impl<'a> From<&'a Chosen> for WrittenChosen<'a> {
    fn from(Chosen { pool, node, path, connector }: &'a Chosen) -> Self {
        Self { pool, node, path: PathText::of(path.as_ref(), *connector), connector: *connector }
    }
}

impl<'a> From<&'a CandidateRecord> for Written<'a> {
    fn from(record: &'a CandidateRecord) -> Self {
        let target = &record.target;
        let path = PathText::of(target.path.as_ref(), record.connector);
        Self {
            pool: Cow::Borrowed(&target.pool),
            node: Cow::Borrowed(&target.node),
            backend: path.as_ref().and_then(PathText::backend),
            path,
            connector: record.connector,
            path_state: record.path_state,
            gfs: record.gfs,
            prs: record.prs,
            fae: record.fae,
            admissible: record.admissible,
            code: record.code,
            observed: record.observed,
            limit: record.limit,
            predicted_ms: record.predicted_ms,
            blame: record.blame,
            capacity: record.capacity,
            topology: Cow::Borrowed(&record.topology),
            health: record.health,
            selection_policy: record.selection_policy,
            selection_vector: record.selection_vector,
            chosen: record.chosen,
            detail: Cow::Borrowed(&record.detail),
            skipped_reason: record.skipped_reason,
            gateway_cost_ms: record.gateway_cost_ms,
            agent_cost_ms: record.agent_cost_ms,
        }
    }
}

impl From<Written<'_>> for CandidateRecord {
    fn from(written: Written<'_>) -> Self {
        Self {
            target: Arc::new(Target {
                pool: written.pool.into_owned(),
                node: written.node.into_owned(),
                path: written.path.map(|text| text.path.into_owned()),
            }),
            connector: written.connector,
            path_state: written.path_state,
            gfs: written.gfs,
            prs: written.prs,
            fae: written.fae,
            admissible: written.admissible,
            code: written.code,
            observed: written.observed,
            limit: written.limit,
            predicted_ms: written.predicted_ms,
            blame: written.blame,
            capacity: written.capacity,
            topology: written.topology.into_owned(),
            health: written.health,
            selection_policy: written.selection_policy,
            selection_vector: written.selection_vector,
            chosen: written.chosen,
            gateway_cost_ms: written.gateway_cost_ms,
            agent_cost_ms: written.agent_cost_ms,
            detail: written.detail.into_owned(),
            skipped_reason: written.skipped_reason,
        }
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde calls")]
fn four_decimals<S: Serializer>(value: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    let written = if serializer.is_human_readable() { round4(*value) } else { *value };
    serializer.serialize_f64(written)
}
