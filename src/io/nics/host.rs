//! Polls a host's NICs: reads them, maps them to GPUs, and checks them for faults.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use seam_cores::nics::{Monitor, Nic, Reading};
use seam_types::core::Now;

use super::inventory::{Inventory, missing_port};
use super::topology::{self, PlacedPort};
use super::{Reader, Selection, ordinals};

/// The state of a host's NICs that is kept between polls.
#[derive(Default)]
pub struct HostNics {
    reader: Reader,
    monitor: Monitor,
    inventory: Inventory,
    /// The RDMA ports with their PCI locations, in two lists. The first has the ports that have been up or that an
    /// operator has listed, and the second has the rest.
    placed: [Vec<PlacedPort>; 2],
    /// Placeholders for ports that the PCIe topology suggests a GPU should have, but that this agent has never seen.
    gaps: Vec<PlacedPort>,
    /// The GPUs that each port or placeholder serves.
    gpus: BTreeMap<String, Vec<u16>>,
    /// The PCI folder of each GPU.
    gpu_folders: Vec<PathBuf>,
}

impl HostNics {
    /// Polls the NICs and returns their status. This call blocks, because drivers query the firmware for some counters.
    /// The ports in `required` are expected to be up.
    pub fn update(&mut self, now: Now, sysfs: &Path, selection: &Selection, required: &[String]) -> Vec<Nic> {
        let mut readings = self.reader.read(sysfs, selection);
        self.inventory.update(sysfs, selection, required, &mut readings);
        self.tie_to_gpus(sysfs, &readings, required);
        let rdma_layer =
            readings.iter().filter(|it| self.inventory.contains(&it.name)).find_map(|it| it.rdma_layer.clone());
        if !self.gaps.is_empty() && !self.inventory.has_virtual_functions() {
            let names = unexplained_gaps(sysfs, &self.gaps, &selection.ignored, &readings);
            readings.extend(names.into_iter().map(|name| missing_port(name, rdma_layer.clone())));
        }
        // Clear the model of each port that does not serve GPUs over RDMA, so that it is not compared with other ports.
        // Such ports belong to storage and management networks, which run at their own rates.
        if rdma_layer.is_some() {
            for port in &mut readings {
                let serves_gpus = self.gpus.is_empty() || self.gpus.contains_key(&port.name);
                port.model.take_if(|_| port.rdma_layer.is_none() || !serves_gpus);
            }
        }
        let required = Vec::from_iter(required.iter().chain(self.gpus.keys()).cloned());
        let mut nics = self.monitor.update(now, &readings, &required);
        // Read the GPUs' device ordinals at every poll. Loading the GPU driver or partitioning a GPU can change them,
        // even though the ports stay the same.
        let ordinals = ordinals::read(sysfs, &self.gpu_folders).unwrap_or_default();
        for nic in &mut nics {
            nic.gpus = self.gpus.get(&nic.name).cloned().unwrap_or_default();
            nic.gpu_ordinals =
                nic.gpus.iter().filter_map(|gpu| ordinals.get(usize::from(*gpu))).flatten().copied().collect();
        }
        self.inventory.record_verdicts(&nics);
        nics
    }

    /// Maps the ports to GPUs. The PCIe tree is walked only if the ports have changed.
    fn tie_to_gpus(&mut self, sysfs: &Path, readings: &[Reading], required: &[String]) {
        let placed = readings.iter().filter(|port| port.rdma_layer.is_some()).filter_map(|Reading { name, .. }| {
            Some((name.clone(), self.inventory.place(name).or_else(|| topology::place(sysfs, name))?))
        });
        let (in_use, unused): (Vec<_>, Vec<_>) = placed.partition(|(name, _)| self.inventory.contains(name));
        if self.placed.each_ref() != [&in_use, &unused] {
            self.gaps = topology::gaps(sysfs, &in_use, &unused);
            // If the number of required ports that match no device equals the number of placeholders, those ports are
            // probably the missing ones. In that case, give their names to the placeholders.
            let unknown = BTreeSet::from_iter(
                required.iter().filter(|name| !self.inventory.contains(name) && !exists(sysfs, name)),
            );
            if unknown.len() == self.gaps.len() {
                self.gaps.iter_mut().zip(unknown).for_each(|((placeholder, _), name)| placeholder.clone_from(name));
            }
            self.gpus = topology::nearest_gpus(sysfs, &[in_use.as_slice(), &self.gaps].concat(), &unused);
            self.gpu_folders = topology::gpus(sysfs).collect();
            self.placed = [in_use, unused];
        }
    }
}

/// Returns the names of the placeholders in `gaps`, except those that stand for a port that the operator ignores. An
/// ignored port that no longer exists has no PCI location to match. It is taken to explain one placeholder if its name,
/// apart from the digits, equals that of one of the host's RDMA ports.
fn unexplained_gaps(sysfs: &Path, gaps: &[PlacedPort], ignored: &[String], ports: &[Reading]) -> Vec<String> {
    let stem = |name: &str| name.replace(char::is_numeric, "");
    let is_rdma_name =
        |name: &str| ports.iter().any(|port| port.rdma_layer.is_some() && stem(&port.name) == stem(name));
    let removed = ignored.iter().filter(|name| is_rdma_name(name) && !exists(sysfs, name)).count();
    let places = Vec::from_iter(ignored.iter().filter_map(|name| topology::place(sysfs, name)));
    let open = gaps
        .iter()
        .filter(|(name, gap)| !ignored.contains(name) && !places.iter().any(|place| topology::are_near(place, gap)));
    open.skip(removed).map(|(name, _)| name.clone()).collect()
}

fn exists(sysfs: &Path, port: &str) -> bool {
    topology::place(sysfs, port).is_some() || sysfs.join("class/net").join(port).exists()
}

#[cfg(test)]
mod tests;
