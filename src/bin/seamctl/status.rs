//! `seamctl status`: shows the state of one agent or gateway, starting with the worst finding in its mesh.

use anyhow::anyhow;
use clap::Args;
use seam_engines::State;
use seam_findings::traffic::MeshTraffic;
use seam_findings::{Condition, Level, Overview};
use seam_router::{CheckReport, EngineView, Finding, NotExcluded};
use seam_tools::client::Client;
use seam_types::api::{Status, Unready};
use seam_types::model::Role;
use serde_json::Value;

use crate::exit::{Failure, print, print_json};
use crate::findings::{first_and_others, repeats_a_finding};
use crate::mesh::{self, Scope, with_timeout};
use crate::paint::{one_line, printable};
use crate::query::QueryFlags;
use crate::table::{bytes, count, or_dash, pairs, paragraph, role_name, span};
use crate::{engines, targets};

type Rows = Vec<(&'static str, String)>;

#[derive(Args)]
pub(crate) struct StatusFlags {
    #[command(flatten)]
    scope: Scope,
    /// Exit with status 1 if this gateway is "Not serving": it is unready, and not because an engine is asleep.
    #[arg(long)]
    require_serving: bool,
}

impl StatusFlags {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let Scope { flags, all } = self.scope;
        let client = flags.agent.client()?;
        if all { mesh::status(flags).await } else { show(flags).await }?;
        if self.require_serving {
            let engines: Vec<EngineView> = client.get(engines::PATH).await?;
            let status: Status = client.get("/v1/status").await?;
            if outage(&engines, status.gateway_unready).is_some() {
                return Err(Failure::failed(anyhow!("the gateway is not serving")));
            }
        }
        Ok(())
    }
}

fn takes_requests(engine: &EngineView) -> bool {
    engine.state == State::Up && !engine.draining
}

fn is_asleep(engine: &EngineView) -> bool {
    engines::condition(engine) == "asleep"
}

/// The start of the headline of a gateway that neither serves requests nor holds them for a sleeping engine.
fn outage(engines: &[EngineView], unready: Option<Unready>) -> Option<&'static str> {
    match unready {
        Some(Unready::Stopping) => Some("Not serving: the gateway is stopping"),
        Some(Unready::Drained) => Some("Not serving: the gateway is drained"),
        Some(Unready::Starting) => Some("Not serving: the gateway is starting"),
        _ if engines.is_empty() => Some("Not serving: the gateway has no engines"),
        _ if engines.iter().any(is_asleep) => None,
        None if engines.iter().any(takes_requests) => None,
        Some(Unready::NoEngine) | None => Some("Not serving"),
    }
}

async fn show(flags: QueryFlags) -> Result<(), Failure> {
    let client = flags.agent.client()?;
    if flags.json {
        return print_json(&client.get::<Value>("/v1/status").await?);
    }
    let status: Status = client.get("/v1/status").await?;
    // An agent without a gateway responds with 409.
    let engines = client.get::<Vec<EngineView>>(engines::PATH).await.ok();
    let checks = client.get::<CheckReport>(crate::check::PATH).await.ok();
    let Some(engines) = engines.filter(|engines| !engines.is_empty() || checks.is_some()) else {
        return show_agent(&client, &status).await;
    };
    let is_host = status.roles.iter().any(|role| *role != Role::Router);
    let details = if is_host {
        pairs(agent_rows(&status).into_iter().chain(host_rows(&status)))
    } else {
        pairs(gateway_rows(&status))
    };
    let (mesh, traffic) = tokio::join!(with_timeout(client.get::<Overview>("/v1/mesh")), traffic(&client));
    let mesh = mesh.ok();
    let (first, mut problems) = mesh.as_ref().map(first_and_others).unwrap_or_default();
    let mut cause = String::new();
    let mut below = String::new();
    match first {
        Some(first) if first.level != Level::Notice && engines.iter().any(takes_requests) => {
            cause = format!(" {}.", first.line);
            below = first.details;
        }
        Some(first) => problems.insert_str(0, &first.listed()),
        None => {}
    }
    if !problems.is_empty() {
        problems.push('\n');
    }
    // Print only the notes that the mesh's findings do not already cover. The findings cover all notes of a member that
    // is only a gateway, unless that member answered too late to be included in the overview.
    let own = mesh.as_ref().and_then(|it| it.host(&status.node));
    let is_covered = !is_host && own.is_some_and(|host| host.condition != Condition::Unanswered);
    let is_news = |note: &&String| mesh.as_ref().is_none_or(|mesh| !is_covered && !repeats_a_finding(mesh, note));
    problems.extend(status.notes.iter().filter(is_news).map(|note| note_line(note)));
    let mut targets = String::new();
    if let Some(mesh) = &mesh {
        targets = targets::text(mesh) + &recent_miss(&client, mesh).await.unwrap_or_default();
    }
    let is_watching = mesh.is_some_and(|mesh| mesh.is_watching);
    let traffic = if is_watching { "" } else { &traffic };
    let findings = checks.as_ref().map_or(&[][..], |checks| &checks.findings);
    let headline = headline(&engines, status.gateway_unready, findings, is_watching, &cause);
    let next = if engines.is_empty() { "seamctl engines add URL" } else { "seamctl engines, seamctl top" };
    print(&format!("{headline}\n{below}\n{targets}{traffic}{problems}{details}\nNext: {next}\n"))
}

/// Shows an agent that has no gateway.
async fn show_agent(client: &Client, status: &Status) -> Result<(), Failure> {
    // The agent's own status is worth showing without the overview.
    let mesh = with_timeout(client.get::<Overview>("/v1/mesh")).await.ok();
    let mut text = String::new();
    if let Some(mesh) = &mesh {
        let (first, others) = first_and_others(mesh);
        text = match first {
            Some(first) => format!("{}\n{}\n", first.line, first.details),
            None => format!("{}\n\n", printable(&mesh.headline)),
        };
        text += &targets::text(mesh);
        if !others.is_empty() {
            text += &format!("{others}\n");
        }
    }
    text += &pairs(agent_rows(status).into_iter().chain(host_rows(status)));
    text.push('\n');
    let is_news = |note: &&String| mesh.as_ref().is_none_or(|mesh| !repeats_a_finding(mesh, note));
    text.extend(status.notes.iter().filter(is_news).map(|note| note_line(note)));
    print(&format!("{text}Next: seamctl members, seamctl paths, seamctl decisions\n"))
}

fn note_line(note: &str) -> String {
    format!("{}\n", paragraph(&printable(note), 0))
}

/// Formats the headline: whether the gateway can serve, the worst problem, and the states of all engines.
fn headline(
    engines: &[EngineView],
    unready: Option<Unready>,
    findings: &[Finding],
    is_watching: bool,
    cause: &str,
) -> String {
    let reaches_clients =
        |it: &Finding| it.ended_ms.is_none() && it.not_excluded.is_some_and(|why| why != NotExcluded::Drained);
    let state = if is_watching && engines.iter().any(takes_requests) {
        "Watching"
    } else if let Some(outage) = outage(engines, unready) {
        outage
    } else if unready.is_some() || !engines.iter().any(takes_requests) {
        "Holding requests until an engine wakes"
    } else if findings.iter().any(reaches_clients) {
        "Serving, with wrong answers"
    } else {
        "Serving"
    };
    if engines.is_empty() {
        return format!("{state}.");
    }
    format!("{state}.{cause} {}.", engines::summary(engines))
}

/// Names a request for `seamctl explain`, from the class with the most misses in the last minute.
async fn recent_miss(client: &Client, mesh: &Overview) -> Option<String> {
    let classes = mesh.attainment.iter().filter(|it| it.minute.missed() > 0);
    let class = &classes.max_by_key(|it| it.minute.missed())?.class;
    let path = format!("/v1/mesh/traffic?minutes=1&class={class}");
    let traffic = with_timeout(client.get::<MeshTraffic>(&path)).await.ok()?;
    let missed = traffic.requests.iter().find(|it| it.judgement.is_some_and(|judgement| judgement.cause.is_some()))?;
    Some(format!("One recent miss of {class} is the request {}.\n\n", one_line(&missed.request_id)))
}

/// Formats the last minute of traffic through all gateways of the mesh.
async fn traffic(client: &Client) -> String {
    match with_timeout(client.get::<MeshTraffic>("/v1/mesh/traffic?minutes=1")).await {
        Ok(traffic) if traffic.models.is_empty() => "No requests in the last minute.\n\n".to_owned(),
        Ok(traffic) => crate::traffic::text(&traffic),
        Err(_) => String::new(),
    }
}

fn state(status: &Status) -> String {
    let work = match (status.ready, status.draining) {
        (_, true) => "draining: accepts no new work",
        _ if status.recovering => {
            "recovering: grants no leases until its engine reports, or until the leases from before the restart expire"
        }
        (true, false) => "ready",
        (false, false) => "not ready: has not joined its mesh yet",
    };
    format!("{work}; up {}", span(status.uptime_ms))
}

fn gateway_rows(status: &Status) -> Rows {
    vec![
        ("gateway", format!("{} (cluster {})", status.node, status.cluster)),
        ("state", state(status)),
        ("version", status.version.clone()),
        ("config", status.config_hash.clone()),
        ("mesh", format!("{}, {} alive", status.mesh_addr, count(status.members_alive as usize, "member"))),
    ]
}

fn agent_rows(status: &Status) -> Rows {
    let roles: Vec<_> = status.roles.iter().copied().map(role_name).collect();
    vec![
        ("node", format!("{} (cluster {}, generation {})", status.node, status.cluster, status.generation)),
        ("state", state(status)),
        ("roles", roles.join(", ")),
        ("version", format!("{}, profile {}, mover {}", status.version, status.profile, status.mover)),
        ("config", status.config_hash.clone()),
        ("mesh", format!("{}, {} alive", status.mesh_addr, count(status.members_alive as usize, "member"))),
    ]
}

/// The status rows that apply only to a prefill or decode host.
fn host_rows(status: &Status) -> Rows {
    let paths: Vec<_> = status.paths.iter().map(|(state, count)| format!("{count} {state}")).collect();
    vec![
        ("pool", or_dash(status.pool.as_ref())),
        ("arena", or_dash(status.arena.as_ref().map(|(path, size)| format!("{path}, {}", bytes(*size))))),
        ("paths", if paths.is_empty() { "none".to_owned() } else { paths.join(", ") }),
        ("leases", format!("{} granted, {} held", status.leases_granted, status.leases_held)),
        ("decisions", status.decisions.to_string()),
    ]
}
