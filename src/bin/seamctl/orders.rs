//! Orders to the mesh, through any one member. Each has an end and a reason that all see.

use std::time::{Duration, Instant};

use clap::{ArgGroup, Args, ValueEnum};
use seam::api::{Done, Status};
use seam::client::Client;
use seam::config::parse_duration;
use seam::console::{Condition, OrderRequest, Ordered, Overview, names};
use seam::model::{Action, NodeName, WorkloadName};
use seam::policy::overrides::MAX_OVERRIDE_TTL_MS;

use crate::ask::Plain;
use crate::exit::{Failure, print, print_json};
use crate::mesh::answered;

/// How often a drained host is looked at.
const LOOK: Duration = Duration::from_millis(500);
/// An agent reads its engine twice a second: what began before the drain is in its status by then.
const FIRST_LOOK: Duration = Duration::from_millis(1_500);

/// The end and the reason of an order.
#[derive(Args)]
struct Terms {
    /// For how long, from 1s to 7days [default: 30m for a mode, else 1h].
    #[arg(long = "for", value_name = "TIME", value_parser = time)]
    ttl: Option<String>,
    /// Why, for all to see; if absent, your name in USER.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

fn time(text: &str) -> Result<String, String> {
    let is_allowed = |time: Duration| (1_000..=u128::from(MAX_OVERRIDE_TTL_MS)).contains(&time.as_millis());
    let found = parse_duration(text).is_ok_and(is_allowed).then(|| text.to_owned());
    found.ok_or_else(|| "allowed 1s to 7days, with its unit, such as 30m".to_owned())
}

impl Terms {
    fn of(self, action: Action) -> OrderRequest {
        let usual = if action.mode().is_some() { "30m" } else { "1h" };
        let by = || format!("asked for by {}", std::env::var("USER").unwrap_or_else(|_| "an operator".to_owned()));
        let ttl = self.ttl.or_else(|| (!action.is_end()).then(|| usual.to_owned()));
        OrderRequest { ttl, reason: self.reason.unwrap_or_else(by), ..OrderRequest::of(action) }
    }
}

/// Gives it, and says what holds now. It fails where a host that is to obey has not said so.
async fn give(plain: &Plain, request: &OrderRequest) -> Result<(), Failure> {
    let ordered: Ordered = answered(plain.agent.client()?.post("/v1/orders", request)).await?;
    let Ordered { order, unconfirmed } = &ordered;
    match (plain.json, &order.end) {
        (true, _) => print_json(&ordered)?,
        (false, Some(end)) => print(&format!("{}\nTimes are UTC. To end it sooner: {}\n", order.text, end.command()))?,
        (false, None) => print(&format!("{}\n", order.text))?,
    }
    if unconfirmed.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(anyhow::anyhow!(
        "the order holds, but {} did not confirm it: a host that stands still obeys once it goes on, one of an earlier \
         release never does",
        names(unconfirmed)
    )))
}

/// How decisions are made for a while.
#[derive(Args)]
#[command(group = ArgGroup::new("whom").args(["all", "host"]))]
pub(crate) struct Mode {
    /// How to decide.
    #[arg(ignore_case = true)]
    mode: Word,
    /// On every host, and not on the agent's alone.
    #[arg(long)]
    all: bool,
    /// On this host, and not on the agent's.
    #[arg(long, value_name = "NODE")]
    host: Option<NodeName>,
    /// Only for this class.
    #[arg(long)]
    class: Option<WorkloadName>,
    #[command(flatten)]
    terms: Terms,
    #[command(flatten)]
    plain: Plain,
}

#[derive(Clone, Copy, ValueEnum)]
enum Word {
    /// Decide and record, and lease nothing.
    Observe,
    /// Where no path is admissible, take the least bad.
    Advise,
    /// Use admissible paths only.
    Enforce,
    /// As is configured: ends an order early.
    Normal,
}

impl Mode {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let action = match self.mode {
            Word::Observe => Action::Observe,
            Word::Advise => Action::Advise,
            Word::Enforce => Action::Enforce,
            Word::Normal => Action::Normal,
        };
        let host = match (self.all, self.host) {
            (false, None) => Some(answered(self.plain.agent.client()?.get::<Status>("/v1/status")).await?.node),
            (_, host) => host,
        };
        give(&self.plain, &OrderRequest { host, class: self.class, ..self.terms.of(action) }).await
    }
}

/// A path that is to carry nothing.
#[derive(Args)]
pub(crate) struct TakeOut {
    #[command(flatten)]
    which: PutBack,
    #[command(flatten)]
    terms: Terms,
}

impl TakeOut {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        give(&self.which.plain, &OrderRequest { path: Some(self.which.path), ..self.terms.of(Action::TakeOut) }).await
    }
}

/// A path that is to be measured again.
#[derive(Args)]
pub(crate) struct PutBack {
    /// 'SOURCE>DESTINATION' for all rails, or 'SOURCE>DESTINATION/RAIL'; in quotes, for the shell.
    path: String,
    #[command(flatten)]
    plain: Plain,
}

impl PutBack {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        give(&self.plain, &OrderRequest { path: Some(self.path), ..OrderRequest::of(Action::PutBack) }).await
    }
}

/// How to take a host out of service.
#[derive(Args)]
#[command(group = ArgGroup::new("terms").args(["ttl", "reason"]).multiple(true).requires("host"))]
pub(crate) struct Drain {
    /// Any member, until its time is over or it is restarted. If absent the agent's own host, until `undrain` or a restart.
    host: Option<NodeName>,
    #[command(flatten)]
    terms: Terms,
    #[command(flatten)]
    plain: Plain,
    /// Return once nobody needs the host any more: no lease, no request, no KV that another engine may fetch.
    #[arg(long)]
    wait: bool,
    /// Wait at most so long, then fail and say what is left.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration, requires = "wait")]
    within: Duration,
}

impl Drain {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.plain.agent.client()?;
        let Some(host) = self.host else {
            let done: Done = client.post_empty("/v1/drain").await?;
            if self.wait {
                emptied(self.within, async || Ok(busy(&client.get("/v1/status").await?))).await?;
            }
            let next = if self.wait { "nobody needs it any more: stop it" } else { "Next: seamctl status" };
            return if self.plain.json { print_json(&done) } else { print(&format!("{}\n{next}\n", done.detail)) };
        };
        give(&self.plain, &OrderRequest { host: Some(host.clone()), ..self.terms.of(Action::Drain) }).await?;
        if self.wait {
            emptied(self.within, async || left_on(&client, &host).await).await?;
        }
        match (self.plain.json, self.wait) {
            (true, _) => Ok(()),
            (false, true) => print(&format!("{host} is empty now, you can stop it\n")),
            (false, false) => print("Next: seamctl status --all says when it is empty\n"),
        }
    }
}

/// Waits until nothing is `left`.
async fn emptied(within: Duration, left: impl AsyncFn() -> Result<Option<String>, Failure>) -> Result<(), Failure> {
    let ends = Instant::now() + within;
    tokio::time::sleep(FIRST_LOOK).await;
    while let Some(left) = left().await? {
        if Instant::now() >= ends {
            let within = humantime::format_duration(within);
            return Err(Failure::failed(anyhow::anyhow!(
                "not idle within {within}: {left}; it stays drained until `seamctl undrain`"
            )));
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

/// What others still need of a host, in words. An agent of the first release says only how many leases it has
/// granted.
fn busy(status: &Status) -> Option<String> {
    match (&status.busy[..], status.leases_granted) {
        ([], 0) => None,
        ([], leases) => Some(format!("leases granted: {leases}")),
        (busy, _) => Some(busy.join(", ")),
    }
}

async fn left_on(client: &Client, node: &NodeName) -> Result<Option<String>, Failure> {
    let mesh: Overview = answered(client.get("/v1/mesh")).await?;
    match mesh
        .host(node)
        .map(|host| (host.condition, &*host.words))
        .unwrap_or((Condition::Down, "it is no longer a member"))
    {
        (Condition::Empty, _) => Ok(None),
        (Condition::Draining | Condition::Unanswered, words) => Ok(Some(words.to_owned())),
        (_, words) => Err(Failure::failed(anyhow::anyhow!("{node} is drained no more: {words}"))),
    }
}

/// A host that is to take work again.
#[derive(Args)]
pub(crate) struct Undrain {
    /// Any member; the agent's own host if absent.
    host: Option<NodeName>,
    #[command(flatten)]
    plain: Plain,
}

impl Undrain {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        if self.host.is_some() {
            return give(&self.plain, &OrderRequest { host: self.host, ..OrderRequest::of(Action::Undrain) }).await;
        }
        let done: Done = self.plain.agent.client()?.delete("/v1/drain").await?;
        if self.plain.json { print_json(&done) } else { print(&format!("{}\nNext: seamctl status\n", done.detail)) }
    }
}
