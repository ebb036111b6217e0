//! `seamctl engines`: list, add and remove the engines that a gateway routes to.

mod name_or_url;
mod text;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use seam_daemon::service::engines::NewEngine;
use seam_engines::State;
use seam_io::secret_files::{read_secret_file, redacted_path};
use seam_router::{EngineRole, EngineView};
use seam_tools::client::{Client, segment};
use seam_types::api::{Done, Status};
use serde_json::Value;

use crate::exit::{Failure, print, print_json};
use crate::number::integer;
use crate::paint::printable;
use crate::query::QueryFlags;
pub(crate) use name_or_url::NameOrUrl;
pub(crate) use text::{condition, summary};

pub(crate) const PATH: &str = "/v1/engines";
pub(crate) const EXAMPLES: &str = "Examples:
  seamctl engines
  seamctl engines add http://gpu-3:8000 --role decode
  seamctl engines remove http://gpu-1:8000";

/// How long `add` waits for the gateway's first poll of the new engine.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(3);
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The flags of `seamctl engines`. The query flags are accepted before and after the subcommand.
#[derive(Args)]
#[command(mut_args = |arg| arg.global(true))]
pub(crate) struct Engines {
    #[command(subcommand)]
    change: Option<Change>,
    #[command(flatten)]
    flags: QueryFlags,
}

#[derive(Subcommand)]
enum Change {
    /// Add an engine. The change lasts until the gateway restarts.
    Add(Add),
    /// Stop sending new requests to an engine. If it is in the configuration, the next reload adds it again.
    Remove {
        /// The engine's name or base URL.
        #[arg(value_name = "NAME|URL", value_parser = NonEmptyStringValueParser::new())]
        engine: String,
    },
}

#[derive(Args)]
struct Add {
    /// The engine's base URL, such as http://gpu-3:8000.
    url: String,
    /// The engine's role; `both` is an aggregated engine, which runs prefill and decode.
    #[arg(long, default_value = "both", value_parser = role())]
    role: EngineRole,
    /// The port of a prefill engine's bootstrap server, if it is not the default.
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = integer(1..=u16::MAX))]
    bootstrap_port: Option<u16>,
    /// A file with the engine's API key. An added engine never inherits another engine's key.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The engine's rack.
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
}

impl Engines {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.flags.agent.client()?;
        let json = self.flags.json;
        match self.change {
            None => {
                let forward = forwarding(&client).await;
                let path = format!("{PATH}?{forward}");
                if json {
                    return print_json(&client.get::<Value>(&path).await?);
                }
                let engines: Vec<EngineView> = client.get(&path).await?;
                let status = client.get::<Status>("/v1/status").await.ok();
                let evidence = crate::check::evidence(&client, forward).await;
                print(&text::with_notes(&engines, &evidence, status.iter().flat_map(Status::discovery_notes)))
            }
            Some(Change::Add(add)) => {
                let engine = add.send(&client).await?;
                if json { print_json(&engine) } else { print(&text::added(&engine)) }
            }
            Some(Change::Remove { engine }) => {
                let done: Done = client.delete(&format!("{PATH}/{}", segment(&engine))).await?;
                if json {
                    print_json(&done)
                } else {
                    print(&format!("{}\nNext: seamctl engines\n", printable(&done.detail)))
                }
            }
        }
    }
}

/// The query with which an agent that has no gateway passes a call on to one; empty for a gateway.
pub(crate) async fn forwarding(client: &Client) -> &'static str {
    let is_agent = client.get::<Value>(crate::check::PATH).await.is_err_and(|error| error.status() == Some(409));
    if is_agent { "forward=true" } else { "" }
}

impl Add {
    /// Adds the engine and returns its state after the first poll, so that a mistyped URL is noticed at once.
    async fn send(self, client: &Client) -> Result<EngineView, Failure> {
        let api_key = self.key_file.as_deref().map(read_key).transpose()?;
        let new =
            NewEngine { url: self.url, role: self.role, bootstrap_port: self.bootstrap_port, api_key, rack: self.rack };
        let added: EngineView = client.post(PATH, &new).await?;
        let polled = async {
            loop {
                let engines: Vec<EngineView> = client.get(PATH).await.ok()?;
                let engine = engines.into_iter().find(|engine| engine.name == added.name)?;
                if engine.state != State::Unknown {
                    return Some(engine);
                }
                tokio::time::sleep(FIRST_POLL_INTERVAL).await;
            }
        };
        Ok(tokio::time::timeout(FIRST_POLL_TIMEOUT, polled).await.ok().flatten().unwrap_or(added))
    }
}

fn role() -> impl TypedValueParser<Value = EngineRole> {
    PossibleValuesParser::new(EngineRole::ALL.iter().map(|role| role.as_str()))
        .try_map(|name| EngineRole::ALL.iter().copied().find(|role| role.as_str() == name).ok_or("unknown role"))
}

fn read_key(path: &Path) -> Result<String, Failure> {
    let invalid = |detail: String| Failure::usage(anyhow!("--key-file {}: {detail}", redacted_path(path)));
    match read_secret_file(path).map_err(|error| invalid(error.to_string()))?.trim() {
        "" => Err(invalid("the file is empty".to_owned())),
        key => Ok(key.to_owned()),
    }
}
