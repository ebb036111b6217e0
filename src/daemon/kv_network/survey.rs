//! Finds out which ports carry this host's KV caches, and keeps them open for probes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_cores::kv_network::ports::{Clues, MAX_PORTS, choose};
use seam_cores::nics::Nic;
use seam_cores::nics::ranks::{self, EngineLayout};
use seam_io::net::device::{self, Interface};
use seam_io::net::routes;
use seam_io::net::trains::Egress;
use seam_io::nics::devices::{RdmaDevice, rdma_device};
use seam_types::model::Role;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::handles::Handles;
use super::port::Duties;
use super::rdma;
use super::state::{MAX_ADDRESSES, Route, State};
use super::usage::Usage;

const INTERVAL: Duration = Duration::from_secs(2);
const VERBS_RETRY: Duration = Duration::from_secs(30);
/// The size of an IPv6 packet with RoCE's largest MTU, including headers. An RDMA link never has to carry a larger one.
const MAX_RDMA_FRAME_BYTES: u32 = 4_180;
/// The upper limit on the size of a probe. It is needed because loopback has a far larger MTU than any physical link.
const MAX_FRAME_BYTES: u32 = 9_216;

/// Surveys this host's ports periodically and on request, until this future is dropped.
pub(crate) async fn run(handles: Arc<Handles>, config: watch::Receiver<Arc<Config>>) {
    // Wait for the first reading of the NICs. Before it, the host would seem to have no RDMA port.
    _ = handles.nics.subscribe().changed().await;
    let mut survey = Survey::default();
    let mut due = Instant::now();
    loop {
        let is_due = timeout_at(due, handles.kv_network.needs_survey.notified()).await.is_err();
        if is_due {
            due = Instant::now() + INTERVAL;
        }
        let handles = handles.clone();
        let config = config.borrow().clone();
        if !config.probes_kv_network() {
            let mut state = handles.kv_network.lock();
            *state = State { links: std::mem::take(&mut state.links), ..State::default() };
            continue;
        }
        let round = move || {
            survey.update(&handles, &config, is_due);
            survey
        };
        survey = spawn_blocking(round).await.unwrap_or_default();
    }
}

#[derive(Default)]
struct Survey {
    interfaces: Vec<Interface>,
    /// `interfaces`, sorted by preference. An RDMA port with several addresses chooses one in this order.
    preferred: Vec<Interface>,
    nics: Vec<Nic>,
    /// The RDMA ports by name. Each entry says whether the port was up when its device was looked up, and holds that
    /// device.
    rdma: BTreeMap<String, (bool, Option<RdmaDevice>)>,
    usage: Usage,
}

impl Survey {
    fn update(&mut self, handles: &Handles, config: &Config, reads_usage: bool) {
        self.read_devices(handles, config);
        if reads_usage {
            self.usage.read(handles, config, &self.interfaces, &self.nics);
        }
        let members = handles.cores.hosts(|_| true);
        let mut state = handles.kv_network.lock();
        state.is_enabled = true;
        state.callers.retain(|caller, _| members.contains_key(caller));
        state.expire_faults(Instant::now().into_std(), members.len());
        let routable = self.interfaces.iter().map(|it| it.subnet.address).filter(|it| !it.is_loopback());
        state.addresses = routable.take(MAX_ADDRESSES).collect();
        self.choose_ports(&mut state, config);
        self.find_routes(&mut state);
        self.open_ports(&mut state, handles, config);
        drop(state);
        self.open_devices(handles, config);
    }

    fn read_devices(&mut self, handles: &Handles, config: &Config) {
        self.interfaces = device::interfaces();
        let preferred = by_preference(&self.interfaces, config);
        if preferred != self.preferred {
            self.rdma.clear();
        }
        self.preferred = preferred;
        self.nics.clone_from(&handles.nics.borrow());
        self.rdma.retain(|name, (was_up, _)| self.nics.iter().any(|nic| nic.name == *name && nic.is_up == *was_up));
        for nic in self.nics.iter().filter(|nic| nic.rdma_layer.is_some()) {
            let look_up = || (nic.is_up, rdma_device(&config.nics.sysfs, &nic.name, &self.preferred));
            self.rdma.entry(nic.name.clone()).or_insert_with(look_up);
        }
    }

    fn device(&self, name: &str) -> Option<&RdmaDevice> {
        self.rdma.get(name)?.1.as_ref()
    }

    fn interface_at(&self, address: IpAddr) -> Option<&Interface> {
        self.interfaces.iter().find(|it| it.subnet.address == address)
    }

    /// Resolves `name` to the name of a port. The network device of an RDMA port resolves to that RDMA port, unless the
    /// engines run TCP over the device.
    fn port_named(&self, name: &str, state: &State) -> String {
        let has_tcp = state.carrier.iter().flat_map(|it| &it.tcp).any(|(interface, _)| interface == name);
        let is_meant = |port: &&String| {
            let interface = self.device(port).and_then(|it| it.interface.as_ref());
            // Accept the suffix `:1`, because UCX_NET_DEVICES includes the port number even for a device's first port.
            name.strip_suffix(":1") == Some(port) || !has_tcp && interface.is_some_and(|it| it.name == name)
        };
        self.rdma.keys().find(is_meant).map_or(name, String::as_str).to_owned()
    }

    fn choose_ports(&self, state: &mut State, config: &Config) {
        let distinct = |names: &mut dyn Iterator<Item = String>| {
            let mut kept = Vec::new();
            for name in names {
                if !kept.contains(&name) && !config.nics.ignore.contains(&name) && kept.len() < MAX_PORTS {
                    kept.push(name);
                }
            }
            kept
        };
        let configured = distinct(&mut config.kv_interfaces().iter().map(|name| self.port_named(name, state)));
        let rails =
            distinct(&mut config.kv_rails().filter_map(|rail| Some(self.interface_at(rail.bind.ip())?.name.clone())));
        let interfaces = distinct(
            &mut self.interfaces.iter().filter(|it| !it.subnet.address.is_loopback()).map(|it| it.name.clone()),
        );
        let clues = Clues {
            configured: &configured,
            carrier: state.carrier.as_ref(),
            nics: &self.nics,
            rails: &rails,
            interfaces: &interfaces,
        };
        let (basis, mut chosen) = choose(&clues);
        chosen.retain(|name| !state.abandoned.contains(name));
        let exists = |name: &String| {
            state.ports.contains_key(name)
                || self.rdma.contains_key(name)
                || self.interfaces.iter().any(|it| it.name == *name)
        };
        let (chosen, unknown): (Vec<_>, Vec<_>) = distinct(&mut chosen.into_iter()).into_iter().partition(exists);
        let known = || Vec::from_iter(self.rdma.keys().chain(&interfaces).cloned()).join(", ");
        let unknown_names = if unknown.is_empty() { None } else { Some((unknown.join(", "), known())) };
        if unknown_names != state.unknown_names
            && let Some((found, allowed)) = &unknown_names
        {
            tracing::warn!(
                "--kv-interface: found {found}, allowed an RDMA port or an interface with an address: {allowed}"
            );
        }
        if (basis, &chosen) != (state.basis, &state.chosen) {
            tracing::info!(ports = ?chosen, ?basis, "chose the ports of the KV network");
        }
        state.basis = basis;
        state.chosen = chosen;
        state.unknown_names = unknown_names;
    }

    /// Finds the route to each TCP port of the peers. A route that probes or engines have already used is kept, because
    /// when an interface fails, the kernel falls back to the default route but the engines' connections do not.
    fn find_routes(&self, state: &mut State) {
        let over_tcp = state.peers.values().flatten().filter(|port| !port.is_rdma);
        let wanted = BTreeMap::from_iter(over_tcp.filter_map(|port| Some((port.address()?, port))));
        let is_proven =
            |to: &IpAddr| state.links.iter().any(|link| link.theirs.address() == Some(*to) && link.is_measured());
        state.routes.retain(|to, route| wanted.contains_key(to) && !state.abandoned.contains(&route.interface));
        for (to, port) in wanted {
            let is_kept =
                |route: &Route| route.is_observed && self.interface_at(route.source).is_some() || is_proven(&to);
            if !state.routes.get(&to).is_some_and(is_kept)
                && let Some(own) = routes::interface_towards(port, &self.interfaces)
            {
                let route = Route { interface: own.name.clone(), source: own.subnet.address, is_observed: false };
                state.routes.insert(to, route);
            }
        }
    }

    fn open_ports(&self, state: &mut State, handles: &Handles, config: &Config) {
        let is_bypassed = state.are_ports_bypassed();
        let State { ports, chosen, routes, carrier, links, .. } = state;
        let mut wanted = Vec::from_iter(chosen.iter().chain(routes.values().map(|route| &route.interface)));
        wanted.sort_unstable();
        wanted.dedup();
        wanted.retain(|name| config.nics.probe_rdma || !self.rdma.contains_key(*name));
        let count = ports.len();
        ports.retain(|name, _| wanted.contains(&name));
        if ports.len() < count {
            // A port has just been closed, so wait until a later round to open new ports. A new port may have the
            // address of the closed one, whose task still holds the UDP port.
            return;
        }
        let used_addresses = Vec::from_iter(
            carrier.iter().flat_map(|it| &it.tcp).map(|it| it.1).chain(routes.values().map(|it| it.source)),
        );
        let listens_at = if config.has_role(Role::Decode) { Some(config.kv_probe_port()) } else { None };
        let duties = Duties { sends: config.has_role(Role::Prefill), listens_at };
        for name in wanted {
            let open = ports.entry(name.clone()).or_default();
            open.port.name.clone_from(name);
            open.port.is_rdma |= self.rdma.contains_key(name);
            open.port.is_bypassed = is_bypassed;
            open.port.spares_ranks = self.spares_ranks(name, handles, config);
            let Some(egress) = self.egress(name, &used_addresses, config) else { continue };
            let limit = if open.port.is_rdma { MAX_RDMA_FRAME_BYTES } else { MAX_FRAME_BYTES };
            open.port.frame_bytes =
                device::mtu(&egress.interface.name).map_or(open.port.frame_bytes, |mtu| mtu.min(limit) as u16);
            let opened = open.refresh(&egress, duties, links);
            if !open.has_failed
                && let Err(error) = &opened
            {
                tracing::warn!(port = name, %error, "opening the sockets for KV probes failed; retrying");
            }
            open.has_failed = opened.is_err();
        }
    }

    /// The interface and settings for sending probes from a port, or `None` if the port has no IP address.
    fn egress(&self, name: &str, used_addresses: &[IpAddr], config: &Config) -> Option<Egress> {
        if let Some(device) = self.device(name) {
            let traffic_class = config.nics.traffic_class.or(device.verbs.traffic_class).unwrap_or(0);
            return Some(Egress {
                interface: device.interface.clone()?,
                is_pinned: true,
                is_rdma: true,
                traffic_class,
            });
        }
        let own = self.interfaces.iter().filter(|it| it.name == name);
        let interface = own.min_by_key(|it| !used_addresses.contains(&it.subnet.address))?.clone();
        let is_pinned = device::ambiguous(&self.interfaces, interface.subnet.address).is_some();
        Some(Egress { interface, is_pinned, is_rdma: false, traffic_class: config.nics.traffic_class.unwrap_or(0) })
    }

    fn spares_ranks(&self, name: &str, handles: &Handles, config: &Config) -> bool {
        let Some((nic, hosted)) = self.nics.iter().find(|nic| nic.name == name).zip(handles.hosted.as_ref()) else {
            return false;
        };
        let specs = config.hosted_engines();
        let mut users = 0;
        let mut all = 0;
        for (spec, engine) in specs.iter().zip(hosted.report().engines()) {
            let layout = EngineLayout {
                listed: &spec.entry.nics,
                ranks: engine.status.ranks.len().max(1),
                is_only_engine: specs.len() == 1,
            };
            users += ranks::of_port(nic, &self.nics, layout).len();
            all += layout.ranks;
        }
        (1..all).contains(&users)
    }

    /// Opens the RDMA devices. This is slow, so the lock is not held meanwhile.
    fn open_devices(&self, handles: &Handles, config: &Config) {
        for (name, (is_up, device)) in &self.rdma {
            let Some(mut verbs) = device.as_ref().map(|it| it.verbs.clone()) else { continue };
            verbs.traffic_class = config.nics.traffic_class.or(verbs.traffic_class);
            let address = handles.kv_network.lock().ports.get(name).and_then(|open| open.port.address());
            let settings = rdma::Settings { verbs, address };
            let is_due = handles.kv_network.lock().ports.get(name).is_some_and(|open| {
                open.verbs_attempt.as_ref().is_none_or(|(tried, at)| {
                    *tried != settings || open.fabric.is_none() && at.elapsed() >= VERBS_RETRY
                })
            });
            if !is_due || !is_up {
                continue;
            }
            let opened = rdma::open(&settings, config.has_role(Role::Decode));
            let mut state = handles.kv_network.lock();
            let Some(open) = state.ports.get_mut(name) else { continue };
            if open.verbs_attempt.is_none()
                && let Err(cause) = &opened
            {
                let effect = if open.port.subnet.is_some() {
                    "is probed only over UDP"
                } else {
                    "is not probed, as it has no IP address"
                };
                tracing::warn!(port = name, cause, "RDMA probes are not possible, so this port {effect}");
            }
            open.verbs_attempt = Some((settings, Instant::now()));
            open.port.has_verbs = opened.is_ok();
            open.fabric = opened.ok();
        }
    }
}

/// Sorts the interfaces: first those that are configured to carry KV caches, and then those that have the address of a
/// rail.
fn by_preference(interfaces: &[Interface], config: &Config) -> Vec<Interface> {
    let mut preferred = interfaces.to_vec();
    // Sort only if RDMA probes are enabled. Otherwise a configured VLAN would resolve to its RDMA port, and nothing
    // would probe it.
    if config.nics.probe_rdma {
        let named = config.kv_interfaces();
        let has_rail = |it: &Interface| config.kv_rails().any(|rail| rail.bind.ip() == it.subnet.address);
        preferred.sort_by_key(|it| (!named.contains(&it.name), !has_rail(it)));
    }
    preferred
}

#[cfg(test)]
mod tests {
    use seam_cores::kv_network::ports::Subnet;

    use super::*;

    #[test]
    fn a_port_prefers_a_named_interface_and_then_the_address_of_a_rail() {
        let interfaces =
            [("eth0", "10.0.0.1"), ("eth0.7", "10.0.7.1"), ("eth0.8", "10.0.8.1")].map(|(name, address)| Interface {
                name: name.to_owned(),
                index: 0,
                subnet: Subnet { address: address.parse().unwrap(), prefix: 24 },
            });
        let first = |rail: &str, nics: &str| {
            let text = format!(
                "[node]\nname = 'p0'\nroles = ['prefill']\n[tls]\ndev = true\nallow_insecure_dev = true\n\
                 [arena]\npath = 'x'\nsize = '64MiB'\n\
                 [[rails]]\nname = 'r0'\nbind = '{rail}:0'\n[nics]\n{nics}"
            );
            by_preference(&interfaces, &Config::from_toml(&text, "seam.toml").unwrap()).remove(0).name
        };
        assert_eq!(first("192.0.2.1", ""), "eth0");
        assert_eq!(first("10.0.7.1", ""), "eth0.7");
        assert_eq!(first("10.0.7.1", "kv = ['eth0.8']"), "eth0.8");
        assert_eq!(first("10.0.7.1", "kv = ['eth0.8']\nprobe_rdma = false"), "eth0");
    }
}
