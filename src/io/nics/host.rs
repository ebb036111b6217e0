//! One round over a host's NICs: reads them, ties them to GPUs, and has them judged.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::{Reader, Selection, topology};
use crate::base::core::Now;
use crate::cores::nics::{Monitor, Nic};

/// What is known about a host's NICs from earlier rounds.
#[derive(Default)]
pub(crate) struct HostNics {
    reader: Reader,
    monitor: Monitor,
    /// The RDMA ports that have been up, or that an operator has listed.
    in_use: BTreeSet<String>,
    /// The GPUs of each of them.
    gpus: BTreeMap<String, Vec<u16>>,
}

impl HostNics {
    /// Blocks, because drivers ask the firmware for some counters. The ports in `required` are meant to be up.
    pub(crate) fn update(&mut self, now: Now, sysfs: &Path, selection: &Selection, required: &[String]) -> Vec<Nic> {
        let mut readings = self.reader.read(sysfs, selection);
        let (mut in_use, mut unused) = (Vec::new(), Vec::new());
        for port in readings.iter().filter(|port| port.rdma_layer.is_some()) {
            let is_used = port.is_up || self.in_use.contains(&port.name) || required.contains(&port.name);
            if is_used { &mut in_use } else { &mut unused }.push(port.name.clone());
        }
        if self.in_use != BTreeSet::from_iter(in_use.iter().cloned()) {
            self.gpus = topology::nearest_gpus(sysfs, &in_use, &unused);
            self.in_use = BTreeSet::from_iter(in_use);
        }
        // Storage and management networks have rates of their own, so their ports are compared with no others.
        for port in readings.iter_mut().filter(|_| !self.in_use.is_empty()) {
            let serves_gpus = self.gpus.is_empty() || self.gpus.contains_key(&port.name);
            port.model.take_if(|_| port.rdma_layer.is_none() || !serves_gpus);
        }
        let required =
            Vec::from_iter(required.iter().chain(self.gpus.keys().filter(|it| unused.contains(it))).cloned());
        let mut nics = self.monitor.update(now, &readings, &required);
        nics.iter_mut().for_each(|nic| nic.gpus = self.gpus.get(&nic.name).cloned().unwrap_or_default());
        nics
    }
}

#[cfg(test)]
mod tests;
