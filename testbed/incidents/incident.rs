//! An incident as data: a fleet, its settings, its traffic and its faults. Its JSON form leaves out all defaults.

use std::fmt;
use std::num::NonZeroUsize;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::world::{SECOND, Time};

/// Requests arrive for this many seconds.
pub(crate) const TRAFFIC_S: u64 = 120;
pub(crate) const CLASS_WAIT: Time = 5 * SECOND;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Incident {
    /// Seeds the requests, and all chance while they are played.
    pub(crate) seed: u64,
    pub(crate) settings: Vec<Setting>,
    /// The gateways beside the first, which runs throughout.
    pub(crate) gateways: Vec<Period>,
    /// If set, the incident is also played with an agent beside each engine.
    pub(crate) agents: Option<Agents>,
    /// Each pool has a model of its own.
    pub(crate) pools: Vec<Pool>,
    pub(crate) faults: Vec<Fault>,
}

/// How gateways know the engines that have agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Agents {
    /// Only from the agents' reports.
    Reporting,
    /// The gateways also list the engines, and poll those that have lost their agents.
    Listed,
}

/// A setting that the manual recommends for some use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Setting {
    /// `gateway.retries = 0` and `gateway.resume = "off"`. The plain proxy does not retry either.
    NoRetries,
    /// `decode.max_sessions` is the engines' own limit.
    MaxSessions,
    /// `gateway.reserve.interactive = 0.3`.
    Reserve,
    /// `engine.stuck_after = "30s"`.
    StuckAfter,
    /// `gateway.local = false`.
    AlwaysSplit,
    /// `gateway.queue = "engine"`.
    EngineQueue,
    /// The strict class has a `wait` of [`CLASS_WAIT`]. No seed draws this, or the settings below.
    ClassWait,
    /// `gateway.reserve = {interactive = 0.2, batch = 0.2}`.
    BatchShare,
    /// No client limits its output, and the answers of the first are five times as long as the others'.
    LongAnswers,
    /// Aggregated SGLang engines run with `--enable-priority-scheduling`.
    Preemption,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Period {
    pub(crate) from_s: u64,
    pub(crate) to_s: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Server {
    Vllm,
    Sglang,
    /// It has OpenAI's routes and no metrics.
    Plain,
}

/// The engines of one model, and their traffic. Shares are in percent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Pool {
    pub(crate) server: Server,
    /// The engines that generate responses. Prefill engines are numbered after them.
    pub(crate) engines: usize,
    pub(crate) prefills: usize,
    pub(crate) ranks: usize,
    /// The tensor-parallel workers of a rank, each of which reads its share of a KV cache. The reads end apart.
    pub(crate) workers: u64,
    /// A step takes at least as long as that of a sibling with a prompt. No seed draws this.
    pub(crate) lockstep: bool,
    /// The requests that a rank runs at once.
    pub(crate) slots: usize,
    pub(crate) kv_tokens: u64,
    /// The factor on the step times of an H100 with a model of 8 billion parameters.
    pub(crate) slowness: f64,
    /// The time in which a healthy NIC transfers the KV cache of one token.
    pub(crate) transfer_us: u64,
    /// The queues over which a prefill rank spreads its transfers. SGLang with Mooncake has 4. No seed draws this.
    pub(crate) send_queues: Option<NonZeroUsize>,
    /// Every second engine takes half as long again.
    pub(crate) unlike: bool,
    /// Gateways poll less often if metrics are costly.
    pub(crate) poll_ms: u64,
    /// The arrivals, relative to the capacity of the healthy pool.
    pub(crate) load: u32,
    pub(crate) arrivals: Arrivals,
    /// The mean sizes.
    pub(crate) prompt_tokens: u64,
    pub(crate) output_tokens: u64,
    pub(crate) turns: u64,
    pub(crate) clients: u64,
    pub(crate) streamed: u32,
    pub(crate) batch: u32,
    /// The mean size of batch prompts, if it is not `prompt_tokens`. They add to `load`. No seed draws this.
    pub(crate) document_tokens: Option<u64>,
    /// The strict class's target for its first token. No seed draws this.
    pub(crate) ttft_target_ms: Option<u64>,
    /// Requests for an adapter, which all engines of the pool have loaded.
    pub(crate) adapter: u32,
    /// The adapters that share those requests. A rank runs one at a time. No seed draws more than one.
    pub(crate) adapters: u64,
    /// Requests whose clients disconnect early.
    pub(crate) leaving: u32,
    /// Requests that every engine answers with 400, and with 500.
    pub(crate) invalid: u32,
    pub(crate) faulty: u32,
    /// The time of one request that crashes each engine that it reaches, and of one very long prompt.
    pub(crate) poison_s: Option<u64>,
    pub(crate) long_prompt_s: Option<u64>,
}

impl Default for Pool {
    fn default() -> Self {
        Self {
            server: Server::Vllm,
            engines: 2,
            prefills: 0,
            ranks: 1,
            workers: 1,
            lockstep: false,
            slots: 8,
            kv_tokens: 1 << 20,
            slowness: 3.0,
            transfer_us: 5,
            send_queues: None,
            unlike: false,
            poll_ms: 500,
            load: 50,
            arrivals: Arrivals::Steady,
            prompt_tokens: 400,
            output_tokens: 200,
            turns: 1,
            clients: 1,
            streamed: 0,
            batch: 0,
            document_tokens: None,
            ttft_target_ms: None,
            adapter: 0,
            adapters: 1,
            leaving: 0,
            invalid: 0,
            faulty: 0,
            poison_s: None,
            long_prompt_s: None,
        }
    }
}

impl Pool {
    pub(crate) fn size(&self) -> usize {
        self.engines + self.prefills
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Arrivals {
    Steady,
    /// The requests of every 30 s arrive in the first 2 s.
    Bursts,
    /// None arrive from 40 s to 100 s.
    Lull,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    pub(crate) pool: usize,
    pub(crate) engine: usize,
    /// Without a rank, all have the fault.
    pub(crate) rank: Option<usize>,
    pub(crate) from_s: u64,
    /// Without an end, the fault never heals.
    pub(crate) to_s: Option<u64>,
}

impl Fault {
    pub(crate) fn covers(&self, time: Time) -> bool {
        (self.from_s..self.to_s.unwrap_or(u64::MAX)).contains(&(time / SECOND))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FaultKind {
    /// The process exits. A new one starts at the end.
    #[default]
    Crash,
    /// After SIGTERM the process finishes its requests, rejects new ones and exits. vLLM stays healthy meanwhile.
    Drain,
    /// The process is stopped, and its connections stay open.
    Hang,
    /// The GPU makes no progress, and the server answers its health checks.
    Stall,
    /// Steps take this many times as long.
    Slow(u32),
    Sleep,
    Pause,
    /// The requests in flight are aborted, once.
    Abort,
    /// Requests get this status at once.
    Status(u16),
    /// This share of the requests gets 500.
    Flaky(u32),
    /// All output is obvious garbage.
    Garbage,
    /// This share of the output is fluent and wrong.
    Wrong(u32),
    /// KV transfers from the first prefill engine fail.
    BrokenPair,
    /// They give wrong output.
    CorruptPair,
    /// They take this many times as long.
    SlowPair(u32),
    /// They hang, and fail after 7 s. vLLM then computes the prompt itself.
    HangingPair,
    /// They fail in that way at once.
    FailingPair,
    /// They hang for as long as the fault lasts.
    SilentPair,
    /// The engine's NICs take this many times as long for each byte.
    SlowNic(u32),
    /// This share of the transfers over its NICs first stalls for 2 s. No seed draws this.
    StallingNic(u32),
    /// All transfers over its NICs fail at once. vLLM then computes the prompt itself.
    FailingNic,
    /// They fail in that way because one worker's read does. The other workers' reads succeed.
    FailingWorker,
    /// They hang, and fail after 7 s.
    HangingNic,
    /// They hang for as long as the fault lasts. No seed draws this.
    SilentNic,
    /// The metrics time out, and the health check does not.
    LateMetrics,
    /// All status routes time out, and requests are served.
    LatePolls,
    /// The metrics stop changing.
    FrozenMetrics,
    /// The metrics count requests that do not exist.
    PhantomLoad,
    /// The engine is not in the list of engines, or its agent is drained. It finishes its requests.
    Unlisted,
    /// The engine and its agent vanish, and nothing resets their connections. Both start again at the end.
    PowerLoss,
    /// The agent gets the CPU only once in this many milliseconds.
    SlowAgent(u32),
    /// The agent is killed. A new one starts at the end.
    DeadAgent,
    /// The agent drains and leaves the mesh. A new one starts at the end.
    StoppedAgent,
    /// The management network loses the agent's packets to and from gateways, other agents, or both.
    CutFromGateways,
    CutFromAgents,
    IsolatedAgent,
}

impl FaultKind {
    pub(crate) fn stops_engine(self) -> bool {
        matches!(self, Self::Crash | Self::Hang | Self::Stall | Self::PowerLoss)
    }

    /// Whether it concerns only the KV transfers from the pool's first prefill engine.
    pub(crate) fn is_of_pair(self) -> bool {
        use FaultKind::*;
        matches!(self, BrokenPair | CorruptPair | SlowPair(_) | HangingPair | FailingPair | SilentPair)
    }

    /// Whether it concerns all KV transfers of an engine or a rank.
    pub(crate) fn is_of_nic(self) -> bool {
        matches!(
            self,
            Self::SlowNic(_)
                | Self::StallingNic(_)
                | Self::FailingNic
                | Self::FailingWorker
                | Self::HangingNic
                | Self::SilentNic
        )
    }

    /// Whether it delays KV transfers.
    pub(crate) fn is_of_path(self) -> bool {
        use FaultKind::*;
        self.is_of_nic() || matches!(self, SlowPair(_) | HangingPair | FailingPair | SilentPair)
    }

    /// Whether it leaves the engine alone.
    pub(crate) fn is_of_agent(self) -> bool {
        use FaultKind::*;
        matches!(self, SlowAgent(_) | DeadAgent | StoppedAgent | CutFromGateways | CutFromAgents | IsolatedAgent)
    }
}

impl Incident {
    /// Whether the engines of a pool preempt batch requests for strict ones.
    pub(crate) fn preempts(&self, pool: usize) -> bool {
        self.has(Setting::Preemption) && self.pools[pool].server == Server::Sglang && self.pools[pool].prefills == 0
    }

    pub(crate) fn has(&self, setting: Setting) -> bool {
        self.settings.contains(&setting)
    }

    /// Checks what the types cannot.
    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.pools.is_empty() {
            return Err("pools: found none, allowed 1 or more".to_owned());
        }
        for (number, pool) in self.pools.iter().enumerate() {
            if pool.slowness < 0.1 {
                return Err(format!("pools[{number}].slowness: found {}, allowed 0.1 or more", pool.slowness));
            }
            let counts = [
                ("engines", pool.engines as u64),
                ("ranks", pool.ranks as u64),
                ("workers", pool.workers),
                ("slots", pool.slots as u64),
                ("kv_tokens", pool.kv_tokens),
                ("transfer_us", pool.transfer_us),
                ("poll_ms", pool.poll_ms),
                ("load", pool.load.into()),
                ("prompt_tokens", pool.prompt_tokens),
                ("output_tokens", pool.output_tokens),
                ("turns", pool.turns),
                ("clients", pool.clients),
            ];
            if let Some((name, _)) = counts.iter().find(|(_, count)| *count == 0) {
                return Err(format!("pools[{number}].{name}: found 0, allowed 1 or more"));
            }
            let shares = [
                ("streamed", pool.streamed),
                ("batch", pool.batch),
                ("adapter", pool.adapter),
                ("leaving", pool.leaving),
                ("invalid", pool.invalid),
                ("faulty", pool.faulty),
            ];
            if let Some((name, share)) = shares.iter().find(|(_, share)| *share > 100) {
                return Err(format!("pools[{number}].{name}: found {share}, allowed 0 to 100"));
            }
        }
        for (number, fault) in self.faults.iter().enumerate() {
            if let Some(to_s) = fault.to_s.filter(|to_s| *to_s < fault.from_s) {
                return Err(format!("faults[{number}].to_s: found {to_s}, allowed {} or more", fault.from_s));
            }
            let (value, least, most) = match fault.kind {
                FaultKind::Status(status) => (status.into(), 400, 599),
                FaultKind::Slow(value)
                | FaultKind::Flaky(value)
                | FaultKind::Wrong(value)
                | FaultKind::StallingNic(value) => (value, 1, 100),
                FaultKind::SlowNic(value) | FaultKind::SlowPair(value) | FaultKind::SlowAgent(value) => {
                    (value, 1, 10_000)
                }
                _ => (0, 0, 0),
            };
            if !(least..=most).contains(&value) {
                return Err(format!("faults[{number}].kind: found {value}, allowed {least} to {most}"));
            }
            let exists = |pool: &Pool| fault.engine < pool.size() && fault.rank.is_none_or(|rank| rank < pool.ranks);
            if !self.pools.get(fault.pool).is_some_and(exists) {
                return Err(format!("faults[{number}]: its pool, engine or rank does not exist; they count from 0"));
            }
        }
        Ok(())
    }
}

/// The JSON of each item on a line of its own, without the fields that have their defaults.
fn lines<T: Default + Serialize>(items: &[T], always: &[&str]) -> String {
    let defaults = serde_json::to_value(T::default()).unwrap();
    let line = |item| {
        let Ok(Value::Object(mut fields)) = serde_json::to_value(item) else { panic!("an item is a struct") };
        fields.retain(|name, value| defaults[name] != *value || always.contains(&name.as_str()));
        format!("\n  {}", Value::Object(fields))
    };
    items.iter().map(line).collect::<Vec<_>>().join(",")
}

impl fmt::Display for Incident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, r#"{{"seed":{},"#, self.seed)?;
        if !self.settings.is_empty() {
            write!(f, r#""settings":{},"#, serde_json::json!(self.settings))?;
        }
        if !self.gateways.is_empty() {
            write!(f, r#""gateways":{},"#, serde_json::json!(self.gateways))?;
        }
        if let Some(agents) = self.agents {
            write!(f, r#""agents":{},"#, serde_json::json!(agents))?;
        }
        writeln!(f, r#""pools":[{}],"#, lines(&self.pools, &["engines"]))?;
        write!(f, r#" "faults":[{}]}}"#, lines(&self.faults, &["kind", "engine"]))
    }
}
