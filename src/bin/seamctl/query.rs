//! Queries to one running agent: `seamctl members`, `paths` and `lease`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use seam_findings::unknown::known_kv_bytes;
use seam_findings::{Condition, Host, Overview};
use seam_io::secret_files::{read_secret_file, redacted_path};
use seam_tools::client::{Client, segment};
use seam_types::api::{Done, LeaseLine, MemberLine, PathLine};
use seam_types::model::LeaseId;
use serde_json::Value;

use crate::exit::{Failure, print, print_json};
use crate::mesh::with_timeout;
use crate::paint::one_line;
use crate::table::{bytes, count, or_dash, paragraph, role_name, table, unwrapped};

/// The flags that select an agent.
#[derive(Args)]
pub(crate) struct Agent {
    /// The agent's API: http://HOST:PORT, https://HOST:PORT or unix:///PATH.
    #[arg(long, value_name = "URL", env = "SEAM_AGENT", default_value = "http://127.0.0.1:7980")]
    agent: String,
    #[command(flatten)]
    access: Access,
}

impl Agent {
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        self.access.client(&self.agent)
    }
}

/// The flags for authenticating to an agent and verifying its certificate.
#[derive(Args)]
pub(crate) struct Access {
    /// A file with the bearer token, if the agent requires one.
    #[arg(long, value_name = "FILE", env = "SEAM_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// A PEM file with the CAs that verify the agent's certificate [default: the system's].
    #[arg(long, value_name = "FILE", env = "SEAM_CA")]
    ca: Option<PathBuf>,
}

impl Access {
    /// Builds a client for the agent at `url`.
    pub(crate) fn client(&self, url: &str) -> Result<Client, Failure> {
        let token = self.token_file.as_ref().map(|path| {
            read_secret_file(path)
                .map_err(|error| Failure::usage(anyhow::anyhow!("--token-file {}: {error}", redacted_path(path))))
        });
        Ok(Client::with_ca(url, token.transpose()?.as_deref(), self.ca.as_deref())?)
    }
}

/// Moves the flags that select an agent from before the command to after it, so that a shell alias for `seamctl` can
/// include them. They are not clap's global flags, because the offline commands do not take them.
pub(crate) fn with_agent_flags_last(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let mut command = 1;
    while let Some(argument) = arguments.get(command).and_then(|argument| argument.to_str()) {
        let (flag, width) = argument.split_once('=').map_or((argument, 2), |(flag, _)| (flag, 1));
        if !matches!(flag, "--agent" | "--token-file" | "--ca") {
            break;
        }
        command += width;
    }
    let end = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    if command < end
        && let Some(options) = arguments.get_mut(1..end)
    {
        options.rotate_left(command - 1);
    }
    arguments
}

/// The flags of a query that has no arguments of its own.
#[derive(Args)]
pub(crate) struct QueryFlags {
    #[command(flatten)]
    pub(crate) agent: Agent,
    /// Print the agent's response as JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

pub(crate) async fn members(flags: QueryFlags) -> Result<(), Failure> {
    let client = flags.agent.client()?;
    if flags.json {
        return print_json(&client.get::<Value>("/v1/members").await?);
    }
    let members: Vec<MemberLine> = client.get("/v1/members").await?;
    // If a live member accepts no work, fetch the mesh overview to learn why. The member list is based on gossip, which
    // does not carry the reason.
    let has_closed_host = members.iter().any(|member| member.draining && member.state != "down");
    let mesh = if has_closed_host { with_timeout(client.get::<Overview>("/v1/mesh")).await.ok() } else { None };
    let rows = members.iter().map(|member| {
        let host = mesh.as_ref().and_then(|mesh| mesh.host(&member.node));
        let roles: Vec<_> = member.roles.iter().copied().map(role_name).collect();
        // Hide the load of a host that is recovering or has an engine problem. A recovering host advertises itself as
        // full only because it does not know its load yet.
        let is_known = !member.recovering && engine_problem(member, host).is_none();
        let kv_free = |free| known_kv_bytes(free).map_or_else(|| "unknown".to_owned(), bytes);
        let kv_free = member.kv_bytes_free.map(kv_free).or_else(|| member.sessions.map(|_| "unknown".to_owned()));
        [
            member.node.to_string(),
            state(member, host),
            roles.join(", "),
            or_dash(member.pool.as_ref()),
            or_dash(if is_known { member.sessions.map(|(active, max)| format!("{active}/{max}")) } else { None }),
            or_dash(if is_known { kv_free } else { None }),
            member.mesh_addr.clone(),
        ]
    });
    let text = table(["node", "state", "roles", "pool", "sessions", "kv free", "mesh"], rows);
    let engines = engines(&members);
    let versions = versions(&members);
    print(&format!("{text}\n{engines}{versions}{}. Next: seamctl paths\n", count(members.len(), "member")))
}

/// The state of a member's engine, if it is known not to serve.
fn engine_problem<'a>(member: &'a MemberLine, host: Option<&'a Host>) -> Option<&'a str> {
    let engine = host.and_then(|host| host.engine.as_ref()).or(member.engine.as_ref())?;
    Some(engine.state.as_str()).filter(|state| *state != "up" && member.state != "down")
}

/// Describes a member's state, such as `alive, engine dead`. `MemberLine::draining` alone is not enough to show the
/// member as draining, because that flag is also set for a host whose engine is down.
fn state(member: &MemberLine, host: Option<&Host>) -> String {
    let problem = engine_problem(member, host);
    let has_engine = member.engine_url.is_some() || member.engine.is_some();
    let closed = match host.map(|host| host.condition).filter(|condition| *condition != Condition::Unanswered) {
        Some(Condition::Draining | Condition::Empty) => Some("draining"),
        _ if !member.draining || problem.is_some() => None,
        None if !has_engine => Some("draining"),
        _ => Some("takes no work"),
    };
    let problem = problem.map(|state| format!("engine {}", one_line(state)));
    let parts = [Some(member.state.as_str()), closed, problem.as_deref(), member.recovering.then_some("recovering")];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Lists the members that run each version, one line per version.
fn versions(members: &[MemberLine]) -> String {
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in members.iter().filter(|member| member.state == "alive" && !member.roles.is_empty()) {
        // Leave out the commit; `--json` shows it.
        let build =
            member.version.as_deref().map_or("unknown, or 0.1", |build| build.split('+').next().unwrap_or_default());
        versions.entry(build).or_default().push(member.node.as_str());
    }
    let line = |(version, nodes): (&str, Vec<&str>)| paragraph(&format!("Version {version}: {}.", nodes.join(", ")), 0);
    match versions.len() {
        0 => String::new(),
        1 => paragraph(&format!("All members run version {}.", versions.keys().copied().collect::<String>()), 0) + "\n",
        _ => versions.into_iter().map(line).collect::<String>() + "\n",
    }
}

/// A table of the members' engines; empty if this agent tracks none.
fn engines(members: &[MemberLine]) -> String {
    let known = members.iter().filter_map(|member| Some((&member.node, member.engine.as_ref()?)));
    let rows: Vec<_> = known
        .map(|(node, engine)| {
            let state = match engine.detail.as_str() {
                "" => engine.state.clone(),
                detail => format!("{}: {detail}", engine.state),
            };
            [node.to_string(), engine.requests.to_string(), engine.url.clone(), engine.models.join(", "), state]
                .map(|cell| one_line(&cell))
        })
        .collect();
    if rows.is_empty() {
        return String::new();
    }
    format!("{}\n", table(["engine of", "requests", "url", "models", "state"], rows))
}

pub(crate) async fn paths(flags: QueryFlags) -> Result<(), Failure> {
    let client = flags.agent.client()?;
    if flags.json {
        return print_json(&client.get::<Value>("/v1/paths").await?);
    }
    let paths: Vec<PathLine> = client.get("/v1/paths").await?;
    // If this is a gateway with no paths between agents, show the paths of the whole mesh instead. A path between
    // agents is recognised by having a pool.
    if paths.iter().all(|line| line.pool.is_none()) && crate::mesh::is_gateway_of_mesh(&client).await {
        return crate::mesh::paths(flags).await;
    }
    let pairs = crate::mesh::pairs::EnginePairs::fetch(&client).await;
    let next = if paths.is_empty() {
        "a path is listed on the host where it starts. Next: seamctl paths --all"
    } else {
        "p99 and jitter in milliseconds. Next: seamctl decisions, seamctl explain ID"
    };
    let rows = paths.iter().map(|line| {
        let health = &line.health;
        [
            pairs.name(&line.path),
            crate::mesh::path_state(health.state, line.doubt),
            format!("{:.3}", health.gfs),
            format!("{:.2}", health.p99_latency_ms),
            format!("{:.2}", health.jitter_ms),
            format!("{:.1}", health.mean_drop_rate * 100.0),
            format!("{} {}", health.sample_count, format!("{:?}", line.evidence).to_lowercase()),
            or_dash(line.age_ms.map(|ms| format!("{:.1} s", ms as f64 / 1000.0))),
        ]
    });
    let text = unwrapped(["path", "state", "gfs", "p99", "jitter", "drop %", "samples", "age"], rows);
    let found = count(paths.len(), "path");
    let notes = pairs.notes();
    print(&format!("{text}\n{notes}{found}; {next}\n"))
}

/// The subcommands of `seamctl lease`.
#[derive(Subcommand)]
pub(crate) enum Lease {
    /// List the leases.
    List(QueryFlags),
    /// Release a lease.
    Release {
        /// The lease ID: NODE.GENERATION.NUMBER.
        id: LeaseId,
        #[command(flatten)]
        flags: QueryFlags,
    },
}

impl Lease {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::List(flags) => list(flags).await,
            Self::Release { id, flags } => {
                let client = flags.agent.client()?;
                let done: Done = client.delete(&format!("/v1/leases/{}", segment(&id.to_string()))).await?;
                if flags.json {
                    return print_json(&done);
                }
                print(&format!("{}\nNext: seamctl lease list\n", done.detail))
            }
        }
    }
}

async fn list(flags: QueryFlags) -> Result<(), Failure> {
    let client = flags.agent.client()?;
    if flags.json {
        return print_json(&client.get::<Value>("/v1/leases").await?);
    }
    let leases: Vec<LeaseLine> = client.get("/v1/leases").await?;
    let rows = leases.iter().map(|lease| {
        [
            lease.id.to_string(),
            lease.state.clone(),
            lease.holder.to_string(),
            lease.request_id.to_string(),
            bytes(lease.kv_bytes),
            or_dash(lease.expires_in_ms.map(|ms| format!("{:.1} s", ms as f64 / 1000.0))),
        ]
    });
    let text = table(["lease", "state", "holder", "request", "bytes", "expires in"], rows);
    print(&format!("{text}\n{}. Next: seamctl lease release ID\n", count(leases.len(), "lease")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_flags_may_come_before_the_command() {
        for (typed, parsed) in [
            ("--agent A status --all", "status --all --agent A"),
            ("--ca=C --token-file T lease list", "lease list --ca=C --token-file T"),
            ("--agent A why -- -1", "why --agent A -- -1"),
            ("status --agent A", "status --agent A"),
            ("--agent A", "--agent A"),
            ("--agent", "--agent"),
        ] {
            let words = |line| Vec::from_iter(format!("seamctl {line}").split(' ').map(OsString::from));
            assert_eq!(with_agent_flags_last(words(typed)), words(parsed));
        }
    }
}
