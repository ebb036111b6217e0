//! `seamctl init`: writes this host's configuration and systemd unit, or certificates for a list of hosts.

mod hosts;
mod prompts;
mod resolve;
mod write;

use std::io::IsTerminal;
use std::path::PathBuf;

use clap::Args;
use seam_config::EngineUrl;
use seam_io::net::{Advertised, DEFAULT_MESH_PORT};
use seam_tools::setup::{CONFIG_FILE, Setting};
use seam_types::model::{NodeName, Role};

use crate::exit::{Failure, print};
use crate::number::integer;

/// The examples at the end of `--help`.
pub(crate) const EXAMPLES: &str = "\
Once, on any machine:  seamctl init --hosts gpu-0,gpu-1,front-0
On each host:          seamctl init --role decode --seed gpu-0 --certs certs --out /etc/seam
On a terminal, without --role and --hosts, it prompts for the settings.";

/// The flags of `seamctl init`. Omitted values are detected on the host.
#[derive(Args, Clone, Debug, Default, PartialEq)]
pub(crate) struct Init {
    /// This host's roles, comma-separated: prefill or decode (beside an engine of that role), or gateway [default: the
    /// engine's role, else decode; gateway if no engine is found].
    #[arg(long, value_name = "ROLE", value_delimiter = ',', value_parser = role)]
    role: Vec<Role>,
    /// The engine beside the agent [default: vLLM or SGLang on one of their usual ports].
    #[arg(long, value_name = "URL", value_parser = engine)]
    engine: Option<EngineUrl>,
    /// Another agent to contact in order to join the mesh, HOST or HOST:PORT; repeatable.
    #[arg(long, value_name = "ADDR", value_delimiter = ',', value_parser = seed)]
    seed: Vec<Advertised>,
    /// A directory with ca.pem and this agent's certificate and key, which are copied to --out.
    #[arg(long, value_name = "DIR", conflicts_with = "hosts")]
    certs: Option<PathBuf>,
    /// Issue certificates for these agents into certs/ under --out, with the CA in authority/, which is created if
    /// missing. Without --role, nothing else is written.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', num_args = 1..)]
    hosts: Vec<String>,
    /// The cluster's name [default: the one in the certificates, else seam].
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// The agent's name, which must match its certificate [default: the host name].
    #[arg(long, value_name = "NAME")]
    name: Option<NodeName>,
    /// The IP address or name at which other hosts reach this one [default: the local address of the route to the
    /// seeds; loopback, with development certificates, if no other host is specified].
    #[arg(long, value_name = "HOST", value_parser = address)]
    address: Option<Advertised>,
    /// The mesh's UDP port. The API uses PORT-1, a gateway PORT+4, and probes PORT+1000. Each agent on a host needs its
    /// own.
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_MESH_PORT, value_parser = integer(1025..=63_000_u16))]
    port: u16,
    /// Do not measure the networks of this host's RDMA devices.
    #[arg(long)]
    no_rdma: bool,
    /// Set any configuration key, such as decode.max_sessions=256; repeatable.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<Setting>,
    /// The output directory.
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
    /// Overwrite existing files.
    #[arg(long)]
    force: bool,
}

impl Init {
    pub(crate) async fn run(mut self) -> Result<(), Failure> {
        let configures = self.hosts.is_empty() || !self.role.is_empty();
        let config = self.out.join(CONFIG_FILE);
        if configures && !self.force && config.exists() {
            return Err(write::exists(&config));
        }
        if !self.hosts.is_empty() {
            let made = hosts::issue_all(&self.out, self.cluster.as_deref(), &self.hosts)?;
            print(&made.text)?;
            if !configures {
                return print(&made.next(is_in_pod()));
            }
            self.certs = Some(made.dir);
        } else if self.role.is_empty() && std::io::stdin().is_terminal() {
            self.prompt(&mut prompts::Terminal::new(std::io::stdin().lock(), std::io::stderr())).await?;
        }
        let resolved = self.resolve().await?;
        print(&write::write(&resolved, &self.out, self.force)?)
    }
}

/// Whether this runs in a Kubernetes pod, where there is no systemd, `useradd` or `scp` to recommend.
fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some_and(|host| !host.is_empty())
}

fn role(text: &str) -> Result<Role, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "prefill" => Ok(Role::Prefill),
        "decode" => Ok(Role::Decode),
        "gateway" | "router" => Ok(Role::Router),
        _ => Err("allowed prefill, decode, gateway".to_owned()),
    }
}

/// Parses an engine URL. Also accepts `localhost:8000`, or a bare port.
fn engine(text: &str) -> Result<EngineUrl, String> {
    match text.trim() {
        port if port.parse::<u16>().is_ok() => format!("http://127.0.0.1:{port}").parse(),
        url if url.contains("://") => url.parse(),
        host => format!("http://{host}").parse(),
    }
}

fn seed(text: &str) -> Result<Advertised, String> {
    let allowed = "allowed a host's name or IP address, with its mesh port if that is not 7981";
    text.trim().to_owned().try_into().map_err(|_| allowed.to_owned())
}

fn address(text: &str) -> Result<Advertised, String> {
    let host = seed(text).ok().filter(|host| host.port.is_none());
    host.ok_or_else(|| {
        "allowed one IP address or name of this host, without a port (set the port with --port)".to_owned()
    })
}
