//! A plan of `seamctl compare`: traces × models × link speeds × faults × loads × policies, on one fleet.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::policy_file::PRS_LIMIT;
use super::{ConfigError, PolicyConfig, check, read_file, reader, units};
use crate::model::{WorkloadName, coded};

/// The name of the trace that is no file.
pub const BUILTIN: &str = "builtin";
/// Seeds of one comparison at most.
pub const MAX_SEEDS: u64 = 200;
/// What results call the strict classes together, and all classes.
pub const GROUPS: [&str; 2] = ["strict", "all"];

coded!(
    /// What goes wrong. The seed says where.
    FaultName {
        /// Nothing.
        None = "none",
        /// One path delays by 10 ± 12 ms.
        Jitter = "jitter",
        /// One path has a tenth of its bandwidth.
        SlowPath = "slow_path",
        /// One decode host's cards have a fifth.
        DecodeNic = "decode_nic",
        /// One prefill host's cards have a fifth.
        PrefillNic = "prefill_nic",
        /// One decode engine's tokens take three times as long.
        SlowEngine = "slow_engine",
        /// Transfers to one decode host hang, while small probes pass.
        Stuck = "stuck",
        /// Each decode host in turn drains, is killed, and starts.
        RollingRestart = "rolling_restart",
        /// One path loses 2 % of transfers and probes.
        Drops = "drops",
        /// One rail, of four at least, has 2 % of its bandwidth everywhere.
        DeadRail = "dead_rail",
        /// One decode host's cards have a tenth, on and off every 5 to 60 s.
        Flapping = "flapping",
        /// No headroom is heard by gossip.
        StaleHeadroom = "stale_headroom",
        /// Neither that nor any probe, for 30 s.
        Silence = "silence",
        /// A quarter of the hosts is cut off from the others.
        Partition = "partition",
        /// Every 15 s other work takes all sessions but one, as each prefill host has a request ready.
        Burst = "burst",
        /// `decode_nic`, and `slow_engine` on the next host.
        TwoFaults = "two_faults",
    }
);

coded!(
    /// Who chooses the path and the decode host.
    Contender {
        /// Seam's agents, moving the bytes themselves, with `least_bad` in every class.
        Seam = "seam",
        /// The same as `/v1/route` asks them: by each class's `on_no_admissible`.
        SeamRoute = "seam_route",
        /// One after another.
        RoundRobin = "round_robin",
        /// The fewest requests.
        LeastLoaded = "least_loaded",
        /// Two random choices, by latency.
        P2cEwma = "p2c_ewma",
        /// Two random choices, by slowdown and with a lease.
        P2cSlowdownLease = "p2c_slowdown_lease",
        /// Hot and cold by requests in flight, then the lowest latency.
        Prequal = "prequal",
        /// One after another; a path with errors pauses.
        RailMonitor = "rail_monitor",
        /// Knows every fault and every transfer under way, and nothing of the future.
        Oracle = "oracle",
    }
);

/// A plan. `configs/plans/builtin.toml` has every key with its default and its range.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Plan {
    /// Files, or [`BUILTIN`].
    pub traces: Vec<String>,
    /// What turns tokens into KV bytes.
    pub models: Vec<String>,
    /// Speeds of a rail, in gigabits per second.
    pub link_gbps: Vec<f64>,
    /// How busy the busiest of prefill hosts, links and sessions is without a fault, in per cent.
    pub loads: Vec<u32>,
    /// What goes wrong.
    pub faults: Vec<FaultName>,
    /// Who chooses.
    pub policies: Vec<Contender>,
    /// Runs of each cell.
    pub seeds: u64,
    /// The hosts.
    pub fleet: Fleet,
    /// The course of a run.
    pub time: Time,
    /// The requests' classes.
    pub classes: Vec<Class>,
    /// As an agent's.
    pub policy: PolicyConfig,
    /// Sizes of meshes whose gossip is measured. A plan that has any does nothing else.
    pub mesh_hosts: Vec<usize>,
}

/// The hosts. The default times are lines through Splitwise's measurements of Llama-2-70B on eight H100
/// (`data/perf_model.csv` of Mutinifni/splitwise-sim, commit 3780880).
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Fleet {
    /// Prefill hosts.
    pub prefill: usize,
    /// Decode hosts.
    pub decode: usize,
    /// Rails of each.
    pub rails: usize,
    /// Sessions of a decode host.
    pub max_sessions: u32,
    /// What a token of a prompt takes.
    pub prompt_token_ms: f64,
    /// What a prompt takes at least.
    pub least_prompt_ms: f64,
    /// What a step of decoding takes, in which each session gets a token.
    pub step_ms: f64,
    /// What each session adds to that.
    pub session_ms: f64,
}

/// The course of a run.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Time {
    /// Requests before the fault.
    #[serde(with = "units::duration")]
    pub before: Duration,
    /// The fault.
    #[serde(with = "units::duration")]
    pub fault: Duration,
    /// Requests after it.
    #[serde(with = "units::duration")]
    pub after: Duration,
    /// A client leaves when its first token is late by so much.
    #[serde(with = "units::duration")]
    pub patience: Duration,
}

/// A class of requests, and when its first token is in time.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Class {
    /// A built-in class, or one of `policy.workloads`.
    pub name: WorkloadName,
    /// How often it is drawn, beside the others.
    pub share: u32,
    /// Tokens may take so many times as long as on an idle, sound fleet.
    pub slowdown: f64,
    /// The first one so much more.
    #[serde(with = "units::duration")]
    pub slack: Duration,
}

impl Plan {
    /// Reads a plan; `origin` names it in errors.
    ///
    /// # Errors
    /// Every problem found, each with its line.
    pub fn from_toml(text: &str, origin: &str) -> Result<Self, ConfigError> {
        let mut document = reader::read::<Self>(text, origin)?;
        let names_limit = document.names(PRS_LIMIT);
        document.value.policy.settle(names_limit);
        let problems = check::plan::check(&document.value);
        if problems.is_empty() { Ok(document.value) } else { Err(document.refuse(problems)) }
    }

    /// Reads a plan from a file.
    ///
    /// # Errors
    /// The file cannot be read, or as [`Plan::from_toml`].
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let (text, origin) = read_file(path)?;
        Self::from_toml(&text, &origin)
    }

    /// Checks a plan that was changed since it was read; `origin` names who did.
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
        let (prompt_token_ms, least_prompt_ms, step_ms, session_ms) = (0.1, 53.0, 29.7, 0.31);
        Self { prefill: 8, decode: 8, rails: 1, max_sessions: 8, prompt_token_ms, least_prompt_ms, step_ms, session_ms }
    }
}

impl Default for Time {
    fn default() -> Self {
        let [before, fault, after, patience] = [60, 120, 30, 30].map(Duration::from_secs);
        Self { before, fault, after, patience }
    }
}
