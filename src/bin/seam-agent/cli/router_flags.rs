//! The flags of vllm-router and sglang-router. Those in [`RouterFlags`] set a configuration key; the rest are in
//! [`TOPICS`].

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args};
use seam_engines::Connector;

use super::parse_host;
use super::router_table::{Action, Arity, TOPICS};

/// The default metrics port of both routers.
const PROMETHEUS_PORT: u16 = 29_000;
/// The upper limit of `gateway.wait` and `gateway.drain`, in seconds.
const MAX_WAIT_SECS: f64 = 86_400.0;
/// The range of `gateway.max_body`, in bytes.
const MIN_BODY_BYTES: u64 = 1 << 10;
const MAX_BODY_BYTES: u64 = 1 << 30;
/// The values of `gateway.policy`.
const OWN_POLICIES: [&str; 3] = ["seam", "round_robin", "random"];
/// The other routers' policies. They are accepted, and the policy `seam` is used instead.
const OTHER_POLICIES: [&str; 12] = [
    "cache_aware",
    "kv_aware",
    "power_of_two",
    "consistent_hash",
    "sticky_least_loaded",
    "prefix_hash",
    "manual",
    "bucket",
    "consistent_hashing",
    "rendezvous_hash",
    "least_load",
    "passthrough",
];

// As with Python's argparse, the last occurrence of a flag wins.
#[derive(Args)]
pub(super) struct RouterFlags {
    #[arg(long, hide = true, value_parser = parse_policy, overrides_with = "policy")]
    policy: Option<String>,
    #[arg(long, hide = true, value_parser = parse_policy, overrides_with = "prefill_policy")]
    prefill_policy: Option<String>,
    #[arg(long, hide = true, value_parser = parse_policy, overrides_with = "decode_policy")]
    decode_policy: Option<String>,
    #[arg(long, hide = true, value_parser = parse_connector, overrides_with = "kv_connector")]
    kv_connector: Option<String>,
    #[arg(long, hide = true, value_parser = parse_host, overrides_with = "prometheus_host")]
    prometheus_host: Option<IpAddr>,
    #[arg(long, hide = true, overrides_with = "prometheus_port")]
    prometheus_port: Option<u16>,
    #[arg(long, hide = true, overrides_with = "disable_retries")]
    disable_retries: bool,
    // Ranks are always detected. These two only change how `/workers` lists them.
    #[arg(long, hide = true, overrides_with = "dp_aware")]
    dp_aware: bool,
    #[arg(long, hide = true, overrides_with = "intra_node_data_parallel_size")]
    intra_node_data_parallel_size: Option<String>,
    #[arg(long, hide = true, overrides_with = "tls_cert_path", requires = "tls_key_path")]
    tls_cert_path: Option<String>,
    #[arg(long, hide = true, overrides_with = "tls_key_path", requires = "tls_cert_path")]
    tls_key_path: Option<String>,
    #[arg(long, hide = true, overrides_with = "client_cert_path", requires = "client_key_path")]
    client_cert_path: Option<String>,
    #[arg(long, hide = true, overrides_with = "client_key_path", requires = "client_cert_path")]
    client_key_path: Option<String>,
    #[arg(long, hide = true, num_args = 0..)]
    ca_cert_paths: Vec<String>,
    #[arg(long, hide = true, allow_negative_numbers = true, overrides_with = "queue_timeout_secs")]
    queue_timeout_secs: Option<String>,
    #[arg(long, hide = true, overrides_with = "shutdown_grace_period_secs")]
    shutdown_grace_period_secs: Option<u64>,
    #[arg(long, hide = true, overrides_with = "max_payload_size")]
    max_payload_size: Option<u64>,
    // No `value_parser`, because clap's errors quote the value.
    #[arg(long, hide = true, allow_hyphen_values = true, overrides_with = "api_key")]
    pub(super) api_key: Option<String>,
}

impl RouterFlags {
    /// The `KEY=VALUE` settings that these flags stand for.
    pub(super) fn settings(&self, gateway_host: Option<IpAddr>) -> Vec<String> {
        let mut settings = Vec::new();
        for (name, policy) in self.policies() {
            let policy = if OWN_POLICIES.contains(&policy) { policy } else { "seam" };
            settings.push(format!("gateway.{}={policy}", name.replace('-', "_")));
        }
        settings.extend(self.kv_connector.as_ref().map(|connector| format!("engine.connector={connector}")));
        if self.prometheus_host.is_some() || self.prometheus_port.is_some() {
            let host = self.prometheus_host.or(gateway_host).unwrap_or(Ipv4Addr::LOCALHOST.into());
            let bind = SocketAddr::new(host, self.prometheus_port.unwrap_or(PROMETHEUS_PORT));
            settings.push(format!("metrics.bind=\"{bind}\""));
        }
        settings.extend(self.disable_retries.then(|| "gateway.retries=0".to_owned()));
        for (key, path) in [
            ("gateway.tls.cert", &self.tls_cert_path),
            ("gateway.tls.key", &self.tls_key_path),
            ("engine_tls.cert", &self.client_cert_path),
            ("engine_tls.key", &self.client_key_path),
        ] {
            settings.extend(path.as_deref().map(|path| format!("{key}={}", toml::Value::from(path))));
        }
        if !self.ca_cert_paths.is_empty() {
            settings.push(format!("engine_tls.ca={}", toml::Value::from(self.ca_cert_paths.clone())));
        }
        settings
    }

    /// The setting that `--dp-aware` or `--intra-node-data-parallel-size` stands for.
    pub(super) fn ranks_setting(&self) -> Option<String> {
        let size = self.intra_node_data_parallel_size.as_ref().and_then(|size| size.parse::<u32>().ok());
        (self.dp_aware || size > Some(1)).then(|| "gateway.list_ranks=true".to_owned())
    }

    /// Translates `--queue-timeout-secs` into a `gateway.wait` setting. The value is capped, because users of other
    /// routers pass a huge one to mean no limit.
    pub(super) fn wait_setting(&self) -> Option<String> {
        let seconds = self.queue_timeout_secs.as_ref()?.parse::<f64>().ok().filter(|seconds| *seconds > 0.0)?;
        Some(format!("gateway.wait={}s", seconds.min(MAX_WAIT_SECS).ceil()))
    }

    /// Returns a warning if `--queue-timeout-secs` is ignored. In other routers, a timeout of zero only turns off the
    /// router's own queue. In Seam, it would reject requests that the engines could have queued.
    pub(super) fn wait_warning(&self) -> Option<String> {
        if self.wait_setting().is_some() {
            return None;
        }
        let found = self.queue_timeout_secs.as_ref()?;
        Some(format!("ignoring --queue-timeout-secs: found {found}, allowed more than 0; gateway.wait limits the wait"))
    }

    /// Translates `--shutdown-grace-period-secs` into a `gateway.drain` setting, which is capped like the wait.
    pub(super) fn drain_setting(&self) -> Option<String> {
        Some(format!("gateway.drain={}s", self.shutdown_grace_period_secs?.min(MAX_WAIT_SECS as u64)))
    }

    /// Translates `--max-payload-size` into a `gateway.max_body` setting.
    pub(super) fn body_setting(&self) -> Option<String> {
        Some(format!("gateway.max_body={}B", self.max_payload_size?.clamp(MIN_BODY_BYTES, MAX_BODY_BYTES)))
    }

    /// Returns one warning that names every given policy that Seam replaces with its own.
    pub(super) fn policy_warning(&self) -> Option<String> {
        let replaced = self.policies().filter(|(_, policy)| !OWN_POLICIES.contains(policy));
        let flags: Vec<_> = replaced.map(|(name, policy)| format!("--{name} {policy}")).collect();
        let instead = "Seam chooses by load, cached prefixes, and the speed of engines and paths";
        (!flags.is_empty()).then(|| format!("ignoring {}: {instead}", flags.join(", ")))
    }

    /// Returns a warning that lists the features which the policy `round_robin` or `random` turns off. The user may not
    /// intend that, and may simply have copied the policy from another router's command line.
    pub(super) fn blind_policy_warning(&self) -> Option<String> {
        let blind = self.policies().filter(|(_, policy)| OWN_POLICIES.contains(policy) && *policy != "seam");
        let flags: Vec<_> = blind.map(|(name, policy)| format!("--{name} {policy}")).collect();
        let lost = "routing by load, cached prefixes and sessions, and the avoidance of slow engines and paths";
        (!flags.is_empty()).then(|| format!("{} turns off {lost}; remove it to get them", flags.join(", ")))
    }

    fn policies(&self) -> impl Iterator<Item = (&'static str, &str)> {
        [("policy", &self.policy), ("prefill-policy", &self.prefill_policy), ("decode-policy", &self.decode_policy)]
            .into_iter()
            .filter_map(|(name, policy)| Some((name, policy.as_deref()?)))
    }
}

fn parse_policy(text: &str) -> Result<String, String> {
    let name = text.to_ascii_lowercase().replace('-', "_");
    if OWN_POLICIES.contains(&&*name) || OTHER_POLICIES.contains(&&*name) {
        return Ok(name);
    }
    Err(format!(
        "expected {}, or one of these, which are treated as seam: {}",
        OWN_POLICIES.join(", "),
        OTHER_POLICIES.join(", ")
    ))
}

fn parse_connector(text: &str) -> Result<String, String> {
    text.parse::<Connector>().map(|_| text.to_owned()).map_err(|problem| format!("unsupported connector: {problem}"))
}

/// Rejects the flags that Seam neither supports nor can safely ignore, with one error line per topic. The error never
/// quotes a flag's value.
pub(super) fn reject_unsupported(args: &[OsString]) -> Result<(), String> {
    let args: Vec<_> = args.iter().map(|arg| arg.to_string_lossy()).collect();
    let following = args.iter().skip(1).map(|next| Some(&**next)).chain([None]);
    let flags = args.iter().zip(following).filter_map(|(arg, next)| {
        let flag = arg.strip_prefix("--")?;
        Some(flag.split_once('=').map_or((flag, next), |(name, value)| (name, Some(value))))
    });
    let flags: Vec<(&str, Option<&str>)> = flags.collect();

    let problems = TOPICS.iter().filter_map(|topic| {
        let Action::Reject { advice, unless } = topic.action else { return None };
        let is_harmless = |value: Option<&str>| value.is_some_and(|value| unless.contains(&value));
        let names = topic.names_where(|name| flags.iter().any(|&(flag, value)| flag == name && !is_harmless(value)))?;
        Some(format!("unsupported {names}: {advice}"))
    });
    let mut problems: Vec<_> = problems.collect();
    if args.array_windows().any(|[flag, _, next]| flag == "--api-key" && !next.starts_with('-')) {
        problems.push("--api-key: found several values, allowed one key".to_owned());
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("\n")) }
}

/// A hidden argument for each flag in [`TOPICS`].
pub(super) fn table_args() -> impl Iterator<Item = Arg> {
    TOPICS.iter().flat_map(|topic| topic.flags).map(|&(name, arity)| {
        let arg = Arg::new(name).long(name).hide(true);
        match arity {
            Arity::Switch => arg.action(ArgAction::Count),
            Arity::One => arg.action(ArgAction::Append).value_name("VALUE").allow_negative_numbers(true),
            Arity::List => arg.action(ArgAction::Append).value_name("VALUE").num_args(0..),
        }
    })
}

/// Returns one warning for each topic whose flags were given but are ignored.
pub(super) fn table_warnings(matches: &ArgMatches) -> impl Iterator<Item = String> {
    TOPICS.iter().filter_map(|topic| {
        let Action::Ignore { instead } = topic.action else { return None };
        let names = topic.names_where(|name| matches.value_source(name) == Some(ValueSource::CommandLine))?;
        Some(format!("ignoring {names}: {instead}"))
    })
}
