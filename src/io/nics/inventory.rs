//! Remembers a host's ports and their PCI locations, because a firmware crash removes a device from sysfs.
//!
//! A port that vanishes is reported as missing if it may carry KV caches or had a fault. It stays missing until it
//! returns, is replaced or is ignored. Other ports that vanish are forgotten, because a device also leaves sysfs when
//! it is assigned to a container.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use seam_cores::nics::{Nic, Reading};

use super::{MAX_PORTS, Selection, is_virtual_function, topology};

/// The ports that have been up or are required, by name.
#[derive(Default)]
pub(super) struct Inventory(BTreeMap<String, Entry>);

struct Entry {
    rdma_layer: Option<String>,
    /// The port's folder under `class`.
    folder: PathBuf,
    /// The folder of its PCI device.
    place: Option<PathBuf>,
    /// Whether the port is a virtual function or a bond, which software can create and remove.
    is_virtual: bool,
    /// Whether the port may carry KV caches or has a fault, and so must be reported if it vanishes.
    matters: bool,
}

impl Entry {
    fn read(sysfs: &Path, port: &Reading) -> Self {
        let (name, number) = port.name.split_once(':').unwrap_or((&port.name, "1"));
        let is_rdma = port.rdma_layer.is_some();
        let device = sysfs.join(if is_rdma { "class/infiniband" } else { "class/net" }).join(name);
        Self {
            rdma_layer: port.rdma_layer.clone(),
            place: device.join("device").canonicalize().ok(),
            is_virtual: is_virtual_function(&device) || device.join("bonding").exists(),
            folder: if is_rdma { device.join("ports").join(number) } else { device },
            matters: false,
        }
    }

    /// Identifies the port's card: its PCI folder without the function number.
    fn card(&self) -> Option<PathBuf> {
        self.place.as_ref().map(|place| place.with_extension(""))
    }

    /// Whether this port can be the replacement for `old`. When an RDMA port vanishes and its plain network device
    /// remains, that device does not count as a replacement.
    fn replaces(&self, old: &Self) -> bool {
        let places = self.place.as_ref().zip(old.place.as_ref());
        self.is_virtual == old.is_virtual
            && (self.rdma_layer.is_some() || old.rdma_layer.is_none())
            && places.is_some_and(|(new, old)| topology::are_near(new, old))
    }
}

impl Inventory {
    /// Records the existing `ports` in the inventory, and adds a reading to `ports` for each known port that is
    /// missing.
    pub(super) fn update(
        &mut self,
        sysfs: &Path,
        selection: &Selection,
        required: &[String],
        ports: &mut Vec<Reading>,
    ) {
        let is_read = |name: &String| ports.iter().any(|port| port.name == *name);
        for port in ports.iter().filter(|port| port.is_up || required.contains(&port.name)) {
            let entry = Entry::read(sysfs, port);
            // Keep the known entry if the port's PCI location is unchanged or unreadable. The location is unreadable
            // while a device is being removed.
            if self.0.get(&port.name).is_some_and(|known| entry.place.is_none() || known.place == entry.place) {
                continue;
            }
            let is_replaced =
                |name: &String, old: &Entry| !is_read(name) && !required.contains(name) && entry.replaces(old);
            // Treat a new port as the replacement for one card whose ports are missing, preferably the card in the same
            // slot. Forget all of that card's missing ports, because a hardware bond merges a card's ports into one.
            let cards = self.0.iter().filter(|(name, old)| is_replaced(name, old)).map(|(_, old)| old.card());
            if let Some(card) = cards.min_by_key(|card| *card != entry.card()) {
                self.0.retain(|name, old| !is_replaced(name, old) || old.card() != card);
            }
            if self.0.len() < 2 * MAX_PORTS {
                self.0.insert(port.name.clone(), entry);
            }
        }
        self.0.retain(|name, entry| {
            let is_expected = required.contains(name) || entry.matters && selection.includes(name, || entry.is_virtual);
            // Keep a port that has no reading only if it is expected and its sysfs folder is gone too; it is then
            // reported as missing. A port that has joined a bond also has no reading, but still has its folder.
            is_read(name) || is_expected && !selection.ignored.contains(name) && !entry.folder.exists()
        });
        for (name, entry) in &self.0 {
            if ports.iter().all(|port| port.name != *name) {
                // Insert the port at its usual position, because the ports of two hosts may be paired by position.
                let position = ports.iter().take_while(|port| port.rdma_layer.is_some() && port.name < *name).count();
                ports.insert(position, missing_port(name.clone(), entry.rdma_layer.clone()));
            }
        }
    }

    /// Records which of these ports must be reported if they vanish.
    pub(super) fn record_verdicts(&mut self, nics: &[Nic]) {
        let has_topology = nics.iter().any(|nic| !nic.gpus.is_empty());
        for nic in nics {
            if let Some(entry) = self.0.get_mut(&nic.name) {
                let may_carry_kv = if has_topology { !nic.gpus.is_empty() } else { nic.may_carry_kv(nics) };
                entry.matters = may_carry_kv || nic.fault.is_some();
            }
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The last known folder of a port's PCI device.
    pub(super) fn place(&self, name: &str) -> Option<PathBuf> {
        self.0.get(name)?.place.clone()
    }

    /// Whether any RDMA port is a virtual function. If so, the caller does not expect a port for every GPU, because a
    /// pod gets virtual functions only for its own GPUs.
    pub(super) fn has_virtual_functions(&self) -> bool {
        self.0.values().any(|entry| entry.rdma_layer.is_some() && entry.is_virtual)
    }
}

pub(super) fn missing_port(name: String, rdma_layer: Option<String>) -> Reading {
    Reading { name, rdma_layer, is_missing: true, ..Reading::default() }
}
