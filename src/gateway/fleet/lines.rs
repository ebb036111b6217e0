//! Requests that wait for room: one line for each model and urgency, in the order in which they came.

use std::collections::{BTreeMap, BTreeSet};

use crate::core::Mono;

/// Requests of one urgency that may wait. Each has its own, so that batch work takes nobody else's.
const MAX_WAITING: usize = 8_192;
/// So many at the head of a line look for room: each look goes through all hosts.
const LOOKING: usize = 256;
/// For so long after somebody has waited in vain a line counts as hopeless, in milliseconds.
const HOPELESS_MS: u64 = 3_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    urgency: u8,
    model: Option<String>,
}

/// A request's place in its line, which it keeps however often it steps out to look for room.
#[derive(Clone, Debug, Default)]
pub(in crate::gateway) struct Ticket {
    line: Line,
    number: u64,
}

#[derive(Clone, Debug, Default)]
pub(in crate::gateway) struct Lines {
    /// None is empty.
    waiting: BTreeMap<Line, BTreeSet<u64>>,
    hopeless_until: BTreeMap<Line, Mono>,
    tickets: u64,
}

impl Lines {
    pub(in crate::gateway) fn ticket(&mut self, model: Option<String>, urgency: u8) -> Ticket {
        self.tickets += 1;
        Ticket { line: Line { urgency, model }, number: self.tickets }
    }

    /// False if as many wait as may.
    pub(in crate::gateway) fn enter(&mut self, ticket: &Ticket) -> bool {
        let alike = self.waiting.iter().filter(|(line, _)| line.urgency == ticket.line.urgency);
        alike.map(|(_, waiting)| waiting.len()).sum::<usize>() < MAX_WAITING
            && self.waiting.entry(ticket.line.clone()).or_default().insert(ticket.number)
    }

    pub(in crate::gateway) fn leave(&mut self, ticket: &Ticket) {
        if self.waiting.get_mut(&ticket.line).is_some_and(|line| line.remove(&ticket.number) && line.is_empty()) {
            self.waiting.remove(&ticket.line);
        }
    }

    /// It has waited for as long as it may: more come than leave, and this is no burst that passes.
    pub(in crate::gateway) fn in_vain(&mut self, now: Mono, ticket: &Ticket) {
        self.hopeless_until.retain(|_, until| *until > now);
        self.hopeless_until.insert(ticket.line.clone(), now.plus_ms(HOPELESS_MS));
    }

    pub(in crate::gateway) fn is_hopeless(&self, now: Mono, ticket: &Ticket) -> bool {
        self.hopeless_until.get(&ticket.line).is_some_and(|until| *until > now)
    }

    /// Whether its turn is so far off that it need not look.
    pub(in crate::gateway) fn is_far_back(&self, ticket: &Ticket) -> bool {
        self.waiting.get(&ticket.line).is_some_and(|line| line.range(..ticket.number).nth(LOOKING).is_some())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn has_more_urgent(&self, ticket: &Ticket) -> bool {
        self.waiting.last_key_value().is_some_and(|(line, _)| line.urgency > ticket.line.urgency)
    }

    /// Whether at least `count` stand before it whose models compete with its own.
    pub(super) fn has_before(&self, ticket: &Ticket, count: u64, competes: impl Fn(Option<&str>) -> bool) -> bool {
        let urgency = ticket.line.urgency;
        let lines = self.waiting.iter().filter(|(line, _)| line.urgency >= urgency && competes(line.model.as_deref()));
        let before = lines
            .flat_map(|(line, waiting)| waiting.range(..if line.urgency > urgency { u64::MAX } else { ticket.number }));
        before.zip(0..count).count() as u64 == count
    }
}
