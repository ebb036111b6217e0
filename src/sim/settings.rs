//! The settings of a simulation.

use std::sync::Arc;

use seam_cores::health::{self, Thresholds};
use seam_cores::host::probes::Rates;
use seam_cores::mesh::{MeshSize, RecordSigner};
use seam_cores::policy::decide::MAX_EXCLUDED_FRACTION;
use seam_cores::{ledger, policy};
use seam_types::model::{Mover, Profile, builtin_workloads};

use super::arrivals::Arrivals;

/// An agent's default limit on the number of small probes per second.
const BUDGET_PER_S: u32 = 200;
/// An agent's default limit on the bytes of bulk probes per second, over all paths.
const BULK_BUDGET_BYTES: u64 = 4 << 20;

/// The settings of one run. Prefill hosts are named `p0`, `p1`, …, decode hosts `d0`, `d1`, ….
#[derive(Clone, Debug)]
pub struct Settings {
    /// Seeds every random choice.
    pub seed: u64,
    /// Prefill hosts, 0 to 1,000.
    pub prefill: usize,
    /// Decode hosts, 0 to 1,000.
    pub decode: usize,
    /// Rails of each host, 1 to 16.
    pub rails: usize,
    /// Bandwidth of each rail in gigabits per second, above 0.
    pub bandwidth_gbps: f64,
    /// The network between any two hosts.
    pub link: Link,
    /// Probe intervals and sizes.
    pub probing: Probing,
    /// The membership and gossip model.
    pub gossip: Gossip,
    /// The settings of each health core.
    pub health: health::Settings,
    /// The settings of each policy.
    pub policy: policy::Settings,
    /// The settings of each ledger.
    pub ledger: ledger::Settings,
    /// The mean duration of a decode session, in milliseconds; exponentially distributed.
    pub session_ms: f64,
    /// The interval at which decode engines report their sessions, in milliseconds. `None` means that engines send no
    /// reports. The ledger then relies on the configured capacity alone, and an engine restarts whenever its agent
    /// does.
    pub engine_word_ms: Option<u64>,
    /// The request stream; `None` if the scenario sends its own requests.
    pub arrivals: Option<Arrivals>,
    /// The time after which a receiver gives up on a stream whose sender died, in milliseconds.
    pub idle_ms: u64,
    /// The name of a node to record, such as `p0`. All inputs and outputs of its cores are logged.
    pub taped: Option<String>,
}

/// The network between any two hosts, one way.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Link {
    /// The minimum latency, in milliseconds.
    pub latency_ms: f64,
    /// The maximum extra latency, uniformly distributed, in milliseconds.
    pub jitter_ms: f64,
    /// The datagram loss rate, 0 to 1. Streams retransmit.
    pub loss: f64,
}

/// Probe intervals and sizes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Probing {
    /// The interval between probes of a path, in milliseconds, with ±20 % jitter.
    pub interval_ms: u64,
    /// The size of a small probe in bytes.
    pub payload_bytes: u64,
    /// The interval between bulk probes of a path, in milliseconds, with ±20 % jitter; `None` disables them.
    pub bulk_interval_ms: Option<u64>,
    /// The size of a bulk probe in bytes. A slow rail gets smaller ones.
    pub bulk_bytes: u64,
}

/// The membership and gossip model.
#[derive(Clone, Debug)]
pub enum Gossip {
    /// Each record reaches every other node after a random delay. A node that is unreachable, even through one relay,
    /// is removed after a fixed time. This model is cheap to simulate, and is meant for scenarios that test the policy.
    Direct {
        /// The shortest and the longest delay of a record, in milliseconds.
        delay_ms: (u64, u64),
        /// The time after which an unreachable node is removed, in milliseconds.
        down_after_ms: u64,
    },
    /// Runs the real mesh cores, with their gossip packets, sync exchanges and signatures.
    Cores {
        /// The mesh's timing preset.
        size: MeshSize,
        /// The cluster's name, as in the certificates.
        cluster: String,
        /// The CA certificate, DER.
        ca_der: Vec<u8>,
        /// One key for each node, prefill hosts first.
        keys: Vec<Key>,
    },
}

/// The credentials with which a node signs its records.
#[derive(Clone, Debug)]
pub struct Key {
    /// Its certificate, DER.
    pub certificate: Vec<u8>,
    /// Its private key.
    pub signer: Arc<RecordSigner>,
}

impl Settings {
    /// A mesh of `prefill` and `decode` hosts with the agent's own defaults: one rail of 100 Gb/s,
    /// decode hosts of 8 sessions and 4 GiB, direct gossip.
    #[must_use]
    pub fn new(seed: u64, prefill: usize, decode: usize) -> Self {
        let thresholds = Thresholds::of(Profile::Mesh);
        Self {
            seed,
            prefill,
            decode,
            rails: 1,
            bandwidth_gbps: 100.0,
            link: Link { latency_ms: 0.1, jitter_ms: 0.1, loss: 0.0 },
            probing: Probing {
                interval_ms: 500,
                payload_bytes: 4096,
                bulk_interval_ms: Some(10_000),
                bulk_bytes: 8 << 20,
            },
            gossip: Gossip::Direct { delay_ms: (100, 300), down_after_ms: 5_000 },
            health: health::Settings {
                profile: Profile::Mesh,
                thresholds: thresholds.clone(),
                max_late_ms: 5.0,
                max_paths: 4096,
                canary_bytes: 8 << 20,
            },
            policy: policy::Settings {
                profile: Profile::Mesh,
                thresholds,
                workloads: builtin_workloads().into_iter().map(Arc::new).collect(),
                config_hash: "sim".into(),
                mover: Mover::Seam,
                max_kv_bytes: 4 << 30,
                lease_ttl_ms: 10_000,
                lease_timeout_ms: 250,
                lease_rounds: 8,
                transfer_budget_ms: 5_000,
                transfer_attempts: 3,
                max_excluded_fraction: MAX_EXCLUDED_FRACTION,
                max_requests: 65_536,
                request_ttl_ms: 600_000,
                max_paths: 4096,
            },
            ledger: ledger::Settings {
                max_sessions: 8,
                soft_fraction: 0.75,
                kv_bytes: 4 << 30,
                arena_bytes: Some(4 << 30),
                model: None,
                max_leases: 65_536,
                max_ttl_ms: 600_000,
                fence_max_ms: 30_000,
                writes_are_gated: true,
                load_interval_ms: 100,
            },
            session_ms: 2_000.0,
            engine_word_ms: None,
            arrivals: None,
            idle_ms: 5_000,
            taped: None,
        }
    }

    /// The prober settings for one process. `seed` must differ between processes.
    pub(super) fn rates(&self, seed: u64) -> Rates {
        let bytes = |bytes: u64| u32::try_from(bytes).unwrap_or(u32::MAX);
        Rates {
            interval_ms: self.probing.interval_ms,
            payload_bytes: bytes(self.probing.payload_bytes),
            budget_per_s: BUDGET_PER_S,
            min_samples: self.health.thresholds.min_samples,
            bulk_bytes: self.probing.bulk_interval_ms.map_or(0, |_| bytes(self.probing.bulk_bytes)),
            bulk_interval_ms: self.probing.bulk_interval_ms.unwrap_or(1_000),
            bulk_budget_bytes: BULK_BUDGET_BYTES,
            seed,
        }
    }
}

/// Checks that the settings are in range. The error names the first that is not.
pub(super) fn check(settings: &Settings) -> Result<(), String> {
    let in_range = |field: &str, found: usize, min: usize, max: usize| {
        if (min..=max).contains(&found) {
            Ok(())
        } else {
            Err(format!("{field}: found {found}, allowed {min} to {max}"))
        }
    };
    let positive = |field: &str, found: f64| {
        if found.is_finite() && found > 0.0 {
            Ok(())
        } else {
            Err(format!("{field}: found {found}, allowed a finite number above 0"))
        }
    };
    in_range("prefill", settings.prefill, 0, 1_000)?;
    in_range("decode", settings.decode, 0, 1_000)?;
    in_range("rails", settings.rails, 1, 16)?;
    positive("bandwidth_gbps", settings.bandwidth_gbps)?;
    positive("session_ms", settings.session_ms)?;
    in_range("probing.interval_ms", usize::try_from(settings.probing.interval_ms).unwrap_or(0), 1, 3_600_000)?;
    if let Some(arrivals) = &settings.arrivals {
        positive("arrivals.per_s", arrivals.per_s)?;
    }
    if let Gossip::Cores { keys, .. } = &settings.gossip
        && keys.len() != settings.prefill + settings.decode
    {
        let found = keys.len();
        let allowed = settings.prefill + settings.decode;
        return Err(format!("gossip.keys: found {found}, allowed {allowed}, one for each host"));
    }
    Ok(())
}
