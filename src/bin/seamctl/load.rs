//! `seamctl load`: a load generator that calls running agents as gateways and engines would.

mod arrivals;
mod run;
mod tally;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use seam_config::parse_duration;
use seam_io::trace::{KV_SCALE, KvModel, Mix, SPEEDUP, Traffic};

use crate::exit::{Failure, print, print_json};
use crate::number::{integer, number};
use crate::query::Access;
use crate::signals::stop_on_signals;
use run::{Hosts, Schedule};

/// The flags of `seamctl load`.
#[derive(Args)]
pub(crate) struct Load {
    /// An agent: http://HOST:PORT, https://HOST:PORT or unix:///PATH; repeatable. Route and transfer requests go to the
    /// prefill hosts in turn; decode hosts are notified when a session ends.
    #[arg(long = "agent", value_name = "URL", env = "SEAM_AGENT", value_delimiter = ',', required = true)]
    agents: Vec<String>,
    #[command(flatten)]
    access: Access,
    /// A request trace (Mooncake, Qwen-Bailian, Azure, BurstGPT, ServeGen or Dynamo), played in a loop [default: a
    /// built-in stream].
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// A constant rate in requests per second, 0.01 to 10000 [default: the trace's timing].
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = number(0.01..=10_000.0), conflicts_with = "speedup")]
    rate: Option<f64>,
    /// Playback speed relative to the trace, 0.1 to 10000.
    #[arg(long, value_name = "X", default_value_t = 1.0, allow_negative_numbers = true, value_parser = number(SPEEDUP))]
    speedup: f64,
    /// The classes and their shares.
    #[arg(long, value_name = "CLASS=SHARE,…", default_value_t)]
    mix: Mix,
    /// The model that determines the KV bytes per token.
    #[arg(long, value_name = "NAME", default_value_t)]
    model: KvModel,
    /// Scale KV sizes by this factor, 0.000000001 to 1000, for hosts that are too small for the model.
    #[arg(long, value_name = "X", default_value_t = 1.0, allow_negative_numbers = true, value_parser = number(KV_SCALE))]
    kv_scale: f64,
    /// How long a session stays on its decode host after its transfer completes.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    hold: Duration,
    /// Maximum requests in flight, 1 to 10000; excess requests are counted and not sent.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 64,
        allow_negative_numbers = true,
        value_parser = integer(1..=10_000_usize)
    )]
    concurrency: usize,
    /// How long to send [default: until interrupted].
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// The random seed.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        allow_negative_numbers = true,
        value_parser = integer(0..=u64::MAX)
    )]
    seed: u64,
    /// Print the summary as one JSON object.
    #[arg(long)]
    json: bool,
}

impl Load {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let stop = stop_on_signals()?;
        let clients = self.agents.iter().map(|url| self.access.client(url));
        let hosts = Hosts::discover(clients.collect::<Result<_, _>>()?).await?;
        let model = self.model;
        let kv_scale = self.kv_scale;
        let mix = self.mix;
        let seed = self.seed;
        let traffic = Traffic { model, speedup: self.speedup, kv_scale, mix, seed };
        let arrivals = arrivals::read(self.trace, traffic).await?;
        let schedule =
            Schedule { rate: self.rate, hold: self.hold, concurrency: self.concurrency, duration: self.duration };
        let (tally, ended) = run::run(hosts, arrivals, schedule, &stop).await;
        if self.json {
            print_json(&tally)?;
        } else {
            print(&tally.to_text())?;
        }
        ended?;
        if tally.any_got_decision() {
            Ok(())
        } else {
            Err(Failure::failed(anyhow::anyhow!("no request got a response; see the errors in the summary")))
        }
    }
}
