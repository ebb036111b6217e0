//! Locates the faults that probes have found on the KV network. An agent probes only its own links, so it cannot tell
//! that other senders have the same trouble.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::kv_network::report::fault_line;
use seam_types::diagnosis::{Diagnosis, NetworkFault, Sensor, Site, names};
use seam_types::model::NodeName;

use crate::Cell;

/// Moves each fault that most senders see to the site that they have in common. `rows` are the paths of all senders.
pub(super) fn locate(all: &mut [Diagnosis], rows: &[&[Cell]]) {
    let mut witnesses = BTreeMap::<(Site, bool), BTreeSet<NodeName>>::new();
    for (wider, is_lost, sender) in all.iter().filter_map(wider_site) {
        witnesses.entry((wider, is_lost)).or_default().insert(sender);
    }
    witnesses.retain(|(site, _), senders| senders.len() >= 2 && 2 * senders.len() > count_senders(site, rows));
    for diagnosis in all {
        if let Some((site, is_lost, _)) = wider_site(diagnosis)
            && let Some(senders) = witnesses.get(&(site.clone(), is_lost))
            && let Some(NetworkFault { sensor: Sensor::KvProbes { symptom }, .. }) = diagnosis.network.take()
        {
            diagnosis.line = fault_line(&site, &symptom);
            diagnosis.evidence += &format!(", as seen by {}", names(senders));
            let fault = NetworkFault::new(site, Sensor::KvProbes { symptom }, is_lost);
            *diagnosis = std::mem::take(diagnosis).in_network(fault);
        }
    }
}

/// For a fault that probes have found: where it lies if other senders have it too, whether it loses transfers, and who
/// has found it. A drained host is no witness.
fn wider_site(diagnosis: &Diagnosis) -> Option<(Site, bool, NodeName)> {
    let NetworkFault { site, sensor: Sensor::KvProbes { .. }, is_lost, .. } = diagnosis.network.as_ref()? else {
        return None;
    };
    match site {
        Site::Pair { from, .. } | Site::From(from) if diagnosis.drained.contains(from) => None,
        Site::Pair { from, to } => Some((Site::To(to.clone()), *is_lost, from.clone())),
        Site::From(from) => Some((Site::Most, *is_lost, from.clone())),
        _ => None,
    }
}

fn count_senders(site: &Site, rows: &[&[Cell]]) -> usize {
    match site {
        Site::To(host) => rows.iter().filter(|row| row.iter().any(|cell| cell.to == *host)).count(),
        _ => rows.len(),
    }
}
