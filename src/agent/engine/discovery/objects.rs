//! The fields of Kubernetes' JSON objects that discovery reads. Go writes an empty list or map as `null`.

use std::collections::BTreeMap;

use serde::Deserialize;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod {
    pub(super) metadata: Metadata,
    spec: PodSpec,
    pub(super) status: PodStatus,
}

impl Pod {
    pub(super) fn is_ready(&self) -> bool {
        self.status.conditions.iter().flatten().any(|it| it.r#type == "Ready" && it.status == "True")
    }

    /// Whether the pod's containers will never run again. Such a pod still shows its IP address, which another pod may
    /// have by now.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    pub(super) fn restarts(&self) -> u64 {
        self.status.container_statuses.iter().flatten().map(|it| u64::from(it.restart_count)).sum()
    }

    pub(super) fn declared_ports(&self) -> impl Iterator<Item = u16> {
        self.spec.containers.iter().flatten().flat_map(|it| it.ports.iter().flatten()).map(|it| it.container_port)
    }
}

/// The metadata of a pod or of a list.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) resource_version: String,
    /// RFC 3339 in UTC, so it sorts as text.
    pub(super) creation_timestamp: Option<String>,
    pub(super) deletion_timestamp: Option<String>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    pub(super) annotations: Option<BTreeMap<String, String>>,
    /// The token for a list's next page.
    pub(super) r#continue: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PodSpec {
    containers: Option<Vec<Container>>,
}

#[derive(Debug, Deserialize)]
struct Container {
    ports: Option<Vec<ContainerPort>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    container_port: u16,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodStatus {
    phase: String,
    #[serde(rename = "podIP")]
    pub(super) pod_ip: String,
    conditions: Option<Vec<Condition>>,
    container_statuses: Option<Vec<ContainerStatus>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    restart_count: u32,
}

/// One page of a list.
#[derive(Debug, Deserialize)]
pub(super) struct PodList {
    pub(super) metadata: Metadata,
    pub(super) items: Option<Vec<Pod>>,
}

/// The body of an error.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    pub(super) code: u16,
    pub(super) message: String,
}

/// One line of a watch.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
pub(super) enum Event {
    Added(Pod),
    Modified(Pod),
    /// Also sent when a pod's labels no longer match the selector.
    Deleted(Pod),
    /// Has nothing but a resource version.
    Bookmark(Pod),
    Error(Status),
}
