//! Subscribes to the engine reports of every agent in the mesh, and passes them to the router.
//!
//! The backoff does not use `backon`, because its limit changes between attempts.

mod reach;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use seam_cores::policy::objections::blamed_senders;
use seam_engines::Credentials;
use seam_router::{Address, Input, StatusUpdate};
use seam_types::model::{Generation, NodeName, Role};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::dropped_secrets::LastRecords;
use super::{orphans, peers};
use crate::actors::handles::Cores;
use crate::console::Console;
use crate::engine::address::{RESOLVE_INTERVAL, resolve};
use crate::engine::credentials::with_common;
use crate::engine::{DirectEngines, EngineReport, HostedEngines};
use crate::rpc::Rpc;
use crate::supervisor::{restarting, vital};

/// How often the members are compared with the subscriptions.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(250);
/// Two facts are refreshed only once in this many rounds: which hosts are blamed for degraded paths, and which models
/// belong to engines that are not up.
const ROUNDS_PER_BLAME: u32 = 4;
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
/// The backoff limit for a member that has never reported an engine.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
const MAX_BACKOFF_WITH_ENGINE: Duration = Duration::from_secs(5);
/// After this many failed subscriptions in a row, an agent counts as gone.
const MAX_FAILURES: u32 = 3;

/// Keeps the router's view of the mesh current; never returns.
pub(crate) async fn follow(
    cores: Arc<Cores>,
    console: Arc<Console>,
    hosted: Option<Arc<HostedEngines>>,
    node: NodeName,
    has_gateway: bool,
    direct: Arc<DirectEngines>,
) {
    let common = direct.common.subscribe();
    let mut tasks = JoinSet::new();
    let mut engine_hosts = Subscriptions::default();
    let mut gateways = Subscriptions::default();
    if let Some(hosted) = hosted {
        let mut reports = hosted.subscribe();
        let mut forwarder = Forwarder::new(cores.clone(), node.clone(), common.clone());
        tasks.spawn(vital("engine reports", async move {
            loop {
                reports.mark_unchanged();
                forwarder.forward(&hosted.report_with_age()).await;
                if reports.changed().await.is_err() {
                    return;
                }
            }
        }));
    }
    if has_gateway {
        tasks.spawn(vital("connections to engines", reach::watch(cores.clone())));
    }
    let mut decode_hosts = BTreeSet::new();
    let mut blamed = Vec::new();
    let mut checks = orphans::Checks::default();
    let mut last_records = LastRecords::default();
    let mut rounds = interval(RECONCILE_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for round in (1..=ROUNDS_PER_BLAME).cycle() {
        rounds.tick().await;
        while tasks.try_join_next().is_some() {}
        let hosts = cores.hosts(|record| record.has_role(Role::Prefill) || record.has_role(Role::Decode));
        engine_hosts.keep_only(&hosts);
        // Find the hosts that the router still knows, but to which this gateway no longer subscribes. This also finds a
        // host whose last report reached the router while its subscription was being aborted.
        let is_gone = |host: &&NodeName| **host != node && !engine_hosts.0.contains_key(*host);
        let gone =
            cores.router.read(|fleet, _| BTreeSet::from_iter(fleet.engines.agent_hosts().filter(is_gone).cloned()));
        // A member's clean departure may become known only after it has been declared down, so check those hosts again.
        let lost = cores.router.read(|fleet, _| BTreeSet::from_iter(fleet.engines.lost_hosts().cloned()));
        for host in gone.union(&lost) {
            if cores.has_left(host) {
                cores.router.report(Input::AgentLeft(host.clone()));
            } else if gone.contains(host) {
                cores.router.report(Input::AgentGone(host.clone()));
            }
        }
        last_records.abandon_untrusted_orphans(&cores);
        checks.start_missing(&cores, &node);
        console.orders.restrict_router();
        let decoding = BTreeSet::from_iter(cores.hosts(|record| record.has_role(Role::Decode)).into_keys());
        if decoding != decode_hosts {
            cores.router.step(Input::DecodeHosts(decoding.clone()));
            decode_hosts = decoding;
        }
        if round == ROUNDS_PER_BLAME {
            cores.router.step(Input::MemberModels(awaited_models(&cores)));
        }
        cores.router.step(Input::Tick);
        engine_hosts.add_missing(hosts, |host| {
            let cores = cores.clone();
            let common = common.clone();
            let console = console.clone();
            let node = node.clone();
            tasks.spawn(restarting("engine subscription", move || {
                subscribe(Forwarder::new(cores.clone(), host.clone(), common.clone()), console.clone(), node.clone())
            }))
        });
        if has_gateway {
            // Any agent may run a gateway, and its member record does not show that, so subscribe to all members.
            let members = cores.hosts(|_| true);
            gateways.keep_only(&members);
            gateways.add_missing(members, |member| {
                let cores = cores.clone();
                let node = node.clone();
                let direct = direct.clone();
                let subscribe = move || peers::subscribe(cores.clone(), direct.clone(), node.clone(), member.clone());
                tasks.spawn(restarting("gateway subscription", subscribe))
            });
        }
        if round == ROUNDS_PER_BLAME
            && let Some(policy) = cores.policy.get()
            && let Ok(Some(hosts)) = policy.read(|core, _| blamed_senders(core)).await
            && !(hosts.is_empty() && blamed.is_empty())
        {
            blamed.clone_from(&hosts);
            cores.router.step(Input::Blamed(hosts));
        }
    }
}

/// The `node.model` of each member whose engine is not up.
fn awaited_models(cores: &Cores) -> BTreeSet<String> {
    let up = cores.router.read(|fleet, _| fleet.engines.hosts_up());
    cores.read_directory(|directory| {
        let down = directory.peers().iter().filter(|(node, _)| !up.contains(*node)).map(|(_, peer)| &peer.record);
        let hosts = down.filter(|record| record.has_role(Role::Prefill) || record.has_role(Role::Decode));
        hosts.filter_map(|record| Some(record.model.as_ref()?.to_string())).collect()
    })
}

/// One task for each incarnation of a member.
#[derive(Default)]
struct Subscriptions(BTreeMap<NodeName, (Generation, AbortHandle)>);

impl Subscriptions {
    fn keep_only(&mut self, members: &BTreeMap<NodeName, Generation>) {
        self.0.retain(|node, (generation, task)| {
            let stays = members.get(node) == Some(generation);
            if !stays {
                task.abort();
            }
            stays
        });
    }

    fn add_missing(&mut self, members: BTreeMap<NodeName, Generation>, mut start: impl FnMut(NodeName) -> AbortHandle) {
        for (node, generation) in members {
            self.0.entry(node).or_insert_with_key(|node| (generation, start(node.clone())));
        }
    }
}

/// Passes one agent's reports to the router.
struct Forwarder {
    cores: Arc<Cores>,
    host: NodeName,
    common: watch::Receiver<Credentials>,
    /// The URL of each of the agent's engines, and its resolved address.
    addresses: Vec<(String, Address)>,
    resolved_at: Instant,
}

impl Forwarder {
    fn new(cores: Arc<Cores>, host: NodeName, common: watch::Receiver<Credentials>) -> Self {
        Self { cores, host, common, addresses: Vec::new(), resolved_at: Instant::now() }
    }

    async fn forward(&mut self, report: &EngineReport) {
        if self.resolved_at.elapsed() >= RESOLVE_INTERVAL {
            self.addresses = Vec::new();
            self.resolved_at = Instant::now();
        }
        let mut known = std::mem::take(&mut self.addresses).into_iter();
        for EngineReport { name, status, credentials, .. } in report.engines() {
            let address = match (known.next().filter(|(url, _)| *url == status.url), status.url.parse()) {
                (Some((_, address)), _) => address,
                (None, Ok(url)) => resolve(&url).await,
                (None, Err(_)) => Address::default(),
            };
            self.addresses.push((status.url.clone(), address.clone()));
            let name = name.as_ref().unwrap_or(&self.host).clone();
            let agent = Some(self.host.clone());
            let status = status.clone();
            let credentials = with_common(credentials.clone(), &self.common.borrow());
            let age_ms = report.age_ms.unwrap_or(0);
            let update = StatusUpdate { name, agent, address, status, poll_began: None, age_ms, credentials };
            self.cores.router.report(Input::Status(Box::new(update)));
        }
    }
}

/// Subscribes again whenever the stream ends, with exponential backoff.
async fn subscribe(mut forwarder: Forwarder, console: Arc<Console>, own: NodeName) {
    let cores = forwarder.cores.clone();
    let host = forwarder.host.clone();
    let (Ok(rpc), Some(mesh)) = (serde_json::to_vec(&Rpc::Engine), cores.mesh.get()) else { return };
    let mut backoff = FIRST_BACKOFF;
    let mut failures = 0_u32;
    let mut has_engine = false;
    // Fetch the host's orders before routing to it, because this gateway may have just started and not know them yet.
    console.orders.fetch(&own, vec![host.clone()]).await;
    console.orders.restrict_router();
    loop {
        if let Some(mut messages) = mesh.request_stream(&host, &rpc).await {
            forwarder.common.mark_unchanged();
            loop {
                let message = tokio::select! {
                    message = messages.next() => message,
                    // Subscribe again to get a fresh report. Otherwise an idle engine would not be reported again, and
                    // the renewed certificate would not be applied to it.
                    Ok(()) = forwarder.common.changed() => None,
                };
                let Some(message) = message else { break };
                if let Ok(report) = serde_json::from_slice::<EngineReport>(&message) {
                    forwarder.forward(&report).await;
                    backoff = FIRST_BACKOFF;
                    failures = 0;
                    has_engine = true;
                }
            }
        }
        sleep(backoff).await;
        failures = failures.saturating_add(1);
        if has_engine && failures == MAX_FAILURES {
            // Tell the router that the agent is gone. Other members may still reach the agent, but its last report to
            // this gateway is stale.
            cores.router.report(Input::AgentGone(host.clone()));
        }
        backoff = (backoff * 2).min(if has_engine { MAX_BACKOFF_WITH_ENGINE } else { MAX_BACKOFF });
    }
}
