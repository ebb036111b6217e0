//! Parses the command line into a configuration source.

mod discovery;
mod engines;
mod mesh;
mod router_flags;
mod router_table;

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use seam_config::source::ConfigSource;
use seam_router::EngineRole;

use crate::log;
use discovery::DiscoveryFlags;
use mesh::MeshFlags;
use router_flags::RouterFlags;

const EXAMPLES: &str = "  \
    seam-agent --worker-urls http://gpu-0:8000 http://gpu-1:8000\n  \
    seam-agent --prefill http://gpu-0:8000 --decode http://gpu-1:8000 --decode http://gpu-2:8000";

const ROUTER_POINTER: &str = "A command line of vllm-router or sglang-router works too, with --policy, --kv-connector, \
    --prometheus-port and the rest. Flags that have no effect are logged, and those that are unsafe to ignore are \
    errors. See docs/reference/command-line.md.";

/// The clap IDs of the gateway's flags, which cannot be combined with `--role`.
const GATEWAY_FLAGS: [&str; 8] =
    ["worker_urls", "prefill", "decode", "host", "port", "allow_worker_changes", "service_discovery", "tls_cert_path"];

#[derive(Parser)]
#[command(name = "seam-agent", version = seam_journal::BUILD, max_term_width = 100)]
#[command(about = about(), after_help = ROUTER_POINTER)]
struct Cli {
    /// Aggregated engines, which run both prefill and decode.
    #[arg(long, value_name = "URL", num_args = 0..)]
    worker_urls: Vec<String>,
    /// A prefill engine, and optionally its bootstrap port (SGLang, Mooncake); repeatable.
    #[arg(long, value_names = ["URL", "BOOTSTRAP_PORT"], num_args = 1..)]
    prefill: Vec<String>,
    /// Decode engines; repeatable.
    #[arg(long, value_name = "URL", num_args = 1..)]
    decode: Vec<String>,
    /// The gateway's IP address; 0.0.0.0 for all interfaces [default: 127.0.0.1].
    #[arg(long, value_name = "IP", value_parser = parse_host, overrides_with = "host")]
    host: Option<IpAddr>,
    /// The gateway's port; 0 picks a free one [default: 7985].
    #[arg(long, overrides_with = "port")]
    port: Option<u16>,
    /// Let any client of the gateway list, add and remove engines (/workers). An added engine sees other clients'
    /// prompts.
    #[arg(long)]
    allow_worker_changes: bool,
    /// Record every routing choice in this directory, for `seamctl replay`. It holds no prompt text and no key.
    #[arg(long, value_name = "DIR", overrides_with = "journal")]
    journal: Option<String>,
    /// Set any configuration key, such as gateway.wait=10s; repeatable.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// A configuration file (TOML). Flags override it.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Validate the configuration, print the effective one, and exit.
    #[arg(long)]
    check: bool,
    /// Reload the agent that systemd runs as this process, and fail if it rejects its files. For `ExecReload=`.
    #[arg(long, value_name = "PID", exclusive = true, hide = true)]
    reload: Option<u32>,
    /// Log level; logs go to standard error [default: RUST_LOG, or info].
    #[arg(long, value_name = "LEVEL", value_enum, ignore_case = true, overrides_with = "log_level")]
    log_level: Option<log::Level>,
    /// The format of log lines.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = log::Format::Text)]
    log_format: log::Format,
    #[command(flatten)]
    router: RouterFlags,
    #[command(flatten)]
    mesh: MeshFlags,
    #[command(flatten)]
    discovery: DiscoveryFlags,
}

/// The parsed command line.
#[derive(Debug)]
pub(crate) struct Launch {
    pub(crate) source: ConfigSource,
    /// Print the configuration instead of running it.
    pub(crate) check: bool,
    /// Reload the agent with this PID instead of running one.
    pub(crate) reload: Option<u32>,
    pub(crate) log_level: Option<log::Level>,
    pub(crate) log_format: log::Format,
    /// Warnings about the command line, such as flags that have no effect.
    pub(crate) warnings: Vec<String>,
}

/// Parses `args`, which start with the program's name. `--help` and `--version` are errors too, as usual with clap.
pub(crate) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Launch, clap::Error> {
    let args: Vec<OsString> = args.into_iter().flat_map(normalize).collect();
    // Reject unsupported flags before clap parses the arguments. Clap's errors quote arguments, and the value of an
    // unsupported flag may be a secret.
    router_flags::reject_unsupported(&args).map_err(usage_error)?;
    let matches = Cli::command().args(router_flags::table_args()).try_get_matches_from(args)?;
    let cli = Cli::from_arg_matches(&matches)?;

    if let Some(flag) = GATEWAY_FLAGS.iter().find(|id| cli.mesh.is_agent() && is_given(&matches, id)) {
        return Err(usage_error(format!(
            "--{} is for a gateway, and --role starts the agent beside an engine; run them as two processes. \
             An agent's mesh port is set by --set mesh.bind=0.0.0.0:PORT",
            flag.replace('_', "-")
        )));
    }

    let listed = engines::parse(&[
        engines::Flag::new("--worker-urls", EngineRole::Both, &cli.worker_urls, matches.indices_of("worker_urls")),
        engines::Flag::new("--prefill", EngineRole::Prefill, &cli.prefill, matches.indices_of("prefill")),
        engines::Flag::new("--decode", EngineRole::Decode, &cli.decode, matches.indices_of("decode")),
    ]);
    if listed.engines.is_empty() && !listed.problems.is_empty() {
        return Err(usage_error(listed.problems.join("\n")));
    }
    if listed.engines.is_empty() && !cli.starts_without_engines() && cli.reload.is_none() {
        return Err(usage_error(format!(
            "no engines and no configuration file\n\nStart a gateway in front of your engines:\n{EXAMPLES}\n\n\
             Or use --config FILE, or --port PORT for a gateway without engines. See --help."
        )));
    }

    let mut warnings: Vec<_> = listed.problems.iter().map(|problem| format!("skipping an engine: {problem}")).collect();
    let only_prefills = !listed.engines.is_empty() && listed.engines.iter().all(|it| it.role == EngineRole::Prefill);
    if only_prefills && cli.config.is_none() {
        warnings.push("only prefill engines are listed; requests need a decode engine too (--decode URL)".to_owned());
    }
    warnings.extend(cli.router.policy_warning());
    warnings.extend(cli.router.blind_policy_warning());
    warnings.extend(cli.router.wait_warning());
    warnings.extend(cli.discovery.warning());
    warnings.extend(router_flags::table_warnings(&matches));
    Ok(Launch {
        source: cli.source(&matches, &listed.engines)?,
        check: cli.check,
        reload: cli.reload,
        log_level: cli.log_level,
        log_format: cli.log_format,
        warnings,
    })
}

impl Cli {
    fn starts_without_engines(&self) -> bool {
        let has_address = self.host.is_some() || self.port.is_some();
        let discovers = !self.discovery.settings().is_ok_and(|settings| settings.is_empty());
        self.config.is_some()
            || has_address
            || discovers
            || self.mesh.is_given()
            || self.allow_worker_changes
            || !self.set.is_empty()
    }

    fn source(&self, matches: &ArgMatches, engines: &[engines::Engine]) -> Result<ConfigSource, clap::Error> {
        let mut source = ConfigSource::default();
        source.file = self.config.clone();
        source.host = self.host;
        source.port = self.port;
        for engine in engines {
            source.add_engine(&engine.url, engine.role, None, engine.bootstrap_port);
        }
        self.mesh.apply(matches, &mut source).map_err(usage_error)?;
        let key = self.router.api_key.as_deref().unwrap_or_default();
        if self.router.api_key.is_some() && key.trim().is_empty() {
            return Err(usage_error(
                "--api-key: found an empty key; leave the flag out to admit every client".to_owned(),
            ));
        }
        source.read_engine_key(key).map_err(|problem| usage_error(format!("--api-key: {problem}")))?;
        let mut settings = self.router.settings(self.host);
        if !self.mesh.is_agent() {
            settings.extend(self.router.wait_setting());
            settings.extend(self.router.drain_setting());
            settings.extend(self.router.body_setting());
            settings.extend(self.router.ranks_setting());
        }
        settings.extend(self.discovery.settings().map_err(usage_error)?);
        settings.extend(self.allow_worker_changes.then(|| "gateway.allow_worker_changes=true".to_owned()));
        // Quote the directory as a TOML string, so that a name such as `2026` or `true` is not parsed as a number or a
        // boolean.
        settings.extend(self.journal.as_deref().map(|dir| format!("journal.dir={}", toml::Value::from(dir))));
        // `--set` comes last, so it overrides the keys that other flags imply.
        for setting in settings.iter().chain(&self.set) {
            source.set(setting).map_err(|problem| usage_error(format!("--set: {problem}")))?;
        }
        Ok(source)
    }
}

fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

fn about() -> String {
    format!(
        "An OpenAI-compatible gateway for vLLM and SGLang engines.\n\n{EXAMPLES}\n\n\
         It needs no file and nothing on the GPU hosts. With --role or --config it also runs as an agent of a mesh, which \
         measures the KV-cache transfer paths between hosts:\n\n  \
         seam-agent --role decode --engine http://127.0.0.1:8000 --seed GATEWAY --secret-file FILE\n  \
         seam-agent --role decode --rail mock --seed PREFILL_HOST --secret-file FILE"
    )
}

/// Turns `--worker_urls` into `--worker-urls`, and splits `--prefill=URL` so that more values can follow it.
fn normalize(arg: OsString) -> Vec<OsString> {
    let Some(text) = arg.to_str().filter(|text| text.starts_with("--")) else { return vec![arg] };
    let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    let name = name.replace('_', "-");
    match value {
        None => vec![name.into()],
        Some(value) if matches!(&*name, "--worker-urls" | "--prefill" | "--decode" | "--engine") => {
            vec![name.into(), value.into()]
        }
        Some(value) => vec![format!("{name}={value}").into()],
    }
}

fn parse_host(text: &str) -> Result<IpAddr, &'static str> {
    if text.eq_ignore_ascii_case("localhost") {
        return Ok(Ipv4Addr::LOCALHOST.into());
    }
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse().map_err(|_| "expected an IP address without a port, such as 0.0.0.0, or localhost")
}

fn usage_error(message: String) -> clap::Error {
    clap::Error::raw(ErrorKind::ValueValidation, message + "\n")
}

#[cfg(test)]
mod tests;
