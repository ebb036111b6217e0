//! Resolves this host's advertised addresses. Agents exchange IP addresses, so names are resolved here: at startup, and
//! then periodically, because DNS records change. If the agent detected its address automatically, it updates that
//! address when the host's address changes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_io::net::{Advertised, device, local, reaches};
use seam_types::model::RailName;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Timeout of one lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Total timeout for resolving the names at startup.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between attempts at startup.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Interval between lookups in a running agent.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks that this host still has its automatically detected address.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The advertised addresses, where they differ from the listen addresses. Port 0 means the bound port.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Addresses {
    pub mesh: Option<SocketAddr>,
    pub rails: BTreeMap<RailName, SocketAddr>,
}

/// An advertised name does not resolve.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {host} has no address: {detail}")]
pub struct NoAddress {
    key: String,
    host: String,
    detail: String,
}

/// Resolves a name to its addresses, in the system's order of preference.
pub(crate) trait Resolver {
    async fn look_up(&self, host: &str) -> Result<Vec<IpAddr>, String>;

    /// If this host no longer has the address `old`, returns the address from which it now reaches the seeds.
    async fn replacement(&self, old: IpAddr, seeds: Vec<Advertised>) -> Option<IpAddr>;
}

/// The system resolver.
pub(crate) struct System;

impl Resolver for System {
    async fn replacement(&self, old: IpAddr, seeds: Vec<Advertised>) -> Option<IpAddr> {
        let find = move || if device::interface_of(old).is_some() { None } else { local::address(&seeds) };
        tokio::task::spawn_blocking(find).await.ok()?
    }

    async fn look_up(&self, host: &str) -> Result<Vec<IpAddr>, String> {
        match timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await {
            Ok(Ok(found)) => Ok(found.map(|found| found.ip().to_canonical()).collect()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("timeout after {} s", LOOKUP_TIMEOUT.as_secs())),
        }
    }
}

impl Addresses {
    /// Resolves the advertised addresses at startup.
    ///
    /// # Errors
    /// A name still does not resolve after `STARTUP_TIMEOUT`.
    pub(crate) async fn resolve(config: &Config, resolver: &impl Resolver) -> Result<Self, NoAddress> {
        let started = Instant::now();
        let mut warned = false;
        loop {
            match Self::look_up(config, &Self::default(), resolver).await {
                Err(error) if started.elapsed() < STARTUP_TIMEOUT => {
                    if !std::mem::replace(&mut warned, true) {
                        tracing::warn!("DNS lookup failed: {error}; retrying for {} s", STARTUP_TIMEOUT.as_secs());
                    }
                    sleep(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    async fn look_up(config: &Config, before: &Self, resolver: &impl Resolver) -> Result<Self, NoAddress> {
        let mut found = Self::default();
        if let Some(advertised) = &config.mesh.advertise {
            let before = before.mesh.map(|addr| addr.ip());
            found.mesh = Some(address("mesh.advertise", advertised, config.mesh.bind.ip(), before, resolver).await?);
        }
        for (index, rail) in config.rails.iter().enumerate() {
            let Some(advertised) = config.rail_advertise(rail) else { continue };
            // If a rail has no `advertise` of its own, prefer the IP address that was chosen for the mesh.
            let before = if rail.advertise.is_some() { before.rails.get(&rail.name) } else { found.mesh.as_ref() };
            let key = format!("rails[{index}].advertise");
            let before = before.map(SocketAddr::ip);
            found.rails.insert(rail.name.clone(), address(&key, &advertised, rail.bind.ip(), before, resolver).await?);
        }
        Ok(found)
    }
}

async fn address(
    key: &str,
    advertised: &Advertised,
    bind: IpAddr,
    before: Option<IpAddr>,
    resolver: &impl Resolver,
) -> Result<SocketAddr, NoAddress> {
    let at = |ip| SocketAddr::new(ip, advertised.port.unwrap_or(0));
    if let Some(ip) = advertised.ip() {
        return Ok(at(ip));
    }
    let no_address = |detail| NoAddress { key: key.to_owned(), host: advertised.host.clone(), detail };
    let found = resolver.look_up(&advertised.host).await.map_err(no_address)?;
    let ip = choose(&found, bind, before).ok_or_else(|| no_address("the DNS response is empty".to_owned()))?;
    if before.is_none() && ip.is_loopback() && !bind.is_loopback() {
        tracing::warn!("{key}: {} resolves to {ip}, which other hosts cannot reach; check /etc/hosts", advertised.host);
    }
    Ok(at(ip))
}

/// Picks the address to advertise. The one advertised `before` is kept while the name still resolves to it, because
/// name servers rotate their records.
pub fn choose(found: &[IpAddr], bind: IpAddr, before: Option<IpAddr>) -> Option<IpAddr> {
    // Many systems resolve their own name to a loopback address, which peers cannot use.
    let is_wrong_scope = |ip: &IpAddr| ip.is_loopback() != bind.is_loopback();
    let kept = before.filter(|before| found.contains(before));
    kept.or_else(|| found.iter().copied().min_by_key(|ip| (is_wrong_scope(ip), !reaches(bind, *ip))))
}

/// If the host's address has changed, stores the new one in the running configuration. The engines' URLs are derived
/// from that address too.
async fn follow_host(running: &watch::Sender<Arc<Config>>, resolver: &impl Resolver) {
    let config = running.borrow().clone();
    let Some(old) = config.mesh_host().ip() else { return };
    let seeds = config.mesh.seeds.iter().filter_map(|seed| seed.clone().try_into().ok()).collect();
    let new = resolver.replacement(old, seeds).await.filter(|new| *new != old && reaches(config.mesh.bind.ip(), *new));
    let Some(new) = new else { return };
    running.send_modify(|config| {
        let Config { mesh, rails, .. } = Arc::make_mut(config);
        let all = mesh.advertise.iter_mut().chain(rails.iter_mut().filter_map(|rail| rail.advertise.as_mut()));
        all.filter(|it| it.ip() == Some(old)).for_each(|it| *it = Advertised { port: it.port, ..new.into() });
    });
}

/// Calls `notify` when an advertised address changes. Returns at once if all are fixed.
pub(crate) async fn follow(
    running: watch::Sender<Arc<Config>>,
    mut advertised: Addresses,
    resolver: impl Resolver,
    notify: impl Fn(&Addresses),
) {
    let config = running.borrow().clone();
    let follows_host = config.fallbacks.found_address && config.mesh.advertise.is_some();
    let is_name = |advertised: Option<Advertised>| advertised.is_some_and(|advertised| advertised.ip().is_none());
    let has_rails_of_name = config.rails.iter().any(|rail| is_name(config.rail_advertise(rail)));
    if !is_name(config.mesh.advertise.clone()) && !has_rails_of_name && !follows_host {
        return;
    }
    let mut warned = false;
    loop {
        if follows_host {
            sleep(CHECK_INTERVAL).await;
            follow_host(&running, &resolver).await;
        } else {
            sleep(REFRESH_INTERVAL).await;
        }
        let config = running.borrow().clone();
        match Addresses::look_up(&config, &advertised, &resolver).await {
            Ok(found) => {
                warned = false;
                if found != advertised {
                    tracing::info!(before = ?advertised, now = ?found, "advertised addresses changed; notifying peers");
                    notify(&found);
                    advertised = found;
                }
            }
            Err(error) if !std::mem::replace(&mut warned, true) => {
                tracing::warn!("DNS lookup failed: {error}; still advertising the previous address");
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests;
