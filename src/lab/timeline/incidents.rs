//! The incidents in agents' journals: gray paths, members that were gone, and operators' overrides.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::diagnosis::names;
use seam_types::model::{NodeName, PathState};

use super::Timeline;
use crate::replay::routing::{Incident, IncidentKind, PostMortem};

/// The agents of a mesh that is being stopped see each other leave for at most this many milliseconds.
const STOPPING_MS: u64 = 5_000;

/// A time in which some agents have seen the same trouble, in milliseconds since the Unix epoch.
struct Period<'a> {
    from_ms: u64,
    to_ms: u64,
    is_ongoing: bool,
    observers: BTreeSet<&'a NodeName>,
}

impl Timeline {
    /// Adds what the agents have recorded to the report on their gateways.
    pub fn add_to(&self, report: &mut PostMortem) {
        let facts = &self.facts;
        let Some(covered_ms) = facts.within else { return };
        let mut incidents = Vec::new();
        let mut gray = BTreeMap::<&NodeName, Vec<Period<'_>>>::new();
        for lane in &facts.lanes {
            let changes = lane.changes.iter().map(|(at, state)| (*at, state.is_some_and(PathState::is_degraded)));
            let periods = periods(changes, &lane.observer, self.end_of(lane.incarnation));
            gray.entry(&lane.path.destination).or_default().extend(periods);
        }
        for (host, periods) in gray {
            for period in joined(periods) {
                let text = format!("the network from {} to {host} was gray", names(&period.observers));
                incidents.push(period.incident(IncidentKind::GrayPaths, host, text));
            }
        }
        for (name, member) in &facts.members {
            let mut absences = Vec::new();
            for (observer, seen) in &member.seen {
                let changes = seen.changes.iter().map(|(at, is_here)| (*at, *is_here == Some(false)));
                absences.extend(periods(changes, observer, self.end_of(seen.incarnation)));
            }
            absences.retain(|it| !it.is_ongoing || it.to_ms - it.from_ms > STOPPING_MS);
            for period in joined(absences) {
                incidents.push(period.incident(IncidentKind::Absence, name, format!("the member {name} was gone")));
            }
        }
        for ((observer, target), spans) in &facts.overrides {
            for span in spans {
                let text = format!("{target} was overridden to {}: {}", span.state, span.reason);
                incidents.push(Incident::event(observer, span.from, text));
            }
        }
        incidents.retain(|it| it.from_ms <= facts.requested.to && it.to_ms >= facts.requested.from);
        report.add(covered_ms, incidents);
    }

    /// The time up to which an incarnation's journal has been read.
    fn end_of(&self, incarnation: usize) -> u64 {
        self.facts.incarnations.get(incarnation).map_or(0, |it| it.last.min(self.facts.requested.to))
    }
}

impl Period<'_> {
    fn incident(&self, kind: IncidentKind, subject: &NodeName, text: String) -> Incident {
        let Self { from_ms, to_ms, is_ongoing, .. } = *self;
        let observers = self.observers.iter().copied().cloned().collect();
        Incident { kind, subject: subject.to_string(), from_ms, to_ms, is_ongoing, text, observers }
    }
}

/// The periods of trouble that one agent has seen. Each change has its time, and whether there is trouble from then on.
fn periods(changes: impl Iterator<Item = (u64, bool)>, observer: &NodeName, end_ms: u64) -> Vec<Period<'_>> {
    let mut all = Vec::<Period<'_>>::new();
    for (at, has_trouble) in changes {
        match all.last_mut().filter(|it| it.is_ongoing) {
            Some(open) if !has_trouble => {
                open.to_ms = at;
                open.is_ongoing = false;
            }
            None if has_trouble => {
                all.push(Period { from_ms: at, to_ms: end_ms.max(at), is_ongoing: true, observers: [observer].into() });
            }
            _ => {}
        }
    }
    all
}

/// Makes one period of those that overlap.
fn joined(mut periods: Vec<Period<'_>>) -> Vec<Period<'_>> {
    periods.sort_by_key(|it| it.from_ms);
    let mut all = Vec::<Period<'_>>::new();
    for mut period in periods {
        let Some(known) = all.last_mut().filter(|known| period.from_ms <= known.to_ms) else {
            all.push(period);
            continue;
        };
        known.observers.append(&mut period.observers);
        if period.to_ms > known.to_ms {
            known.to_ms = period.to_ms;
            known.is_ongoing = period.is_ongoing;
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_several_agents_see_at_the_same_time_is_one_period() {
        let [p0, p1] = ["p0", "p1"].map(|name| name.parse::<NodeName>().unwrap());
        let mut all = periods([(0, false), (10, true), (12, true), (20, false), (50, true)].into_iter(), &p0, 60);
        all.extend(periods([(11, true), (25, false)].into_iter(), &p1, 60));
        let found = joined(all).into_iter().map(|it| (it.from_ms, it.to_ms, it.is_ongoing, names(it.observers)));
        assert_eq!(Vec::from_iter(found), [(10, 25, false, "p0, p1".to_owned()), (50, 60, true, "p0".to_owned())]);
    }
}
