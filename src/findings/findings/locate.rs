//! Locates the faults that probes have found on the KV network. An agent probes only its own links, so it cannot tell
//! that other senders have the same trouble.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::diagnosis::{Ends, Fault, Sensor, Site, names};
use seam_types::model::NodeName;

use crate::Row;

/// Moves each fault that most senders see to the site that they have in common. `rows` are the paths of all senders.
pub(super) fn locate(all: &mut [Fault], rows: &[Row]) {
    let mut witnesses = BTreeMap::<(Site, bool), BTreeSet<NodeName>>::new();
    for fault in &*all {
        if let Some((site, sender)) = wider_site(fault) {
            witnesses.entry((site, fault.is_lost)).or_default().insert(sender.clone());
        }
    }
    witnesses.retain(|(site, _), senders| senders.len() >= 2 && 2 * senders.len() > count_senders(site, rows));
    for fault in all {
        if let Some((site, _)) = wider_site(fault)
            && let Some(senders) = witnesses.get(&(site.clone(), fault.is_lost))
        {
            fault.figures += &format!(", as seen by {}", names(senders));
            fault.parts = site.hosts().into_iter().cloned().collect();
            fault.site = site;
            fault.ends = Ends::default();
        }
    }
}

/// For a fault that probes have found: where it lies if other senders have it too, and who has found it. A drained host
/// is no witness.
fn wider_site(fault: &Fault) -> Option<(Site, &NodeName)> {
    match &fault.site {
        _ if fault.source != Some(Sensor::KvProbes) => None,
        Site::Pair { from, .. } | Site::From(from) if fault.drained.contains(from) => None,
        Site::Pair { from, to } => Some((Site::To(to.clone()), from)),
        Site::From(from) => Some((Site::Most, from)),
        _ => None,
    }
}

fn count_senders(site: &Site, rows: &[Row]) -> usize {
    match site {
        Site::To(host) => rows.iter().filter(|row| row.cells.iter().any(|cell| cell.to == *host)).count(),
        _ => rows.len(),
    }
}
