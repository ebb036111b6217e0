//! A plan of `seamctl compare`: traces × models × link speeds × faults × loads × policies, on one fleet.

use std::path::Path;
use std::time::Duration;

use seam_types::model::{WorkloadName, coded};
use serde::{Deserialize, Serialize};

use super::policy::PRS_LIMIT;
use super::{ConfigError, PolicyConfig, check, reader, units};

/// The name of the built-in trace, which needs no file.
pub const BUILTIN: &str = "builtin";
/// Maximum seeds in one comparison.
pub const MAX_SEEDS: u64 = 200;
/// The names under which results are totalled: over the strict classes, and over all classes.
pub const GROUPS: [&str; 2] = ["strict", "all"];

coded!(
    /// The fault to inject. The seed determines its location.
    FaultName {
        /// No fault.
        None = "none",
        /// One path adds a delay of 10 ± 12 ms.
        Jitter = "jitter",
        /// One path has a tenth of its bandwidth.
        SlowPath = "slow_path",
        /// One decode host's NICs have a fifth of their bandwidth.
        DecodeNic = "decode_nic",
        /// One prefill host's NICs have a fifth of their bandwidth.
        PrefillNic = "prefill_nic",
        /// One decode engine's tokens take three times as long.
        SlowEngine = "slow_engine",
        /// Transfers to one decode host hang, while small probes pass.
        Stuck = "stuck",
        /// Each decode host in turn drains, is killed, and restarts.
        RollingRestart = "rolling_restart",
        /// One path loses 2 % of transfers and probes.
        Drops = "drops",
        /// One rail, out of at least four, has 2 % of its bandwidth on all hosts.
        DeadRail = "dead_rail",
        /// One decode host's NICs flap between full bandwidth and a tenth of it, every 5 to 60 s.
        Flapping = "flapping",
        /// Gossip delivers no headroom updates.
        StaleHeadroom = "stale_headroom",
        /// Neither headroom updates nor probes arrive for 30 s.
        Silence = "silence",
        /// A quarter of the hosts is cut off from the others.
        Partition = "partition",
        /// Every 15 s, outside load takes all decode sessions but one, just as each prefill host has a request ready.
        Burst = "burst",
        /// `decode_nic`, and `slow_engine` on the next host.
        TwoFaults = "two_faults",
    }
);

coded!(
    /// A policy that chooses the path and the decode host.
    Contender {
        /// Seam with its agents moving the KV bytes, and `on_no_admissible = "least_bad"` for every class.
        Seam = "seam",
        /// Seam as a caller of `/v1/route` sees it: each class keeps its configured `on_no_admissible`.
        SeamRoute = "seam_route",
        /// Round robin.
        RoundRobin = "round_robin",
        /// Least outstanding requests.
        LeastLoaded = "least_loaded",
        /// Power of two choices, by latency EWMA.
        P2cEwma = "p2c_ewma",
        /// Power of two choices. It compares candidates by slowdown, and takes a lease.
        P2cSlowdownLease = "p2c_slowdown_lease",
        /// Prequal: splits candidates into hot and cold by requests in flight, then takes the lowest latency.
        Prequal = "prequal",
        /// Round robin that pauses a path after errors.
        RailMonitor = "rail_monitor",
        /// An oracle that knows every fault and every transfer in flight, but not the future.
        Oracle = "oracle",
    }
);

/// A comparison plan. `configs/plans/builtin.toml` has every key with its default and its range.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Plan {
    /// Trace files, or [`BUILTIN`].
    pub traces: Vec<String>,
    /// Model names, which determine the KV bytes per token.
    pub models: Vec<String>,
    /// Speeds of a rail, in gigabits per second.
    pub link_gbps: Vec<f64>,
    /// Fault-free utilisation of the busiest resource (prefill hosts, links or sessions), in per cent.
    pub loads: Vec<u32>,
    /// The faults to inject.
    pub faults: Vec<FaultName>,
    /// The policies to compare.
    pub policies: Vec<Contender>,
    /// The number of runs of each combination, each with its own seed.
    pub seeds: u64,
    /// The simulated hosts.
    pub fleet: Fleet,
    /// The phases of a run.
    pub time: Time,
    /// The requests' classes.
    pub classes: Vec<Class>,
    /// The policy table, as in an agent's configuration.
    pub policy: PolicyConfig,
    /// Mesh sizes at which to measure gossip. If there are any, the plan runs nothing else.
    pub mesh_hosts: Vec<usize>,
}

/// The simulated hosts. The default times are linear fits to Splitwise's measurements of Llama-2-70B on eight H100
/// (`data/perf_model.csv` of Mutinifni/splitwise-sim, commit 3780880).
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Fleet {
    /// Prefill hosts.
    pub prefill: usize,
    /// Decode hosts.
    pub decode: usize,
    /// Rails per host.
    pub rails: usize,
    /// Maximum sessions per decode host.
    pub max_sessions: u32,
    /// Prefill time per prompt token, in milliseconds.
    pub prompt_token_ms: f64,
    /// Minimum prefill time, in milliseconds.
    pub least_prompt_ms: f64,
    /// Base time of a decode step, which gives each session one token, in milliseconds.
    pub step_ms: f64,
    /// Time that each session adds to a decode step, in milliseconds.
    pub session_ms: f64,
}

impl Fleet {
    /// A healthy decode engine's time per token at this many sessions.
    pub fn token_ms(&self, sessions: u32) -> f64 {
        self.step_ms + self.session_ms * f64::from(sessions)
    }

    /// The time to compute a prompt.
    pub fn prompt_ms(&self, tokens: u64) -> f64 {
        (tokens as f64 * self.prompt_token_ms).max(self.least_prompt_ms)
    }
}

/// The durations of a run's phases.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Time {
    /// Duration of traffic before the fault.
    #[serde(with = "units::duration")]
    pub before: Duration,
    /// Duration of the fault.
    #[serde(with = "units::duration")]
    pub fault: Duration,
    /// Duration of traffic after the fault.
    #[serde(with = "units::duration")]
    pub after: Duration,
    /// A client gives up when its first token is this late.
    #[serde(with = "units::duration")]
    pub patience: Duration,
}

/// A request class and its deadline for the first token.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Class {
    /// A built-in class, or one of `policy.workloads`.
    pub name: WorkloadName,
    /// The class's weight in the request mix.
    pub share: u32,
    /// Allowed token latency, as a multiple of that on an idle, healthy fleet.
    pub slowdown: f64,
    /// Extra time allowed for the first token.
    #[serde(with = "units::duration")]
    pub slack: Duration,
}

impl Plan {
    /// Reads a plan; `origin` names it in errors.
    ///
    /// # Errors
    /// Every problem found, each with its line.
    pub fn from_toml(text: &str, origin: &str) -> Result<Self, ConfigError> {
        let (mut plan, document) = reader::read::<Self>(text, origin)?;
        plan.policy.apply_profile(document.has_key(PRS_LIMIT));
        let problems = check::plan::check(&plan);
        if problems.is_empty() { Ok(plan) } else { Err(document.refuse(problems)) }
    }

    /// Reads a plan from a file.
    ///
    /// # Errors
    /// The file cannot be read, or as [`Plan::from_toml`].
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let (text, origin) = reader::read_file(path)?;
        Self::from_toml(&text, &origin)
    }

    /// Validates a plan that was modified after loading; `origin` names the source of the changes in errors.
    ///
    /// # Errors
    /// Every problem found.
    pub fn validate(&self, origin: &str) -> Result<(), ConfigError> {
        let problems = check::plan::check(self);
        if problems.is_empty() { Ok(()) } else { Err(ConfigError { origin: origin.to_owned(), problems }) }
    }
}

impl Default for Plan {
    fn default() -> Self {
        let class = |(name, share, slowdown, slack_ms): (&str, _, _, _)| {
            Some(Class { name: name.parse().ok()?, share, slowdown, slack: Duration::from_millis(slack_ms) })
        };
        let classes = [("batch", 45, 5.0, 5_000), ("interactive", 40, 1.5, 500), ("release", 15, 1.25, 250)];
        Self {
            traces: vec![BUILTIN.to_owned()],
            models: vec!["llama-3.1-70b".to_owned()],
            link_gbps: vec![100.0],
            loads: vec![35, 70, 95],
            faults: FaultName::ALL.to_vec(),
            policies: Contender::ALL.to_vec(),
            seeds: 4,
            fleet: Fleet::default(),
            time: Time::default(),
            classes: classes.into_iter().filter_map(class).collect(),
            policy: PolicyConfig::default(),
            mesh_hosts: Vec::new(),
        }
    }
}

impl Default for Fleet {
    fn default() -> Self {
        let prompt_token_ms = 0.1;
        let least_prompt_ms = 53.0;
        let step_ms = 29.7;
        let session_ms = 0.31;
        Self { prefill: 8, decode: 8, rails: 1, max_sessions: 8, prompt_token_ms, least_prompt_ms, step_ms, session_ms }
    }
}

impl Default for Time {
    fn default() -> Self {
        let [before, fault, after, patience] = [60, 120, 30, 30].map(Duration::from_secs);
        Self { before, fault, after, patience }
    }
}
