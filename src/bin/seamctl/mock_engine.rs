//! `seamctl mock-engine`: a mock of vLLM or SGLang, for trying and testing gateways without a GPU.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use clap::{Args, ValueEnum};
use seam_mock::{Connector, Engine, Faults, Kind, Options, Role, StartError};

use crate::exit::{Failure, print};
use crate::number::number;
use crate::signals::stop_on_signals;

pub(crate) const EXAMPLES: &str = r#"Examples:
  seamctl mock-engine --port 8100 --role prefill --ranks 4
  seamctl mock-engine --port 8200 --role decode
  curl -X PUT http://127.0.0.1:8100/mock/faults -d '{"rank": 1, "slow": 5}'"#;

/// The flags of `seamctl mock-engine`. `Engine::start` checks their ranges.
#[derive(Args)]
#[command(allow_negative_numbers = true)]
pub(crate) struct MockEngine {
    /// Port of the API and of KV transfers; 0 picks a free one.
    #[arg(long)]
    port: u16,
    /// IP address to listen on. Any client that reaches it can inject faults.
    #[arg(long, value_name = "IP", default_value_t = Ipv4Addr::LOCALHOST.into())]
    host: IpAddr,
    /// The engine whose protocol the mock speaks.
    #[arg(long, value_enum, default_value_t = Kind::Vllm)]
    kind: Kind,
    /// The mock's role; `both` is an aggregated engine, which transfers no KV.
    #[arg(long, value_enum, default_value_t = Role::Both)]
    role: Role,
    /// vLLM's KV connector, in the roles prefill and decode.
    #[arg(long, value_enum, default_value_t = Connector::Nixl)]
    connector: Connector,
    /// Data-parallel ranks, 1 to 256.
    #[arg(long, value_name = "N", default_value_t = 1)]
    ranks: usize,
    /// Global number of the first rank, as in vLLM's hybrid and external load balancing.
    #[arg(long, value_name = "N", default_value_t = 0)]
    first_rank: usize,
    /// Let the ranks step together, so that a prompt on one slows the streams of all.
    #[arg(long)]
    lockstep: bool,
    /// Imitate vLLM's Rust frontend, on which requests select a rank by its global number.
    #[arg(long)]
    rust_frontend: bool,
    /// Served model name; repeat it for aliases.
    #[arg(long, value_name = "NAME", default_values_t = Options::default().models)]
    model: Vec<String>,
    /// A LoRA adapter of the first model; repeatable.
    #[arg(long, value_name = "NAME")]
    adapter: Vec<String>,
    /// Adapters that a rank of vLLM runs at once [default: all].
    #[arg(long, value_name = "N")]
    max_loras: Option<std::num::NonZeroUsize>,
    /// The mock's name, as used in its responses and in other mocks' fault settings [default: mock-PORT].
    #[arg(long)]
    name: Option<String>,
    /// Require this bearer token.
    #[arg(long, value_name = "KEY")]
    api_key: Option<String>,
    /// Faults to start with, such as '{"loading": true}'.
    #[arg(long, value_name = "JSON")]
    faults: Option<Faults>,

    /// KV capacity of each rank, and size of its prefix cache.
    #[arg(long, value_name = "N", default_value_t = Options::default().kv_tokens, help_heading = "Capacity")]
    kv_tokens: usize,
    /// Tokens in a KV block.
    #[arg(long, value_name = "N", default_value_t = Options::default().block_tokens, help_heading = "Capacity")]
    block_tokens: usize,
    /// Limit of prompt plus output tokens [default: the KV capacity].
    #[arg(long, value_name = "N", help_heading = "Capacity")]
    max_model_len: Option<usize>,
    /// Sequences that each rank runs at once.
    #[arg(long, value_name = "N", default_value_t = Options::default().max_seqs, help_heading = "Capacity")]
    max_seqs: usize,
    /// Disable the prefix cache, so that every prompt is computed in full.
    #[arg(long, help_heading = "Capacity")]
    no_prefix_cache: bool,

    /// Prefill time for 1000 uncached tokens.
    #[arg(long, value_name = "MS", value_parser = time, help_heading = "Timing")]
    #[arg(default_value_t = ms(Options::default().prefill_time))]
    prefill_ms: f64,
    /// Time between output tokens, in a batch of one.
    #[arg(long, value_name = "MS", value_parser = time, help_heading = "Timing")]
    #[arg(default_value_t = ms(Options::default().token_time))]
    token_ms: f64,
    /// Time that each additional sequence in the batch adds to --token-ms.
    #[arg(long, value_name = "MS", value_parser = time, help_heading = "Timing")]
    #[arg(default_value_t = ms(Options::default().batch_time))]
    batch_ms: f64,
    /// Fixed time of a KV fetch.
    #[arg(long, value_name = "MS", value_parser = time, help_heading = "Timing")]
    #[arg(default_value_t = ms(Options::default().fetch_latency))]
    fetch_latency_ms: f64,
    /// Time to fetch the KV of 1000 uncached tokens.
    #[arg(long, value_name = "MS", value_parser = time, help_heading = "Timing")]
    #[arg(default_value_t = ms(Options::default().fetch_time))]
    fetch_ms: f64,
    /// Multiply the five times above; 0 responds at once.
    #[arg(long, value_name = "X", default_value_t = 1.0, value_parser = number(0.0..=1_000.0), help_heading = "Timing")]
    time_scale: f64,
    /// How long either side of a KV transfer waits for the other [default: 30 s with NIXL, 480 s with Mooncake, 300 s
    /// in SGLang].
    #[arg(long, value_name = "MS", value_parser = time, help_heading = "Timing")]
    kv_timeout_ms: Option<f64>,
    /// Output tokens in each event of a stream.
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Timing")]
    stream_interval: usize,
}

impl MockEngine {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let stop = stop_on_signals()?;
        let summary = format!("{}, role {}", flag_value(&self.kind), flag_value(&self.role));
        let engine = Engine::start(self.options()).map_err(|error| match error {
            StartError::Invalid(_) => Failure::usage(error),
            StartError::Listen { .. } => Failure::failed(error),
        })?;
        print(&format!("mock engine ({summary}; no model runs) listening on {}\n", engine.url()))?;
        let has_exited = stop.run_until_cancelled(engine.exited()).await.is_some();
        // If a request crashed the engine, this waits until its response has been sent.
        engine.kill().await;
        if has_exited {
            let causes = "POST /mock/kill, or kv_transfer_params that crash vLLM";
            return Err(Failure::failed(anyhow::anyhow!("the mock engine exited after {causes}")));
        }
        Ok(())
    }

    fn options(self) -> Options {
        let duration = |ms: f64| Duration::from_secs_f64(ms / 1_000.0);
        let options = Options {
            address: (self.host, self.port).into(),
            name: self.name,
            kind: self.kind,
            role: self.role,
            connector: self.connector,
            ranks: self.ranks,
            first_rank: self.first_rank,
            lockstep: self.lockstep,
            rust_frontend: self.rust_frontend,
            models: self.model,
            adapters: self.adapter,
            max_loras: self.max_loras,
            api_key: self.api_key,
            kv_tokens: self.kv_tokens,
            block_tokens: self.block_tokens,
            max_model_len: self.max_model_len,
            max_seqs: self.max_seqs,
            prefix_cache: !self.no_prefix_cache,
            prefill_time: duration(self.prefill_ms),
            token_time: duration(self.token_ms),
            batch_time: duration(self.batch_ms),
            fetch_latency: duration(self.fetch_latency_ms),
            fetch_time: duration(self.fetch_ms),
            kv_timeout: self.kv_timeout_ms.map(duration),
            stream_interval: self.stream_interval,
            faults: self.faults.unwrap_or_default(),
            ..Options::default()
        };
        options.scale_time(self.time_scale)
    }
}

fn time(text: &str) -> Result<f64, String> {
    number(0.0..=3_600_000.0)(text)
}

fn ms(time: Duration) -> f64 {
    time.as_micros() as f64 / 1_000.0
}

fn flag_value(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
