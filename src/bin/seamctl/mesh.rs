//! Mesh-wide queries (`--all`, `top`, `why`) through any one member. They show the same text as the console.

pub(crate) mod pairs;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use seam_findings::unknown::AssumedGbps;
use seam_findings::{Condition, Decisions, Host, Overview, Paths, Why, clock};
use seam_tools::client::{Client, ClientError, segment};
use seam_types::api::{Doubt, Status};
use seam_types::diagnosis::names;
use seam_types::model::{Blame, NodeName, PathState, Role};
use serde_json::Value;

use crate::exit::{Failure, print, print_json};
use crate::findings::{first_and_others, repeats_a_finding};
use crate::paint::printable;
use crate::query::{Agent, QueryFlags};
use crate::table::{count, or_dash, paragraph, role_name, span, table, unwrapped};
use crate::{paint, signals, targets, traffic};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of hosts to list. Hosts that are not ready come first. `--json` lists all hosts.
const MAX_HOSTS: usize = 40;

/// The flags of a query about one agent or the whole mesh.
#[derive(Args)]
pub(crate) struct Scope {
    #[command(flatten)]
    pub(crate) flags: QueryFlags,
    /// Show the whole mesh; the agent queries the other members.
    #[arg(long)]
    pub(crate) all: bool,
}

/// Awaits the agent's response, with a timeout in case it is hung. The agent itself waits a second for other members.
pub(crate) async fn with_timeout<T>(response: impl Future<Output = Result<T, ClientError>>) -> Result<T, Failure> {
    match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
        Ok(response) => Ok(response?),
        Err(_) => Err(Failure::failed(anyhow::anyhow!(
            "the agent did not respond within {} s: try another member with --agent",
            REQUEST_TIMEOUT.as_secs()
        ))),
    }
}

/// Whether the agent is only a gateway, in a mesh whose other members have the paths and make the decisions.
pub(crate) async fn is_gateway_of_mesh(client: &Client) -> bool {
    client.get::<Status>("/v1/status").await.is_ok_and(|it| it.roles == [Role::Router] && it.members_alive > 1)
}

/// Fetches `path`. With `json`, prints the response and returns `None`.
async fn get<T: serde::de::DeserializeOwned>(client: &Client, path: &str, json: bool) -> Result<Option<T>, Failure> {
    if json {
        return print_json(&with_timeout(client.get::<Value>(path)).await?).map(|()| None);
    }
    with_timeout(client.get(path)).await.map(Some)
}

pub(crate) async fn status(flags: QueryFlags) -> Result<(), Failure> {
    let Some(mesh) = get(&flags.agent.client()?, "/v1/mesh", flags.json).await? else { return Ok(()) };
    print(&printable(&overview(&mesh, "")))
}

/// Formats the overview, with `traffic` under its headline. Sentences are not wrapped, so that `grep` finds each one;
/// terminals wrap them anyway.
fn overview(mesh: &Overview, traffic: &str) -> String {
    let (first, others) = first_and_others(mesh);
    let mut text = first.map_or_else(|| format!("{}\n", mesh.headline), |it| format!("{}\n{}", it.line, it.details));
    text.push('\n');
    text.push_str(&targets::text(mesh));
    text.push_str(traffic);
    // The overview is a list of questions and answers. If the mesh has no agents, the questions about hosts and paths
    // do not apply, so show only the last answer, which says what has changed.
    let has_agents = !mesh.rows.is_empty() || mesh.hosts.iter().any(|host| host.pool.is_some());
    let answers = mesh.answers.iter().skip(if has_agents { 0 } else { mesh.answers.len().saturating_sub(1) });
    text.extend(
        answers
            .filter(|one| !mesh.all_clear.contains(&one.question) && !repeats_a_finding(mesh, &one.answer))
            .map(|one| format!("{} {}\n", one.question, one.answer)),
    );
    let orders = mesh.orders.iter().map(|line| format!("order: {}\n", line.text));
    let more = others + &orders.collect::<String>();
    if !more.is_empty() {
        text = format!("{text}\n{more}");
    }
    let mut hosts: Vec<&Host> = mesh.hosts.iter().collect();
    hosts.sort_by_key(|host| host.condition == Condition::Ready);
    let rows = hosts.iter().take(MAX_HOSTS).map(|host| {
        let roles: Vec<_> = host.roles.iter().copied().map(role_name).collect();
        [
            host.node.to_string(),
            host.words.clone(),
            if host.roles == [Role::Prefill, Role::Decode] { "both".to_owned() } else { roles.join(", ") },
            or_dash(host.sessions.map(|(used, max)| format!("{used}/{max}"))),
            or_dash(host.waiting),
            or_dash(host.kv_used.map(|share| format!("{:.0} %", share * 100.0))),
            or_dash(host.token_time_ms.map(|ms| format!("{ms:.1} ms"))),
        ]
    });
    let hosts = table(["host", "state", "roles", "sessions", "waiting", "kv used", "token time"], rows);
    let shown = if mesh.hosts.len() > MAX_HOSTS { format!("{MAX_HOSTS} of ") } else { String::new() };
    let all = count(mesh.hosts.len(), "host");
    let network = kv_network(&mesh.kv_network);
    format!("{text}\n{hosts}\n{network}{shown}{all}, as {} saw them at {} UTC.\n", mesh.by, clock(mesh.now_ms))
}

/// Formats the state of each host's KV network. Hosts with identical reports share a line.
fn kv_network(lines: &BTreeMap<NodeName, String>) -> String {
    let mut hosts = BTreeMap::<&str, Vec<&NodeName>>::new();
    for (host, line) in lines {
        hosts.entry(line).or_default().push(host);
    }
    let mut text = String::new();
    for (line, hosts) in hosts.into_iter().take(MAX_HOSTS) {
        text += &format!("KV network of {}: {line}\n", names(hosts));
    }
    if text.is_empty() { text } else { text + "\n" }
}

/// Redraws the overview at each update from the agent.
pub(crate) async fn top(agent: Agent) -> Result<(), Failure> {
    let client = agent.client()?;
    let stop = signals::stop_on_signals()?;
    let mut events = with_timeout(client.events("/v1/mesh/stream")).await?;
    let mut event_timeout = REQUEST_TIMEOUT;
    loop {
        let Some(event) = stop.run_until_cancelled(tokio::time::timeout(event_timeout, events.next())).await else {
            return Ok(());
        };
        let Ok(Some(event)) = event.unwrap_or(Ok(None)) else {
            return Err(Failure::failed(anyhow::anyhow!(
                "the agent stopped sending updates, so the output above is stale; try another member with --agent"
            )));
        };
        let mesh: Overview = event.json().map_err(Failure::failed)?;
        // The overview is worth showing without the traffic, so ignore a failure.
        let traffic = with_timeout(client.get("/v1/mesh/traffic?minutes=1")).await.ok();
        let traffic = traffic.as_ref().map(traffic::text).unwrap_or_default();
        event_timeout = REQUEST_TIMEOUT.saturating_add(Duration::from_millis(mesh.next_in_ms));
        let head = format!("{} UTC, cut to fit the window; Ctrl-C to quit", clock(mesh.now_ms));
        print(&screen(&format!("{head}\n{}", printable(&overview(&mesh, &traffic)))))?;
    }
}

/// On a terminal, replaces the screen and truncates to the window so that the first line stays visible. Otherwise
/// appends.
fn screen(text: &str) -> String {
    let out = std::io::stdout();
    let can_redraw = out.is_terminal() && paint::term_supports_escapes();
    let window = if can_redraw { rustix::termios::tcgetwinsize(&out).ok() } else { None };
    let Some(window) = window.filter(|size| size.ws_row > 1 && size.ws_col > 0) else {
        return format!("{text}\n");
    };
    let mut rows_left = usize::from(window.ws_row) - 1;
    let fitting = text.lines().map_while(|line| {
        rows_left = rows_left.checked_sub(line.chars().count().div_ceil(usize::from(window.ws_col)).max(1))?;
        Some(format!("{line}\n"))
    });
    format!("\u{1b}[H\u{1b}[J{}", fitting.collect::<String>())
}

/// A path's state for a table. A path is healthy until its samples say otherwise, so a doubt replaces that state.
pub(crate) fn path_state(state: PathState, doubt: Option<Doubt>) -> String {
    match doubt {
        None => state.to_string(),
        Some(doubt) if state == PathState::Healthy => doubt.to_string(),
        Some(doubt) => format!("{state}, {doubt}"),
    }
}

pub(crate) async fn paths(flags: QueryFlags) -> Result<(), Failure> {
    #[derive(Default, serde::Deserialize)]
    #[serde(default)]
    struct Assumed {
        assumed_gbps: AssumedGbps,
    }
    let client = flags.agent.client()?;
    let assumed = async { if flags.json { None } else { with_timeout(client.get::<Assumed>("/v1/mesh")).await.ok() } };
    let (paths, assumed) = tokio::join!(get(&client, "/v1/mesh/paths", flags.json), assumed);
    let Some(Paths { mut paths, not_asked }) = paths? else { return Ok(()) };
    let assumed = assumed.unwrap_or_default().assumed_gbps;
    let pairs = pairs::EnginePairs::fetch(&client).await;
    pairs.remove_twins(&mut paths);
    paths.sort_by_key(|path| std::cmp::Reverse((path.health.state, path.overridden.is_some())));
    let rows = paths.iter().map(|detail| {
        let path = &detail.path;
        let state = detail.health.state;
        let is_assumed = detail.gbps == 0.0
            || assumed.get(&path.source).and_then(|rails| rails.get(&path.rail)) == Some(&detail.gbps);
        let bandwidth = match (detail.health.bandwidth_ratio.map(|ratio| ratio * 100.0), is_assumed) {
            // Hide a good bandwidth on a degraded path, because the measurement may predate the fault.
            (Some(80.0..), _) if state.is_degraded() => "-".to_owned(),
            (None, true) => "unknown".to_owned(),
            (None, false) => format!("{} Gb/s", detail.gbps),
            (Some(percent), _) => format!("{percent:.0} % of expected"),
        };
        let fault = detail.blame.map(|blame| match blame {
            Blame::Source => path.source.as_str(),
            Blame::Destination => path.destination.as_str(),
            Blame::Between => "the network",
        });
        let overridden = detail.overridden.as_ref();
        [
            pairs.name(path),
            path_state(state, detail.doubt),
            or_dash(detail.since_ms.map(clock)),
            or_dash(fault),
            format!("{:.2}", detail.health.gfs),
            format!("{:.1} ms", detail.health.p99_latency_ms),
            format!("{:.0} %", 100.0 * detail.health.mean_drop_rate),
            bandwidth,
            or_dash(overridden.map(|overridden| {
                format!(
                    "{} for {}: {}",
                    overridden.state,
                    span(overridden.expires_in_ms),
                    printable(&overridden.reason)
                )
            })),
        ]
    });
    let text = unwrapped(["path", "state", "since", "fault at", "gfs", "p99", "loss", "bandwidth", "override"], rows);
    let found = count(paths.len(), "path");
    let notes = pairs.notes();
    print(&format!(
        "{text}\n{notes}{}{found}, the worst first; times in UTC. Next: seamctl status --all\n",
        unresponsive_note(&not_asked)
    ))
}

/// Lists the decisions of all hosts. `query` is a query string for `/v1/decisions`.
pub(crate) async fn decisions(client: &Client, query: &str, json: bool) -> Result<(), Failure> {
    let Some(Decisions { decisions, not_asked }) = get(client, &format!("/v1/mesh/decisions?{query}"), json).await?
    else {
        return Ok(());
    };
    let rows = decisions.iter().map(|one| {
        let time = or_dash(one.ts.map(crate::decisions::clock));
        [
            one.id.to_string(),
            time,
            one.class.to_string(),
            one.outcome.to_string(),
            or_dash(one.chosen.as_ref()),
            or_dash(one.request_id.as_ref()),
        ]
    });
    let text = unwrapped(["decision", "time (UTC)", "class", "outcome", "chosen", "request"], rows);
    let example = decisions.first().map_or_else(|| "ID".to_owned(), |one| one.id.to_string());
    print(&format!(
        "{text}\n{}{}. Next: seamctl why {example}\n",
        unresponsive_note(&not_asked),
        count(decisions.len(), "decision")
    ))
}

pub(crate) async fn why(client: &Client, id: &str, json: bool) -> Result<(), Failure> {
    let path = format!("/v1/mesh/why?id={}", segment(id));
    let Some(Why { line, .. }) = get(client, &path, json).await? else { return Ok(()) };
    print(&format!("{}\nNext: seamctl explain with the same id, for its stages and the reasons\n", printable(&line)))
}

fn unresponsive_note(hosts: &[NodeName]) -> String {
    if hosts.is_empty() { String::new() } else { paragraph(&format!("No response from {}.", names(hosts)), 0) }
}
