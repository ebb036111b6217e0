//! Starts the configured rails.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use seam_config::{Config, RailConfig};
use seam_io::arena::Arena;
use seam_io::net::device::Binding;
use seam_io::net::{Endpoint, EndpointOptions, NetError, NodeIdentity, Traffic};
use seam_io::nics;
use seam_io::transport::Backend;
use seam_io::transport::fabric::{Fabric, FabricRail};
use seam_io::transport::mock::{FaultSwitch, Faulty};
use seam_io::transport::quic::QuicRail;
use seam_io::transport::verbs::{VerbsConfig, sysfs};
use seam_types::model::{BackendKind, Mover, RailRecord};

use super::{Rail, Rails};
use crate::actors::handles::Cores;
use crate::actors::ledger::{Inbound, LedgerLanding};
use crate::addresses::Addresses;
use crate::errors::StartError;
use crate::traffic::lateness::Lateness;

/// Starts the configured rails, skipping any whose backend is unavailable on this host.
///
/// # Errors
/// An address cannot be bound, fault settings are invalid, or no rail starts.
pub(crate) fn start(
    config: &Config,
    advertised: &Addresses,
    identity: &NodeIdentity,
    arena: &Arc<Arena>,
    cores: &Arc<Cores>,
    inbound: &Arc<Inbound>,
    lateness: &Lateness,
) -> Result<Rails, StartError> {
    let mut rails = BTreeMap::<_, Rail>::new();
    let mut failed = None;
    for rail in &config.rails {
        let name = rail.name.as_str().to_owned();
        let fence_max = config.transfer.fence_max;
        let landing = Arc::new(LedgerLanding {
            cores: cores.clone(),
            inbound: inbound.clone(),
            backend: rail.backend,
            fence_max,
        });
        let unbound = |source| StartError::Rail { rail: name.clone(), source };
        let endpoint = |traffic| bind(config, rail, identity, traffic).map_err(unbound);
        let (backend, endpoint, quic): (Arc<dyn Backend>, Endpoint, _) = match fabric(config, rail, arena) {
            Ok(None) => {
                let quic = Arc::new(QuicRail::on_endpoint(endpoint(Traffic::Rail)?, arena.clone(), landing));
                let lateness = lateness.clone();
                quic.report_stalls(move |start| Duration::from_micros((lateness.since(start) * 1e3) as u64));
                (quic.clone(), quic.endpoint(), Some(quic))
            }
            Ok(Some(fabric)) => {
                tracing::info!(rail = %rail.name, fabric = fabric.name(), "rail uses a transfer library");
                let rail = FabricRail::on_endpoint(endpoint(Traffic::Fabric)?, fabric, arena.clone(), landing);
                let endpoint = rail.endpoint();
                (Arc::new(rail), endpoint, None)
            }
            Err(detail) => {
                tracing::error!(
                    rail = %rail.name, backend = %rail.backend, %detail,
                    "rail failed to start; skipping it"
                );
                failed = Some(StartError::Backend { rail: name, detail });
                continue;
            }
        };
        let (backend, faults) = with_faults(rail, backend)?;
        let (nic, device_gbps) = device(config, rail, advertised).map_or((None, None), |(nic, gbps)| (Some(nic), gbps));
        if let Some(gbps) = device_gbps {
            tracing::info!(rail = %rail.name, gbps, "rail uses the bandwidth of its device");
        }
        if rail.backend == BackendKind::Verbs
            && nic.is_some()
            && rails.values().any(|it| it.kind == rail.backend && it.nic == nic)
        {
            tracing::warn!(rail = %rail.name, port = nic, "another rail uses the same RDMA port; set rails.verbs.device");
        }
        rails.insert(
            rail.name.clone(),
            Rail { quic, device_gbps, nic, ..Rail::new(rail.backend, backend, faults, Some(endpoint)) },
        );
    }
    match failed {
        Some(error) if rails.is_empty() => Err(error),
        _ => Ok(Rails(Arc::new(rails))),
    }
}

/// Opens a rail's endpoint. If the engines transfer the KV caches themselves, this succeeds even if this host lacks the
/// rail's address. The missing address is reported as a fault, but the agent still starts, so that gateways can use its
/// engine.
fn bind(config: &Config, rail: &RailConfig, identity: &NodeIdentity, traffic: Traffic) -> Result<Endpoint, NetError> {
    let options = EndpointOptions { segmentation_offload: rail.segmentation_offload };
    match Endpoint::bind_with(rail.bind, identity, traffic, options) {
        Err(NetError::Bind { source, .. })
            if source.kind() == ErrorKind::AddrNotAvailable && config.transfer.mover == Mover::Engine =>
        {
            tracing::warn!(rail = %rail.name, address = %rail.bind.ip(), "rail is down until this host has its address");
            Endpoint::bind_as(rail.bind, identity, traffic, options, Binding::Free)
        }
        bound => bound,
    }
}

fn verbs_config(rail: &RailConfig) -> VerbsConfig {
    sysfs::at_address(Path::new("/"), rail.verbs.clone().unwrap_or_default(), rail.bind.ip())
}

/// The name of a rail's port, and its rate unless a bandwidth is configured.
fn device(config: &Config, rail: &RailConfig, advertised: &Addresses) -> Option<(String, Option<f64>)> {
    let needs_rate = rail.bandwidth_gbps.is_none();
    match rail.backend {
        // Report no device for the default rail. That rail uses the mesh's address, which is often on a management
        // network that does not carry the engines' KV caches.
        _ if rail.is_implied => None,
        BackendKind::Quic => {
            let address = if rail.bind.ip().is_unspecified() { advertised.rails.get(&rail.name) } else { None };
            let (name, gbps) = nics::port_of_address(&config.nics.sysfs, address.unwrap_or(&rail.bind).ip())?;
            Some((name, if needs_rate { gbps } else { None }))
        }
        BackendKind::Verbs => {
            let verbs = verbs_config(rail);
            // Choosing a port reads every GID table, so skip that if both the device and the bandwidth are configured.
            // Port 1 is a safe default, because only old cards have a second port on one device.
            if !needs_rate && let Some(device) = verbs.device.as_ref() {
                return Some((nics::port_name(device, verbs.port.unwrap_or(1).into()), None));
            }
            let port = sysfs::choose(Path::new("/"), &verbs).ok()?.port;
            let gbps = if needs_rate { port.gbps() } else { None };
            Some((nics::port_name(&port.device, port.number.into()), gbps))
        }
        // NIXL and UCX choose their own devices.
        BackendKind::Mock | BackendKind::Nixl | BackendKind::Ucx => None,
    }
}

/// Starts a rail's transfer library. Returns `None` for a rail that uses QUIC.
fn fabric(config: &Config, rail: &RailConfig, arena: &Arc<Arena>) -> Result<Option<Arc<dyn Fabric>>, String> {
    match rail.backend {
        BackendKind::Quic | BackendKind::Mock => Ok(None),
        #[cfg(feature = "nixl")]
        BackendKind::Nixl => {
            let options = rail.nixl.clone().unwrap_or_default();
            let receives = config.has_role(seam_types::model::Role::Decode);
            let nixl = seam_io::transport::nixl::Nixl::start(&config.node.name, &options, receives, arena.clone());
            nixl.map(|nixl| Some(Arc::new(nixl) as Arc<dyn Fabric>)).map_err(|error| error.to_string())
        }
        #[cfg(feature = "verbs")]
        BackendKind::Verbs => {
            let options = verbs_config(rail);
            let receives = config.has_role(seam_types::model::Role::Decode);
            let address = Some(rail.bind.ip());
            let verbs = seam_io::transport::verbs::Verbs::start_at(&options, address, receives, arena.clone());
            verbs.map(|verbs| Some(Arc::new(verbs) as Arc<dyn Fabric>)).map_err(|error| error.to_string())
        }
        #[cfg(feature = "ucx")]
        BackendKind::Ucx => {
            let options = rail.ucx.clone().unwrap_or_default();
            let receives = config.has_role(seam_types::model::Role::Decode);
            let expected = seam_io::transport::ucx::Expected {
                rail: rail.name.as_str().to_owned(),
                bandwidth_gbps: rail.bandwidth_gbps(),
            };
            let ucx = seam_io::transport::ucx::Ucx::start(&options, receives, expected, arena.clone());
            ucx.map(|ucx| Some(Arc::new(ucx) as Arc<dyn Fabric>)).map_err(|error| error.to_string())
        }
        // Config validation has already refused this.
        #[allow(unreachable_patterns, reason = "a build with every feature has them all")]
        backend => {
            let _ = (config, arena);
            Err(format!("{backend} is not available in this build"))
        }
    }
}

/// Wraps a backend in a fault injector, if the configuration allows faults.
fn with_faults(
    rail: &RailConfig,
    backend: Arc<dyn Backend>,
) -> Result<(Arc<dyn Backend>, Option<FaultSwitch>), StartError> {
    if rail.backend != BackendKind::Mock && !rail.allow_faults {
        return Ok((backend, None));
    }
    let switch = FaultSwitch::new();
    let invalid = |source| StartError::Faults { rail: rail.name.as_str().to_owned(), source };
    switch.set(rail.faults.clone()).map_err(invalid)?;
    Ok((Arc::new(Faulty::new(backend, switch.clone())), Some(switch)))
}

/// The records to publish for the rails that started.
pub(crate) fn records(config: &Config, rails: &Rails, advertised: &Addresses) -> Vec<RailRecord> {
    let record = |rail: &RailConfig| {
        let started = rails.get(&rail.name)?;
        let address = advertised.rails.get(&rail.name).map(|addr| {
            let bound = || started.endpoint.as_ref().map_or(0, |endpoint| endpoint.local_addr().port());
            SocketAddr::new(addr.ip(), if addr.port() == 0 { bound() } else { addr.port() }).to_string()
        });
        Some(RailRecord {
            name: rail.name.clone(),
            group: rail.group.clone(),
            backend: rail.backend,
            address: address.unwrap_or_else(|| started.backend.address()),
            bandwidth_gbps: started.device_gbps.unwrap_or(rail.bandwidth_gbps()),
        })
    };
    config.rails.iter().filter_map(record).collect()
}
