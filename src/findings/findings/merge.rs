//! Merges the faults that all members and sensors have seen, so that each is reported once, and then words them.

use std::collections::BTreeMap;

use seam_types::diagnosis::{Diagnosis, Fault, Sensor, Topic};

use crate::text::worded;

/// A fault's evidence quotes at most this many other witnesses.
const MAX_WITNESSES: usize = 3;

/// One fault: the report that describes it best, and those that add to it.
struct Merged {
    lead: Fault,
    witnesses: Vec<Fault>,
}

/// Returns one diagnosis for each fault, those of the network first, and at most `limit` on each topic. Of two equal
/// reports, the earlier one is kept.
pub(super) fn merge(mut all: Vec<Fault>, limit: usize, now_ms: u64) -> Vec<Diagnosis> {
    // A fault can be a hint to one gateway and critical to another, so the most severe report has to come first.
    all.sort_by_cached_key(|it| {
        (!it.is_critical, it.topic == Topic::Hint, it.source.map(|source| (it.site.clone(), !it.is_lost, source)))
    });
    // The key `None` holds the faults of the network, whose sensors have different topics.
    let mut groups = BTreeMap::<Option<Topic>, Vec<Merged>>::new();
    for fault in all {
        if fault.source.is_none() && groups.values().flatten().any(|known| known.lead.is_like(&fault)) {
            continue;
        }
        let group = groups.entry(if fault.source.is_some() { None } else { Some(fault.topic) }).or_default();
        if let Some(known) = group.iter_mut().find(|known| explains(&known.lead, &fault)) {
            known.absorb(fault);
        } else if group.len() < limit {
            group.push(Merged { lead: fault, witnesses: Vec::new() });
        }
    }
    groups.into_values().flatten().map(|merged| merged.into_diagnosis(now_ms)).collect()
}

/// Whether `other` is a part or an effect of `lead`.
fn explains(lead: &Fault, other: &Fault) -> bool {
    let Some(source) = lead.source else {
        // An engine can have several verdicts of wrong output, each with an action of its own.
        return lead.topic != Topic::Output && !lead.parts.is_empty() && lead.parts == other.parts;
    };
    // Delays do not explain lost transfers, unless they come from a faulty NIC.
    let is_as_bad = lead.is_lost || !other.is_lost || source == Sensor::Nic;
    // Maintenance at one end of a path says nothing about a host that is in service.
    lead.site.contains(&other.site) && is_as_bad && lead.drained.is_empty() == other.drained.is_empty()
}

/// Whether `other`, which is about the same fault, tells an operator nothing that `known` does not.
fn repeats(known: &Fault, other: &Fault) -> bool {
    if known.source.is_none() {
        // A host's condition and a gateway both report that an engine is down or slow.
        return known.is_like(other) || matches!(known.topic, Topic::Host | Topic::Speed);
    }
    let is_other_part = known.site == other.site && known.ends != other.ends;
    known.source == other.source && known.is_lost == other.is_lost && !is_other_part && !known.has_other_cause(other)
}

impl Merged {
    fn absorb(&mut self, other: Fault) {
        self.lead.wants_drain |= other.wants_drain && other.parts == self.lead.parts;
        // As in the alert rules, the critical alert about a path replaces that about its NIC.
        if other.alert.as_deref() == Some("SeamPathQuarantined") && self.lead.source == Some(Sensor::Nic) {
            self.lead.alert.clone_from(&other.alert);
        }
        let is_known = [&self.lead].into_iter().chain(&self.witnesses).any(|known| repeats(known, &other));
        if !is_known && self.witnesses.len() < MAX_WITNESSES {
            self.witnesses.push(other);
        }
    }

    fn into_diagnosis(self, now_ms: u64) -> Diagnosis {
        let mut lead = worded(self.lead, now_ms);
        let mut evidence = vec![lead.evidence];
        for witness in self.witnesses {
            let Diagnosis { line, evidence: figures, fault, .. } = worded(witness, now_ms);
            lead.fault.is_lost |= fault.is_lost;
            evidence.push(if figures.is_empty() { line } else { format!("{line}: {figures}") });
        }
        evidence.retain(|text| !text.is_empty());
        Diagnosis { evidence: evidence.join("; "), ..lead }
    }
}
