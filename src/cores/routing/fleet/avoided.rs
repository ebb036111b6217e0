//! Lists the unhealthy endpoints that a choice skipped, for `explain`.

use std::fmt::Write as _;

use super::breaker::Key;
use super::target::Purpose;
use super::{EndpointId, Fleet};
use crate::base::core::Mono;
use crate::base::model::Role;
use crate::cores::routing::Demand;

/// The maximum number of endpoints that one explanation names.
const MAX_NAMED: usize = 3;

impl Fleet {
    /// Appends the unhealthy endpoints that could serve this purpose, other than `chosen`, to `text`.
    pub(super) fn describe_avoided(
        &self,
        now: Mono,
        demand: &Demand,
        purpose: Purpose,
        chosen: EndpointId,
        text: &mut String,
    ) {
        let role = if purpose == Purpose::Prefill { Role::Prefill } else { Role::Decode };
        let mut count = 0;
        let mut add = |what: std::fmt::Arguments<'_>| {
            count += 1;
            // Writing to a string cannot fail.
            let _ = match count {
                1 => write!(text, "; avoided {what}"),
                2..=MAX_NAMED => write!(text, ", {what}"),
                _ => Ok(()),
            };
        };
        for engine in self.engines.iter().filter(|it| it.has_role(role) && !it.is_removed() && it.serves(demand)) {
            let name = &engine.contact.name;
            if engine.status.state.is_down() {
                add(format_args!("{name} ({})", engine.status.state.as_str()));
                continue;
            }
            if engine.id != chosen.engine && self.breakers.is_open(now, Key::Engine(engine.id)) {
                add(format_args!("{name} (ejected)"));
                continue;
            }
            for (id, rank) in engine.ranks().filter(|(id, _)| *id != chosen) {
                let problem = match rank.state {
                    state if state.is_down() => state.as_str(),
                    _ if self.breakers.is_open(now, Key::Rank(id)) => "ejected",
                    _ if rank.silence.is_silent() => "silent",
                    _ if rank.is_slow && role == Role::Decode => "slow",
                    _ if rank.nic_us > 0 && purpose != Purpose::Aggregated => {
                        engine.status.nic_fault(id.rank).map_or("", |fault| &fault.text)
                    }
                    _ => continue,
                };
                match rank.global_rank.filter(|_| engine.endpoints.len() > 1) {
                    Some(rank) => add(format_args!("{name} rank {rank} ({problem})")),
                    None => add(format_args!("{name} ({problem})")),
                }
            }
        }
        if count > MAX_NAMED {
            let _ = write!(text, " and {} more", count - MAX_NAMED);
        }
    }
}
