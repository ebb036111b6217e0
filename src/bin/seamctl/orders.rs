//! Orders: temporary operator overrides (drain, mode, take-out), sent through any one member. Each has an expiry and a
//! reason that all members show.

use std::time::{Duration, Instant};

use clap::{ArgGroup, Args, ValueEnum};
use seam_config::parse_duration;
use seam_cores::policy::overrides::MAX_OVERRIDE_TTL_MS;
use seam_daemon::service::evacuation::Evacuation;
use seam_findings::{Condition, OrderRequest, Ordered, Overview};
use seam_tools::client::{Client, ClientError};
use seam_types::api::{Done, Status};
use seam_types::diagnosis::names;
use seam_types::model::{Action, NodeName, WorkloadName};
use serde::Serialize;
use serde_json::json;

use crate::engines::NameOrUrl;
use crate::exit::{Failure, print, print_json};
use crate::findings::faults_of_drained;
use crate::mesh::with_timeout;
use crate::query::QueryFlags;

/// The polling interval while waiting for a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait before first checking whether a drain has finished. An agent polls its engine twice a second, so
/// after this delay the agent's status includes all work that began before the drain.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(1_500);

/// The duration and reason of an order.
#[derive(Args)]
struct OrderFlags {
    /// The duration, from 1s to 7days [default: 30m for a mode, else 1h].
    #[arg(long = "for", value_name = "TIME", value_parser = time)]
    ttl: Option<String>,
    /// The reason, shown to all operators [default: your name, from USER].
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

fn time(text: &str) -> Result<String, String> {
    let is_allowed = |time: Duration| (1_000..=u128::from(MAX_OVERRIDE_TTL_MS)).contains(&time.as_millis());
    let found = parse_duration(text).is_ok_and(is_allowed).then(|| text.to_owned());
    found.ok_or_else(|| "allowed 1s to 7days, with its unit, such as 30m".to_owned())
}

impl OrderFlags {
    fn request(self, action: Action) -> OrderRequest {
        let usual = if action.mode().is_some() { "30m" } else { "1h" };
        let by = || format!("requested by {}", std::env::var("USER").unwrap_or_else(|_| "an operator".to_owned()));
        let ttl = self.ttl.or_else(|| (!action.is_end()).then(|| usual.to_owned()));
        OrderRequest { ttl, reason: self.reason.unwrap_or_else(by), ..OrderRequest::of(action) }
    }
}

/// Sends the order and prints its effect. Fails if an affected host did not confirm it.
async fn send_order(flags: &QueryFlags, request: &OrderRequest) -> Result<(), Failure> {
    let outcome: Ordered = with_timeout(flags.agent.client()?.post("/v1/orders", request)).await?;
    if flags.json {
        print_json(&outcome)?
    } else {
        print_order(&outcome)?
    }
    check_confirmed(&outcome)
}

fn print_order(outcome: &Ordered) -> Result<(), Failure> {
    let order = &outcome.order;
    print(&format!("{}\n", order.text))?;
    print_side_effects(outcome)?;
    match &order.end {
        Some(end) => print(&format!("Times are UTC. To end it sooner: {}\n", end.command())),
        None => Ok(()),
    }
}

/// Prints the earlier orders that a new order has changed, and the agent's warnings.
fn print_side_effects(Ordered { order: new, replaced, warnings, .. }: &Ordered) -> Result<(), Failure> {
    for old in replaced {
        let effect = if !new.order.covers(&old.order) {
            "overrides a part of"
        } else if new.order.action.is_end() {
            "ends"
        } else if new.order.action == old.order.action && new.until_ms < old.until_ms {
            "shortens"
        } else {
            "replaces"
        };
        print(&format!("This {effect} an earlier order ({}).\n", old.text))?;
    }
    warnings.iter().for_each(|warning| eprintln!("seamctl: warning: {warning}"));
    Ok(())
}

fn check_confirmed(Ordered { unconfirmed, .. }: &Ordered) -> Result<(), Failure> {
    if unconfirmed.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(anyhow::anyhow!(
        "the order is in effect, but {} did not confirm it: a host that is stalled or down applies it when it is \
         back",
        names(unconfirmed)
    )))
}

/// The flags of `seamctl mode`.
#[derive(Args)]
#[command(group = ArgGroup::new("whom").args(["all", "host"]))]
pub(crate) struct Mode {
    /// The mode to switch to.
    #[arg(ignore_case = true)]
    mode: ModeName,
    /// Apply to every host, not only the agent's.
    #[arg(long)]
    all: bool,
    /// Apply to this host instead of the agent's.
    #[arg(long, value_name = "NODE")]
    host: Option<NodeName>,
    /// Apply only to this request class.
    #[arg(long)]
    class: Option<WorkloadName>,
    #[command(flatten)]
    common: OrderFlags,
    #[command(flatten)]
    flags: QueryFlags,
}

#[derive(Clone, Copy, ValueEnum)]
enum ModeName {
    /// Record decisions, but acquire no leases.
    Observe,
    /// If no path is admissible, use the least bad one.
    Advise,
    /// Use admissible paths only.
    Enforce,
    /// End the override and return to the configured mode.
    Normal,
}

impl Mode {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let action = match self.mode {
            ModeName::Observe => Action::Observe,
            ModeName::Advise => Action::Advise,
            ModeName::Enforce => Action::Enforce,
            ModeName::Normal => Action::Normal,
        };
        let host = match (self.all, self.host) {
            (false, None) => Some(with_timeout(self.flags.agent.client()?.get::<Status>("/v1/status")).await?.node),
            (_, host) => host,
        };
        send_order(&self.flags, &OrderRequest { host, class: self.class, ..self.common.request(action) }).await
    }
}

/// The flags of `seamctl take-out`.
#[derive(Args)]
pub(crate) struct TakeOut {
    #[command(flatten)]
    which: PutBack,
    #[command(flatten)]
    common: OrderFlags,
}

impl TakeOut {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        send_order(
            &self.which.flags,
            &OrderRequest { path: Some(self.which.path), ..self.common.request(Action::TakeOut) },
        )
        .await
    }
}

/// The flags of `seamctl put-back`.
#[derive(Args)]
pub(crate) struct PutBack {
    /// 'SOURCE>DESTINATION' for all rails, or 'SOURCE>DESTINATION/RAIL'; quote it for the shell.
    path: String,
    #[command(flatten)]
    flags: QueryFlags,
}

impl PutBack {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        send_order(&self.flags, &OrderRequest { path: Some(self.path), ..OrderRequest::of(Action::PutBack) }).await
    }
}

/// The flags of `seamctl drain`.
#[derive(Args)]
#[command(group = ArgGroup::new("terms").args(["ttl", "reason"]).multiple(true).requires("host"))]
pub(crate) struct Drain {
    /// The member to drain, or an engine's name or URL, until --for expires or `undrain` [default:
    /// the agent's own host, until `undrain` or a restart].
    host: Option<NameOrUrl>,
    #[command(flatten)]
    common: OrderFlags,
    #[command(flatten)]
    flags: QueryFlags,
    /// Also move the host's running streams to other engines, instead of letting them finish.
    #[arg(long)]
    now: bool,
    /// Wait until the host is idle: no leases, no requests, and no KV that another engine may fetch.
    #[arg(long)]
    wait: bool,
    /// Timeout for --wait; on expiry, fail and list the remaining work.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration, requires = "wait")]
    within: Duration,
}

/// The output of `seamctl drain --json`: the response to the drain, and with `--now` one more field.
#[derive(Serialize)]
struct Drained<'a, T> {
    #[serde(flatten)]
    drain: &'a T,
    #[serde(skip_serializing_if = "Option::is_none")]
    evacuation: Option<&'a Evacuation>,
}

impl Drain {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.flags.agent.client()?;
        let json = self.flags.json;
        let Some(host) = self.host else {
            let done: Done = client.post_empty("/v1/drain").await?;
            if !json {
                print(&format!("{}\n", done.detail))?;
            }
            let evacuation = if self.now { Some(evacuate(&client, None, json).await?) } else { None };
            let confirmed = check_evacuation(evacuation.as_ref(), self.wait);
            if self.wait {
                wait_until_drained(self.within, async || Ok(busy(&client.get("/v1/status").await?))).await?;
            }
            match (json, self.wait) {
                (true, _) => print_json(&Drained { drain: &done, evacuation: evacuation.as_ref() })?,
                (false, true) => print("the host is idle and can be stopped\n")?,
                (false, false) => print("Next: seamctl status\n")?,
            }
            return confirmed;
        };
        let host = host.resolve(&client).await?;
        let request = OrderRequest { host: Some(host.clone()), ..self.common.request(Action::Drain) };
        let outcome: Ordered = with_timeout(client.post("/v1/orders", &request)).await?;
        if !json {
            print_order(&outcome)?;
        }
        let evacuation = if self.now { Some(evacuate(&client, Some(&host), json).await?) } else { None };
        if json {
            print_json(&Drained { drain: &outcome, evacuation: evacuation.as_ref() })?;
        }
        check_confirmed(&outcome)?;
        check_evacuation(evacuation.as_ref(), self.wait)?;
        if self.wait {
            wait_until_drained(self.within, async || remaining_work(&client, &host).await).await?;
        }
        match (json, self.wait) {
            (true, _) => Ok(()),
            (false, true) => print(&format!("{host} is empty now, you can stop it\n")),
            (false, false) => print("Next: seamctl status --all shows when it is empty\n"),
        }
    }
}

/// Asks every gateway to move the streams of a drained host, by default the agent's own. Prints the effect, unless the
/// output is JSON.
async fn evacuate(client: &Client, host: Option<&NodeName>, is_json: bool) -> Result<Evacuation, Failure> {
    let body = json!({ "host": host });
    // Wrap the call's result in `Ok`, so that `with_timeout` fails only on a timeout and the call's own errors are
    // handled below.
    let call = async { Ok::<_, ClientError>(client.post::<Evacuation>("/v1/evacuations", &body).await) };
    let evacuation = with_timeout(call).await?.map_err(|error| {
        Failure::failed(anyhow::Error::from(error).context("the drain is in effect, but --now failed"))
    })?;
    let Evacuation { host, gateways, .. } = &evacuation;
    match (is_json, gateways.is_empty()) {
        (true, _) => {}
        (false, true) => print(&format!("No gateway accepted the request to move the streams of {host}.\n"))?,
        (false, false) => print(&format!(
            "Gateways asked to move the streams of {host} to other engines: {}\n\
             Streams that cannot be resumed finish where they are.\n\
             A gateway with gateway.resume = \"off\" moves nothing.\n",
            names(gateways)
        ))?,
    }
    Ok(evacuation)
}

/// Fails if a gateway did not confirm the evacuation. With `--wait` it only warns, since the wait decides the result.
fn check_evacuation(evacuation: Option<&Evacuation>, will_wait: bool) -> Result<(), Failure> {
    let Some(evacuation) = evacuation.filter(|it| !it.unconfirmed.is_empty()) else { return Ok(()) };
    let message = format!(
        "the drain is in effect, but {} did not confirm --now: a gateway that is unreachable may leave its streams \
         where they are",
        names(&evacuation.unconfirmed)
    );
    if !will_wait {
        return Err(Failure::failed(anyhow::Error::msg(message)));
    }
    eprintln!("seamctl: {message}");
    Ok(())
}

/// Polls `left` until it reports no remaining work, or fails after `within`.
async fn wait_until_drained(
    within: Duration,
    left: impl AsyncFn() -> Result<Option<String>, Failure>,
) -> Result<(), Failure> {
    let ends = Instant::now() + within;
    tokio::time::sleep(FIRST_POLL_DELAY).await;
    while let Some(left) = left().await? {
        if Instant::now() >= ends {
            let within = humantime::format_duration(within);
            return Err(Failure::failed(anyhow::anyhow!(
                "the host was not idle within {within}: {left}; it stays drained until `seamctl undrain`"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Describes the work that remains on a host.
fn busy(status: &Status) -> Option<String> {
    if status.busy.is_empty() { None } else { Some(status.busy.join(", ")) }
}

async fn remaining_work(client: &Client, node: &NodeName) -> Result<Option<String>, Failure> {
    let mesh: Overview = with_timeout(client.get("/v1/mesh")).await?;
    match mesh
        .host(node)
        .map(|host| (host.condition, &*host.words))
        .unwrap_or((Condition::Down, "it is no longer a member"))
    {
        (Condition::Empty, _) => Ok(None),
        (Condition::Draining | Condition::Unanswered, words) => Ok(Some(words.to_owned())),
        (_, words) => Err(Failure::failed(anyhow::anyhow!("{node} is no longer draining: {words}"))),
    }
}

/// The flags of `seamctl undrain`.
#[derive(Args)]
pub(crate) struct Undrain {
    /// The member to undrain, or an engine's name or URL [default: the agent's own host].
    host: Option<NameOrUrl>,
    #[command(flatten)]
    flags: QueryFlags,
}

impl Undrain {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.flags.agent.client()?;
        let Some(host) = self.host else {
            // Fetch the overview only to warn about faults, and undrain even if that fails.
            let before = with_timeout(client.get::<Overview>("/v1/mesh")).await;
            let done: Done = client.delete("/v1/drain").await?;
            if let Ok(before) = before {
                warn_of_faults(&before, &before.by);
            }
            return if self.flags.json {
                print_json(&done)
            } else {
                print(&format!("{}\nNext: seamctl status\n", done.detail))
            };
        };
        let host = host.resolve(&client).await?;
        let before: Overview = with_timeout(client.get("/v1/mesh")).await?;
        let request = OrderRequest { host: Some(host.clone()), ..OrderRequest::of(Action::Undrain) };
        let outcome: Ordered = with_timeout(client.post("/v1/orders", &request)).await?;
        match (self.flags.json, is_drained(&before, &host)) {
            (true, _) => print_json(&outcome)?,
            (false, true) => {
                print(&format!("{host} is no longer drained\n"))?;
                print_side_effects(&outcome)?;
            }
            (false, false) => print(&format!("{host} was not drained, so nothing has changed\n"))?,
        }
        warn_of_faults(&before, &host);
        check_confirmed(&outcome)
    }
}

fn warn_of_faults(mesh: &Overview, host: &NodeName) {
    for fault in faults_of_drained(mesh, host) {
        eprintln!("seamctl: warning: {host} still has a fault: {fault}");
    }
}

fn is_drained(mesh: &Overview, host: &NodeName) -> bool {
    mesh.orders.iter().any(|it| it.order.action == Action::Drain && it.order.host.as_ref() == Some(host))
        || mesh.host(host).is_some_and(|it| matches!(it.condition, Condition::Draining | Condition::Empty))
}
