//! The fields of Kubernetes' JSON objects that discovery reads. Go writes an empty list or map as `null`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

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

    /// The total restart count of the containers that may run the engine at `port`. These are the containers with
    /// accelerators. If there are none, they are the containers that declare the port, and failing that, all
    /// containers. Other containers are left out, so that a sidecar's restart is not mistaken for a new engine.
    pub(super) fn restarts(&self, port: u16) -> u64 {
        let named = |is_engine: &dyn Fn(&Container) -> bool| {
            let names = self.spec.containers.iter().flatten().filter(|it| is_engine(it)).map(|it| &it.name);
            Some(Vec::from_iter(names)).filter(|names| !names.is_empty())
        };
        let engines = named(&Container::has_accelerator)
            .or_else(|| named(&|it| it.ports.iter().flatten().any(|it| it.container_port == port)));
        let statuses = self.status.container_statuses.iter().flatten();
        let own = statuses.filter(|it| engines.as_ref().is_none_or(|names| names.contains(&&it.name)));
        own.map(|it| u64::from(it.restart_count)).sum()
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
    /// The creation time. It is in RFC 3339 format and in UTC, so it can be sorted as text.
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

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Container {
    name: String,
    ports: Option<Vec<ContainerPort>>,
    resources: Option<Resources>,
}

impl Container {
    /// Whether the container requests an accelerator, either by a resource name with a domain, such as
    /// `nvidia.com/gpu`, or by a resource claim.
    fn has_accelerator(&self) -> bool {
        self.resources.as_ref().is_some_and(|Resources { limits, claims }| {
            limits.iter().flatten().any(|(name, _)| name.contains('/') && !name.starts_with("rdma/"))
                || claims.iter().flatten().next().is_some()
        })
    }
}

#[derive(Debug, Deserialize)]
struct Resources {
    limits: Option<BTreeMap<String, IgnoredAny>>,
    claims: Option<Vec<IgnoredAny>>,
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
    name: String,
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
    /// The pod was deleted, or its labels no longer match the selector.
    Deleted(Pod),
    /// A progress marker, whose object contains only a resource version.
    Bookmark(Pod),
    Error(Status),
}
