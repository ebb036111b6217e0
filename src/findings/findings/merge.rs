//! Merges the diagnoses of all members and sensors, so that each fault is reported once.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::diagnosis::{Diagnosis, Topic};

/// A fault's evidence quotes at most this many other diagnoses.
const MAX_WITNESSES: usize = 3;

/// One fault: the diagnosis that describes it best, and those that add to it.
struct Merged {
    lead: Diagnosis,
    witnesses: Vec<Diagnosis>,
}

/// Returns one diagnosis for each fault, those of the network first, and at most `limit` on each topic. Of two equal
/// diagnoses, the earlier one is kept.
pub(super) fn merge(mut all: Vec<Diagnosis>, limit: usize) -> Vec<Diagnosis> {
    // A fault can be a hint to one gateway and critical to another, so the most severe diagnosis has to come first.
    all.sort_by_cached_key(|it| {
        let place = it.network.as_ref().map(|fault| (fault.site.clone(), !fault.is_lost, fault.sensor.clone()));
        (!it.is_critical, it.topic == Topic::Hint, place)
    });
    let mut lines = BTreeSet::new();
    // The key `None` holds the faults of the network, whose sensors have different topics.
    let mut groups = BTreeMap::<Option<Topic>, Vec<Merged>>::new();
    for diagnosis in all {
        if diagnosis.network.is_none() && !lines.insert(diagnosis.line.clone()) {
            continue;
        }
        let key = if diagnosis.network.is_some() { None } else { Some(diagnosis.topic) };
        let group = groups.entry(key).or_default();
        if let Some(known) = group.iter_mut().find(|known| explains(&known.lead, &diagnosis)) {
            known.absorb(diagnosis);
        } else if group.len() < limit {
            group.push(Merged { lead: diagnosis, witnesses: Vec::new() });
        }
    }
    groups.into_values().flatten().map(Merged::into_diagnosis).collect()
}

fn explains(lead: &Diagnosis, other: &Diagnosis) -> bool {
    match (&lead.network, &other.network) {
        // Maintenance at one end of a path says nothing about a host that is in service.
        (Some(wide), Some(narrow)) => wide.explains(narrow) && lead.drained.is_empty() == other.drained.is_empty(),
        // An engine can have several verdicts of wrong output, each with an action of its own.
        _ => lead.topic != Topic::Output && !lead.parts.is_empty() && lead.parts == other.parts,
    }
}

/// Whether `other`, which is about the same fault, tells an operator nothing that `known` does not.
fn repeats(known: &Diagnosis, other: &Diagnosis) -> bool {
    match (&known.network, &other.network) {
        (Some(wide), Some(narrow)) => {
            let is_other_part = wide.site == narrow.site && wide.part != narrow.part;
            // Each cause that probes can tell apart has its own advice.
            let is_other_cause = known.topic == Topic::KvNetwork && known.advice != other.advice;
            wide.has_same_sensor(narrow) && wide.is_lost == narrow.is_lost && !is_other_part && !is_other_cause
        }
        // A host's condition and a gateway say in different words that an engine is down or slow.
        _ => matches!(known.topic, Topic::Host | Topic::Speed),
    }
}

impl Merged {
    fn absorb(&mut self, other: Diagnosis) {
        self.lead.wants_drain |= other.wants_drain && other.parts == self.lead.parts;
        let is_known = [&self.lead].into_iter().chain(&self.witnesses).any(|known| repeats(known, &other));
        if !is_known && self.witnesses.len() < MAX_WITNESSES {
            self.witnesses.push(other);
        }
    }

    fn into_diagnosis(self) -> Diagnosis {
        let Self { mut lead, witnesses } = self;
        if let Some(fault) = &mut lead.network {
            fault.is_lost |= witnesses.iter().any(Diagnosis::loses_transfers);
        }
        let mut evidence = vec![lead.evidence];
        for Diagnosis { line, evidence: figures, .. } in witnesses {
            evidence.push(if figures.is_empty() { line } else { format!("{line}: {figures}") });
        }
        evidence.retain(|text| !text.is_empty());
        lead.evidence = evidence.join("; ");
        lead
    }
}
