//! The startup options of a mock engine.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use clap::ValueEnum;
use seam_engines::Version;

use super::{Faults, StartError};

pub(super) const DEFAULT_MODEL: &str = "tiny";
pub(super) const DEFAULT_OUTPUT_TOKENS: usize = 16;
/// The longest time that an option or a fault may name.
pub(super) const MAX_TIME: Duration = Duration::from_secs(3_600);
const MAX_NAME_BYTES: usize = 200;

/// The engine whose protocol the mock speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "the variants are product names")]
pub enum Kind {
    Vllm,
    Sglang,
}

/// The engine's part in prefill/decode disaggregation.
///
/// A vLLM engine with a connector serves either leg and aggregated requests too, so `Prefill` and `Decode` behave
/// alike. An SGLang engine serves only its own leg. `Both` is vLLM without a connector, or SGLang's mode `null`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "explained together above")]
pub enum Role {
    Prefill,
    Decode,
    Both,
}

/// The KV connector of a vLLM engine: NIXL's legs follow each other, Mooncake's are concurrent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "the variants are product names")]
pub enum Connector {
    Nixl,
    Mooncake,
}

/// The settings of a mock engine. The default times are those of a small model on one GPU.
#[derive(Clone, Debug)]
pub struct Options {
    /// The listen address; port 0 picks a free port.
    pub address: SocketAddr,
    /// The engine's name in responses and in its peers' faults; `mock-PORT` if absent.
    pub name: Option<String>,
    /// The engine whose protocol the mock speaks.
    pub kind: Kind,
    /// The engine's role in disaggregation.
    pub role: Role,
    /// The KV connector. It is used only by vLLM in the roles `Prefill` and `Decode`.
    pub connector: Connector,
    /// Data-parallel ranks behind this address.
    pub ranks: usize,
    /// The global number of the first rank, as in vLLM's hybrid and external load balancing modes.
    pub first_rank: usize,
    /// The ranks take each step together, so a prompt on one slows the decode steps of all.
    pub lockstep: bool,
    /// Imitates vLLM's Rust frontend, which selects ranks by their global number and does not accept token ids as a
    /// chat's prompt.
    pub rust_frontend: bool,
    /// Served model names. The first is the default, and labels the metrics.
    pub models: Vec<String>,
    /// LoRA adapters of the first model.
    pub adapters: Vec<String>,
    /// How many LoRA adapters a vLLM rank can run at once; `None` means no limit.
    pub max_loras: Option<std::num::NonZeroUsize>,
    /// The reported version; by default that of the real engine which the mock imitates.
    pub version: Option<String>,
    /// The bearer token that the API requires.
    pub api_key: Option<String>,
    /// KV capacity of each rank, which is also the size of its prefix cache.
    pub kv_tokens: usize,
    /// Tokens in a KV block.
    pub block_tokens: usize,
    /// The limit on prompt and output tokens together; `kv_tokens` if absent.
    pub max_model_len: Option<usize>,
    /// Sequences that a rank runs at once. Further ones wait.
    pub max_seqs: usize,
    /// Whether a cached prefix saves prefill and transfer time.
    pub prefix_cache: bool,
    /// Output length of a request that sets no limit.
    pub output_tokens: usize,
    /// Prefill time for 1,000 uncached tokens. A rank computes one prompt at a time.
    pub prefill_time: Duration,
    /// Time between output tokens in a batch of one sequence.
    pub token_time: Duration,
    /// The time that each further sequence in the batch adds to `token_time`.
    pub batch_time: Duration,
    /// Fixed time of a KV fetch.
    pub fetch_latency: Duration,
    /// Time to fetch the KV of 1,000 uncached tokens.
    pub fetch_time: Duration,
    /// How long unfetched KV is kept, and how long one concurrent leg waits for the other. If absent, the real engine's
    /// default applies.
    pub kv_timeout: Option<Duration>,
    /// Output tokens in each event of a stream after the first.
    pub stream_interval: usize,
    /// Adds `sent_us`, the Unix time in microseconds, to the events of chat and completion streams.
    pub timestamps: bool,
    /// Closes a connection that is idle for this long. Use `None` with Tokio's paused clock, which would skip ahead to
    /// this timeout.
    pub keep_alive: Option<Duration>,
    /// The faults that every rank starts with.
    pub faults: Faults,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            address: (Ipv4Addr::LOCALHOST, 0).into(),
            name: None,
            kind: Kind::Vllm,
            role: Role::Both,
            connector: Connector::Nixl,
            ranks: 1,
            first_rank: 0,
            lockstep: false,
            rust_frontend: false,
            models: vec![DEFAULT_MODEL.to_owned()],
            adapters: Vec::new(),
            max_loras: None,
            version: None,
            api_key: None,
            kv_tokens: 524_288,
            block_tokens: 16,
            max_model_len: None,
            max_seqs: 256,
            prefix_cache: true,
            output_tokens: DEFAULT_OUTPUT_TOKENS,
            prefill_time: Duration::from_millis(40),
            token_time: Duration::from_millis(10),
            batch_time: Duration::from_micros(200),
            fetch_latency: Duration::from_millis(2),
            fetch_time: Duration::from_millis(3),
            kv_timeout: None,
            stream_interval: 1,
            timestamps: false,
            keep_alive: Some(Duration::from_secs(5)),
            faults: Faults::default(),
        }
    }
}

impl Options {
    /// Multiplies the times of prefill, decode and transfer by `factor`; 0 makes the engine instant.
    #[must_use]
    pub fn scale_time(self, factor: f64) -> Self {
        Self {
            prefill_time: scaled(self.prefill_time, factor),
            token_time: scaled(self.token_time, factor),
            batch_time: scaled(self.batch_time, factor),
            fetch_latency: scaled(self.fetch_latency, factor),
            fetch_time: scaled(self.fetch_time, factor),
            ..self
        }
    }

    pub(super) fn validate(&self) -> Result<(), StartError> {
        let invalid = |message| Err(StartError::Invalid(message));
        for (name, found, min, max) in [
            ("ranks", self.ranks, 1, 256),
            ("first rank", self.first_rank, 0, 65_535),
            ("number of models", self.models.len(), 1, 1_000),
            ("block tokens", self.block_tokens, 1, 4_096),
            ("KV tokens", self.kv_tokens, self.block_tokens, 1 << 28),
            ("max model length", self.max_model_len.unwrap_or(1), 1, self.kv_tokens),
            ("max seqs", self.max_seqs, 1, 65_536),
            ("output tokens", self.output_tokens, 1, 1 << 28),
            ("stream interval", self.stream_interval, 1, 65_536),
        ] {
            if !(min..=max).contains(&found) {
                return invalid(format!("{name}: found {found}, allowed {min} to {max}"));
            }
        }
        let times = [self.prefill_time, self.token_time, self.batch_time, self.fetch_latency, self.fetch_time];
        if let Some(time) = times.iter().chain(&self.kv_timeout).chain(&self.keep_alive).find(|time| **time > MAX_TIME)
        {
            return invalid(format!("a time of {time:?} is too long; allowed at most {MAX_TIME:?}"));
        }
        // Names go into JSON strings and metric labels unescaped.
        let is_plain = |name: &String| {
            (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(|c: char| c.is_control() || "\"\\".contains(c))
        };
        if let Some(name) = self.models.iter().chain(&self.adapters).chain(&self.name).find(|name| !is_plain(name)) {
            return invalid(format!(
                "name {name:?}: allowed 1 to {MAX_NAME_BYTES} bytes without quotes, backslashes or control characters"
            ));
        }
        if self.connector == Connector::Mooncake && self.vllm_connector().is_none() {
            return invalid("the Mooncake connector needs kind vllm, and role prefill or decode".to_owned());
        }
        if self.rust_frontend && self.kind != Kind::Vllm {
            return invalid("the Rust frontend needs kind vllm".to_owned());
        }
        self.faults.validate().map_err(StartError::Invalid)
    }

    pub(super) fn model(&self) -> &str {
        self.models.first().map_or(DEFAULT_MODEL, String::as_str)
    }

    pub(super) fn blocks(&self) -> usize {
        self.kv_tokens / self.block_tokens
    }

    pub(super) fn context_tokens(&self) -> usize {
        self.max_model_len.unwrap_or(self.blocks() * self.block_tokens)
    }

    /// The vLLM connector in use; `None` for SGLang, and for vLLM without a connector.
    pub(super) fn vllm_connector(&self) -> Option<Connector> {
        (self.kind == Kind::Vllm && self.role != Role::Both).then_some(self.connector)
    }

    /// Whether a chat may have token ids as its prompt. From version 0.36 on, vLLM accepts the ids by default only if
    /// it has a connector.
    pub(super) fn takes_chat_ids(&self) -> bool {
        let is_old = self.version.as_deref().and_then(Version::parse) < Some(Version(0, 36, 0));
        !self.rust_frontend && (self.vllm_connector().is_some() || is_old)
    }

    pub(super) fn effective_kv_timeout(&self) -> Duration {
        self.kv_timeout.unwrap_or(Duration::from_secs(match (self.kind, self.connector) {
            (Kind::Vllm, Connector::Nixl) => 30,
            (Kind::Vllm, Connector::Mooncake) => 480,
            (Kind::Sglang, _) => 300,
        }))
    }
}

/// `time` × `factor`, at most [`MAX_TIME`]; zero if the factor is negative or not a number.
pub(super) fn scaled(time: Duration, factor: f64) -> Duration {
    Duration::try_from_secs_f64((time.as_secs_f64() * factor).clamp(0.0, MAX_TIME.as_secs_f64())).unwrap_or_default()
}
