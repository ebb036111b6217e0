//! The pods that match a selector, and the engines that run in them. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use seam_config::discovery::{DEFAULT_PORT, DiscoveryConfig, Ports};
use seam_config::{MAX_ENGINES, Rack};
use seam_engines::Facts;
use seam_router::EngineRole;
use seam_types::model::NodeName;

use super::objects::{self, Event, PodList};

const WORKER_PORTS: &str = "smg.ai/worker-ports";
const BOOTSTRAP_PORTS: [&str; 2] = ["sglang.ai/bootstrap-port", "vllm.ai/bootstrap-port"];
/// A pod's position in its group of a LeaderWorkerSet. The leader has 0.
const WORKER_INDEX: &str = "leaderworkerset.sigs.k8s.io/worker-index";
/// Maximum pods tracked. It exceeds the engine limit, because a rollout also has starting and terminating pods.
const MAX_PODS: usize = 4 * MAX_ENGINES;
/// Maximum warnings about misconfigured pods. Pods of one template have the same mistakes, so a few are enough.
const MAX_POD_NOTES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PodState {
    Ready,
    Unready,
    Terminating,
}

impl PodState {
    pub(super) const ALL: [Self; 3] = [Self::Ready, Self::Unready, Self::Terminating];

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Unready => "unready",
            Self::Terminating => "terminating",
        }
    }
}

/// One port of one incarnation of a pod. A change in any field means a different engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodEngine {
    pub(super) name: NodeName,
    pub(super) pod: String,
    uid: String,
    restarts: u64,
    pub(super) socket: SocketAddr,
    pub(super) role: EngineRole,
    pub(super) bootstrap_port: Option<u16>,
    /// The pod's labels whose values must not differ between the two engines of a pair.
    pub(super) facts: Facts,
    /// Whether the pod belongs to a LeaderWorkerSet and is not the leader. Such a pod runs its own server only if the
    /// engine uses data parallelism.
    pub(in crate::engine) is_worker: bool,
}

/// A pod that a selector matches.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pod {
    role: EngineRole,
    state: PodState,
    created: Option<String>,
    /// The pod's rack. It is not part of the engines' identity, because a label may be added to a running pod.
    rack: Option<Rack>,
    /// The pod's engines; empty until it has an IP address.
    engines: Vec<PodEngine>,
    /// What is wrong with its ports.
    problem: Option<String>,
}

impl Pod {
    /// Converts a pod object from the API server. Returns `None` if no selector matches it, or if the pod has ended.
    pub(super) fn select(config: &DiscoveryConfig, object: &objects::Pod) -> Option<Self> {
        let metadata = &object.metadata;
        if object.has_ended() {
            return None;
        }
        let labels = metadata.labels.as_ref()?;
        let (_, role, _) = config.selectors().find(|(_, _, selector)| selector.matches(labels))?;
        let ip = object.status.pod_ip.parse::<IpAddr>().ok();
        let state = match metadata.deletion_timestamp {
            Some(_) => PodState::Terminating,
            None if object.is_ready() && ip.is_some() => PodState::Ready,
            None => PodState::Unready,
        };
        let mut problem = None;
        let ports = worker_ports(config.ports(role), object, &mut problem);
        let fact = |key: &str| Some((key.to_owned(), labels.get(key)?.clone()));
        let facts = Facts::from_iter(config.pair_labels().into_iter().filter_map(fact));
        let bootstrap_ports = match role {
            EngineRole::Prefill => bootstrap_ports(object, ports.len(), &mut problem),
            EngineRole::Decode | EngineRole::Both => Vec::new(),
        };
        let engines = ports.iter().enumerate().filter_map(|(index, port)| {
            let name = if ports.len() == 1 { metadata.name.clone() } else { format!("{}-{port}", metadata.name) };
            Some(PodEngine {
                name: NodeName::sanitized(&name),
                pod: metadata.name.clone(),
                uid: metadata.uid.clone(),
                restarts: object.restarts(*port),
                facts: facts.clone(),
                is_worker: labels.get(WORKER_INDEX).is_some_and(|index| index != "0"),
                socket: SocketAddr::new(ip?, *port),
                role,
                bootstrap_port: bootstrap_ports.get(index).or(bootstrap_ports.first()).copied(),
            })
        });
        let rack = config.rack_label.as_ref().and_then(|key| Rack::new(labels.get(key)?).ok());
        Some(Self {
            role,
            state,
            rack,
            created: metadata.creation_timestamp.clone(),
            engines: engines.collect(),
            problem,
        })
    }

    /// Whether the pod is ready, and is still the incarnation that `engine` belongs to.
    pub(super) fn serves(&self, engine: &PodEngine) -> bool {
        self.state == PodState::Ready && self.engines.contains(engine)
    }
}

fn worker_ports(configured: Option<&Ports>, pod: &objects::Pod, problem: &mut Option<String>) -> Vec<u16> {
    if let Some(mut ports) = annotated_ports(pod, WORKER_PORTS, problem).or(configured.map(|ports| ports.to_vec())) {
        let mut seen = BTreeSet::new();
        ports.retain(|port| seen.insert(*port));
        return ports;
    }
    let lacks_default = !pod.declared_ports().any(|port| port == DEFAULT_PORT);
    if lacks_default && let Some(declared) = pod.declared_ports().next() {
        problem.get_or_insert(format!(
            "declares port {declared}, but is reached at the default port {DEFAULT_PORT}; set --service-discovery-port"
        ));
    }
    vec![DEFAULT_PORT]
}

/// The bootstrap ports in the pod's annotations: none, one for all of its engines, or one per engine.
fn bootstrap_ports(pod: &objects::Pod, engines: usize, problem: &mut Option<String>) -> Vec<u16> {
    let found = BOOTSTRAP_PORTS.into_iter().find_map(|key| Some((key, annotated_ports(pod, key, problem)?)));
    match found {
        Some((_, ports)) if ports.len() == 1 || ports.len() == engines => ports,
        Some((key, ports)) => {
            let count = ports.len();
            *problem =
                Some(format!("has {count} ports in {key}, but needs one port, or one for each engine; ignoring them"));
            Vec::new()
        }
        None => Vec::new(),
    }
}

fn annotated_ports(pod: &objects::Pod, key: &str, problem: &mut Option<String>) -> Option<Vec<u16>> {
    let text = pod.metadata.annotations.as_ref()?.get(key)?;
    let ports = text
        .parse::<Ports>()
        .map_err(|error| *problem = Some(format!("has an invalid {key}, which is ignored: {error}")));
    Some(ports.ok()?.to_vec())
}

/// The engines of the ready pods, by address.
pub(super) type Ready<'a> = BTreeMap<SocketAddr, &'a PodEngine>;

/// The selected pods as of one resource version.
#[derive(Debug, Default)]
pub(super) struct Pods {
    by_name: BTreeMap<String, Pod>,
    resource_version: String,
    /// Pods that were left out because of [`MAX_PODS`].
    overflow: u64,
}

impl Pods {
    /// The resource version from which to resume the watch.
    pub(super) fn resource_version(&self) -> &str {
        &self.resource_version
    }

    pub(super) fn take_overflow(&mut self) -> u64 {
        std::mem::take(&mut self.overflow)
    }

    pub(super) fn add_page(&mut self, config: &DiscoveryConfig, page: PodList) {
        for object in page.items.iter().flatten() {
            self.set(&object.metadata.name, Pod::select(config, object));
        }
        self.resource_version = page.metadata.resource_version;
    }

    /// Applies a watch event. Returns whether anything that affects routing has changed.
    pub(super) fn apply(&mut self, config: &DiscoveryConfig, event: Event) -> bool {
        let (has_changed, object) = match event {
            Event::Added(it) | Event::Modified(it) => (self.set(&it.metadata.name, Pod::select(config, &it)), it),
            Event::Deleted(it) => (self.set(&it.metadata.name, None), it),
            Event::Bookmark(it) => (false, it),
            Event::Error(_) => return false,
        };
        // Never store an empty resource version. The next watch would then start from the present, and miss the
        // deletions that happened in between.
        if !object.metadata.resource_version.is_empty() {
            self.resource_version = object.metadata.resource_version;
        }
        has_changed
    }

    fn set(&mut self, name: &str, pod: Option<Pod>) -> bool {
        if self.by_name.get(name) == pod.as_ref() {
            return false;
        }
        self.by_name.remove(name);
        match pod {
            Some(_) if self.by_name.len() >= MAX_PODS => self.overflow += 1,
            Some(pod) => _ = self.by_name.insert(name.to_owned(), pod),
            None => {}
        }
        true
    }

    /// The engines of the ready pods. If two have the same address, the newer pod wins: the older one's status is
    /// stale.
    pub(super) fn ready(&self) -> Ready<'_> {
        let mut pods = Vec::from_iter(self.by_name.values().filter(|pod| pod.state == PodState::Ready));
        pods.sort_by_key(|pod| pod.created.as_deref());
        let mut ready = Ready::new();
        ready.extend(pods.into_iter().flat_map(|pod| &pod.engines).map(|engine| (engine.socket, engine)));
        ready
    }

    /// The addresses that must get no requests, even if an agent reports an engine there.
    pub(super) fn unready(&self, ready: &Ready<'_>) -> BTreeSet<SocketAddr> {
        let sockets = self.by_name.values().flat_map(|pod| &pod.engines).map(|engine| engine.socket);
        sockets.filter(|socket| !ready.contains_key(socket)).collect()
    }

    pub(super) fn rack_of(&self, engine: &PodEngine) -> Option<Rack> {
        self.by_name.get(&engine.pod)?.rack.clone()
    }

    pub(super) fn count(&self, role: EngineRole, state: PodState) -> usize {
        self.by_name.values().filter(|pod| pod.role == role && pod.state == state).count()
    }

    /// Warnings about selectors that match no ready pod, and about a few of the pods with misconfigured ports.
    pub(super) fn notes(&self, config: &DiscoveryConfig, namespace: &str) -> Vec<String> {
        let idle = config.selectors().filter(|(_, role, _)| self.count(*role, PodState::Ready) == 0);
        let of_selectors = idle.map(|(key, role, selector)| {
            let selector = selector.to_string();
            // Quote the selector if necessary, so that the suggested commands can be pasted into a shell.
            let selector = if selector.contains([' ', '!', '<', '>']) { format!("'{selector}'") } else { selector };
            let flag = format!("--{} {selector}", key.replace('_', "-"));
            let list = format!("kubectl -n {namespace} get pods");
            if self.by_name.values().any(|pod| pod.role == role) {
                format!("no pod that matches {flag} is ready; see `{list} -l {selector}`")
            } else {
                format!("no pod in the namespace {namespace} matches {flag}; compare with `{list} --show-labels`")
            }
        });
        let of_pods =
            self.by_name.iter().filter_map(|(name, pod)| Some(format!("pod {name} {}", pod.problem.as_ref()?)));
        of_selectors.chain(of_pods.take(MAX_POD_NOTES)).collect()
    }
}

/// The engine that last served at each address, for as long as its pod exists. An engine whose pod is merely unready is
/// kept, because it may come back.
#[derive(Debug, Default)]
pub(super) struct Served(BTreeMap<SocketAddr, PodEngine>);

impl Served {
    /// Records the ready engines, and returns the addresses whose previous engines are gone for good.
    pub(super) fn update(&mut self, pods: &Pods, ready: &Ready<'_>) -> Vec<SocketAddr> {
        let mut gone = Vec::new();
        self.0.retain(|socket, engine| {
            let exists = pods.by_name.get(&engine.pod).is_some_and(|pod| pod.engines.contains(engine));
            let stays = exists && ready.get(socket).is_none_or(|current| **current == *engine);
            gone.extend((!stays).then_some(*socket));
            stays
        });
        for (socket, engine) in ready {
            self.0.entry(*socket).or_insert_with(|| (*engine).clone());
        }
        gone
    }

    pub(super) fn into_sockets(self) -> Vec<SocketAddr> {
        self.0.into_keys().collect()
    }
}

#[cfg(test)]
mod tests;
