//! One struct for each section of the configuration. A missing key takes the default given here; a missing section
//! without a default is disabled.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use seam_cores::mesh::MeshSize;
use seam_io::net::Advertised;
use seam_io::transport::mock::Faults;
use seam_io::transport::nixl::NixlConfig;
use seam_io::transport::ucx::UcxConfig;
use seam_io::transport::verbs::VerbsConfig;
use seam_types::model::{BackendKind, ModelName, Mover, NodeName, PoolName, RailName, RiskGroup, Role};
use serde::{Deserialize, Serialize, Serializer};

use super::address::{bind, bind_if_any};
use super::engine_defaults::{KV_BYTES, MAX_SESSIONS};
use super::units::{Size, Span, duration, size};

const DEFAULT_SOFT_FRACTION: f64 = 0.75;
const DEFAULT_BANDWIDTH_GBPS: f64 = 100.0;

/// `[node]`: the agent's identity and roles.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The agent's name, unique in the cluster.
    pub name: NodeName,
    /// The cluster's name, with the same syntax as a node name.
    #[serde(default = "default_cluster")]
    pub cluster: String,
    /// The agent's roles; at least one.
    pub roles: Vec<Role>,
    /// The directory for the agent's generation number and its own credentials.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
    /// The model that the host's engine serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<ModelName>,
    /// A compatibility tag. Nodes with different tags are never paired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compat: Option<ModelName>,
}

/// `[mesh]`: membership and failure detection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MeshConfig {
    /// The UDP listen address. Port 0 picks a free port.
    #[serde(deserialize_with = "bind")]
    pub bind: SocketAddr,
    /// The name or address that other agents connect to. Defaults to `bind`; required if `bind` is a wildcard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<Advertised>,
    /// Members to join through, as `host:port`. The port defaults to 7981; an IPv6 address with a port needs brackets.
    /// If empty, this node waits for others to join it.
    pub seeds: Vec<String>,
    /// The preset for failure-detection timing.
    pub size: MeshSize,
}

impl Default for MeshConfig {
    fn default() -> Self {
        Self {
            bind: SocketAddr::from(([127, 0, 0, 1], 7981)),
            advertise: None,
            seeds: Vec::new(),
            size: MeshSize::default(),
        }
    }
}

/// `[tls]`: mutual TLS between agents. The credentials come from a cluster secret, from the files `ca`, `cert` and
/// `key`, or from a development CA.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// The CA's certificate, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// This node's certificate, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<PathBuf>,
    /// The certificate's private key, PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// Use a development CA instead of `ca`, `cert` and `key`.
    pub dev: bool,
    /// The development CA's directory. Agents that must trust each other use the same one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dev_dir: Option<PathBuf>,
    /// Allow `dev` on addresses other than loopback.
    pub allow_insecure_dev: bool,
    /// A file with the cluster secret, from which the agent issues its own certificate.
    pub secret_file: Option<PathBuf>,
    pub(super) renew_every: Option<Span>,
}

/// `[api]`: the HTTP API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiConfig {
    /// The TCP listen address. Port 0 picks a free port.
    #[serde(deserialize_with = "bind")]
    pub bind: SocketAddr,
    /// An additional Unix socket to listen on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket: Option<PathBuf>,
    /// A file with the bearer token; needed when `bind` is not loopback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// If set, the API serves HTTPS instead of HTTP on `bind`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<ApiTls>,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self { bind: SocketAddr::from(([127, 0, 0, 1], 7980)), socket: None, token_file: None, tls: None }
    }
}

/// `api.tls`: the server's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiTls {
    /// The certificate chain, PEM.
    pub cert: PathBuf,
    /// The certificate's private key, PEM.
    pub key: PathBuf,
}

/// `[decode]`: this host's decode capacity.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DecodeConfig {
    /// The host's pool. It is optional beside an engine, whose model then names the pool.
    pub pool: Option<PoolName>,
    /// Maximum concurrent sessions; optional beside an engine.
    #[serde(serialize_with = "write_max_sessions")]
    pub max_sessions: Option<u32>,
    pub(super) soft_fraction: Option<f64>,
    pub(super) kv_bytes: Option<Size>,
    /// The failure domain: hosts in one group fail together.
    pub risk_group: Option<RiskGroup>,
    /// The source of the capacity reports, on a host without an engine that the agent polls.
    pub engine: Option<CapacityConfig>,
}

impl DecodeConfig {
    /// The pool that the host starts in.
    #[must_use]
    pub fn pool(&self) -> PoolName {
        self.pool.clone().unwrap_or_else(PoolName::unnamed)
    }

    /// Maximum concurrent sessions, until an engine reports its own limit.
    #[must_use]
    pub fn max_sessions(&self) -> u32 {
        self.max_sessions.unwrap_or(MAX_SESSIONS)
    }

    /// The share of `max_sessions` at which the host counts as soft saturated (nearly full), in (0, 1].
    #[must_use]
    pub fn soft_fraction(&self) -> f64 {
        self.soft_fraction.unwrap_or(DEFAULT_SOFT_FRACTION)
    }

    /// KV bytes that may be leased. The key is optional beside an engine.
    #[must_use]
    pub fn kv_bytes(&self) -> u64 {
        self.kv_bytes.map_or(KV_BYTES, |Size(bytes)| bytes)
    }

    /// The mechanism by which capacity is reported.
    #[must_use]
    pub fn capacity_kind(&self) -> CapacityKind {
        self.engine.as_ref().map(|engine| engine.kind).unwrap_or_default()
    }

    /// Whether `max_sessions` is the only key that is set. A gateway may have such a section, for the engines that it
    /// watches.
    pub(super) fn is_only_session_limit(&self) -> bool {
        self.max_sessions.is_some() && *self == Self { max_sessions: self.max_sessions, ..Self::default() }
    }
}

fn write_max_sessions<S: Serializer>(set: &Option<u32>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u32(set.unwrap_or(MAX_SESSIONS))
}

/// `decode.engine`: the source of the engine's capacity reports.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CapacityConfig {
    /// The reporting mechanism.
    pub kind: CapacityKind,
    /// Reserved for the engine's URL, and rejected by validation. Use `[engine]` to have the agent poll an engine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
}

/// The mechanism by which a decode engine reports its capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CapacityKind {
    /// No reports: each lease counts as one session.
    Static,
    /// The engine reports with `PUT /v1/capacity`.
    #[default]
    Api,
    /// Reserved for vLLM's metrics, and rejected by validation. Use `[engine]` instead.
    Vllm,
    /// Reserved for SGLang's metrics, and rejected by validation. Use `[engine]` instead.
    Sglang,
}

/// `[[rails]]`: one network attachment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RailConfig {
    /// The rail's name, unique on this host.
    pub name: RailName,
    /// The rail's group. Only rails in the same group are paired.
    #[serde(default = "default_rail_group")]
    pub group: RailName,
    /// The transport backend.
    #[serde(default = "default_backend")]
    pub backend: BackendKind,
    /// The UDP listen address. Port 0 picks a free port.
    #[serde(deserialize_with = "bind")]
    pub bind: SocketAddr,
    /// The name or address that other agents connect to. Defaults to `bind`, or to the mesh's host if `bind` is a
    /// wildcard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<Advertised>,
    /// The rail's bandwidth in gigabits per second. Defaults to the rate of the rail's device, if that is known.
    #[serde(serialize_with = "write_bandwidth_gbps")]
    pub bandwidth_gbps: Option<f64>,
    /// Use UDP segmentation offload (GSO) where the kernel or NIC supports it, which is up to four times as fast. Set
    /// it to `false` for a NIC that implements it incorrectly. Loopback does not use it.
    #[serde(default = "yes")]
    pub segmentation_offload: bool,
    /// Allow fault injection on a backend other than `mock`.
    #[serde(default)]
    pub allow_faults: bool,
    /// Faults to inject from startup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub faults: Option<Faults>,
    /// NIXL's library path and options, for a `nixl` rail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nixl: Option<NixlConfig>,
    /// UCX's library path and options, for a `ucx` rail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ucx: Option<UcxConfig>,
    /// The RDMA device and its options, for a `verbs` rail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verbs: Option<VerbsConfig>,
    /// Whether this is the rail on the mesh's address that an agent beside an engine gets if it lists no rails.
    #[serde(skip)]
    pub is_implied: bool,
}

impl RailConfig {
    /// The configured bandwidth in gigabits per second, or else the one that is assumed.
    #[must_use]
    pub fn bandwidth_gbps(&self) -> f64 {
        self.bandwidth_gbps.unwrap_or(DEFAULT_BANDWIDTH_GBPS)
    }

    /// A rail that is not listed, with defaults for all optional keys.
    pub(super) fn implied(name: RailName, bind: SocketAddr) -> Self {
        Self {
            name,
            group: default_rail_group(),
            backend: default_backend(),
            bind,
            advertise: None,
            bandwidth_gbps: None,
            segmentation_offload: true,
            allow_faults: false,
            faults: None,
            nixl: None,
            ucx: None,
            verbs: None,
            is_implied: true,
        }
    }
}

fn write_bandwidth_gbps<S: Serializer>(set: &Option<f64>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(set.unwrap_or(DEFAULT_BANDWIDTH_GBPS))
}

/// `[probe]`: path probing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProbeConfig {
    /// The mean interval between probes of an active path.
    #[serde(with = "duration")]
    pub interval: Duration,
    /// The size of a probe, in bytes.
    #[serde(with = "size")]
    pub payload: u64,
    /// Maximum probes per second, across all paths.
    pub budget_per_s: u32,
    /// Maximum size of a bulk probe, in bytes; 0 disables scheduled bulk probes.
    #[serde(with = "size")]
    pub bulk: u64,
    /// The mean interval between bulk probes of an active path.
    #[serde(with = "duration")]
    pub bulk_interval: Duration,
    /// Maximum bytes of bulk probes per second, across all paths.
    #[serde(with = "size")]
    pub bulk_budget: u64,
}

impl Default for ProbeConfig {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            payload: 4096,
            budget_per_s: 200,
            bulk: 8 << 20,
            bulk_interval: Duration::from_secs(10),
            bulk_budget: 4 << 20,
        }
    }
}

/// `[transfer]`: which component moves the KV caches, and the time limits of transfers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransferConfig {
    /// The component that moves the bytes: Seam or the engine.
    pub mover: Mover,
    /// The default timeout of a transfer, across all attempts. A request can override it.
    #[serde(with = "duration")]
    pub budget: Duration,
    /// Maximum attempts per transfer.
    pub attempts: u32,
    /// The time that a transfer has to complete after its lease is granted.
    #[serde(with = "duration")]
    pub lease_ttl: Duration,
    /// A fenced lease is freed after this long, even if its holder never confirmed that it stopped writing.
    #[serde(with = "duration")]
    pub fence_max: Duration,
}

impl Default for TransferConfig {
    fn default() -> Self {
        Self {
            mover: Mover::default(),
            budget: Duration::from_secs(5),
            attempts: 3,
            lease_ttl: Duration::from_secs(10),
            fence_max: Duration::from_secs(30),
        }
    }
}

/// `[arena]`: this host's registered KV memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArenaConfig {
    /// The shared-memory file.
    pub path: PathBuf,
    /// The size in bytes. Leases are allocated in whole pages of 64 KiB.
    #[serde(with = "size")]
    pub size: u64,
}

/// `[metrics]`: a separate metrics listener, and cardinality limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MetricsConfig {
    /// A separate TCP address that serves only `GET /metrics`, without a token. Port 0 picks a free port.
    #[serde(deserialize_with = "bind_if_any", skip_serializing_if = "Option::is_none")]
    pub bind: Option<SocketAddr>,
    /// Maximum paths with their own series; the rest are only counted.
    pub max_paths: usize,
}

impl Default for MetricsConfig {
    fn default() -> Self {
        Self { bind: None, max_paths: 1024 }
    }
}

/// `[journal]`: the on-disk log of every core's inputs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JournalConfig {
    /// The directory of the segments. It must not be shared with another agent.
    pub dir: PathBuf,
    /// The size in bytes at which a segment is rotated.
    #[serde(default = "default_file_size", with = "size")]
    pub segment_size: u64,
    /// The age at which a segment is rotated.
    #[serde(default = "default_max_age", with = "duration")]
    pub max_age: Duration,
    /// The interval between fsyncs.
    #[serde(default = "default_fsync", with = "duration")]
    pub fsync: Duration,
    /// Maximum total bytes of this node's segments; the oldest are deleted.
    #[serde(default = "default_retain", with = "size")]
    pub retain: u64,
}

/// `[records]`: decision records as JSON lines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordsConfig {
    /// The directory of the files.
    pub dir: PathBuf,
    /// The size in bytes at which a file is rotated.
    #[serde(default = "default_file_size", with = "size")]
    pub rotate: u64,
    /// Maximum total bytes of this node's files; the oldest are deleted.
    #[serde(default = "default_retain", with = "size")]
    pub retain: u64,
}

fn default_file_size() -> u64 {
    64 << 20
}

fn default_retain() -> u64 {
    1 << 30
}

fn default_max_age() -> Duration {
    Duration::from_secs(3600)
}

fn default_fsync() -> Duration {
    Duration::from_secs(1)
}

fn default_cluster() -> String {
    "seam".to_owned()
}

fn default_data_dir() -> PathBuf {
    PathBuf::from("/var/lib/seam")
}

fn default_rail_group() -> RailName {
    // The literal is a valid name, so the fallback never runs.
    RailName::new("default").unwrap_or_else(|_| unreachable!("a valid literal"))
}

fn default_backend() -> BackendKind {
    BackendKind::Quic
}

pub(super) fn yes() -> bool {
    true
}
