//! The KV paths between prefill and decode ranks. The data flows one way:
//!
//! ```text
//! handovers, tests ─▶ timing.rs ─▶ sampling.rs ─▶ evidence.rs ─┬─▶ admission.rs, costs.rs: placement, by class
//! engines' metrics ─▶ polls.rs     transfer.rs    blame.rs     ├─▶ schedule.rs: tests, where the estimate is unsure
//!                                  baseline.rs    estimate.rs  └─▶ findings.rs, report.rs: status, GFS, agents
//!                     other gateways ─▶ sharing.rs ──┘
//! ```

mod admission;
mod avoidance;
mod baseline;
mod blame;
mod budget;
mod copies;
mod costs;
mod estimate;
mod evidence;
mod findings;
mod handshakes;
mod late;
mod matrix;
mod part;
mod pauses;
mod polls;
mod probes;
mod record;
mod released;
mod report;
mod sample;
mod sampling;
mod schedule;
mod sharing;
mod timing;
mod transfer;
mod unsplit;
mod upkeep;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::engines::{EndpointId, Engine, EngineId, Engines};
use super::request::key_of;
use crate::engines::{LinkFault, TransferFailures};
pub(crate) use avoidance::Avoidance;
use baseline::Samples;
use budget::Budget;
pub use budget::TestReason;
pub(super) use costs::Penalty;
use evidence::Evidence;
pub(super) use evidence::PathCondition;
pub use findings::PathFinding;
pub(crate) use matrix::MatrixCell;
use part::{End, Pair};
pub(super) use part::{Part, Path, Side};
use record::{ModelRecord, Record};
pub(super) use released::SharedPair;
pub use report::PairView;
pub(super) use sample::SharedSample;
pub use schedule::TransferTest;
pub use timing::TestEvent;
pub(super) use transfer::Owner;
use transfer::Transfer;
pub(super) use unsplit::StallCost;

use crate::base::core::Mono;

/// The most pairs that have a record, and the most transfers that wait for a poll. Further ones are not judged.
const MAX_PAIRS: usize = 16_384;
/// A transfer is compared with at most this many of the newest others, which bounds the work for each request.
const MAX_BESIDE: usize = 64;
/// A measurement, a request or a cached prompt counts as recent for this many milliseconds.
const RECENT_MS: u64 = 30_000;

/// An engine's counters at its last poll, and the times at which they have last risen.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Counters {
    totals: TransferFailures,
    /// The engine also times each transfer.
    has_times: bool,
    failed_at: Option<Mono>,
    expired_at: Option<Mono>,
}

/// The traffic over a part that is suspect or gray.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Traffic {
    tokens_in_flight: u64,
    /// The start of the latest client's transfer, and of the latest transfer that was a test or gave a sample.
    used_at: Mono,
    sampled_at: Mono,
    /// The tests in a row that have ended with an error, and without a sample.
    refused_tests: u8,
    trial: Trial,
    /// Its PRS for a class of criticality 1.
    highest_prs: f64,
}

/// The requests that may try a gray part in place of a test, as in a half-open circuit breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Trial {
    #[default]
    None,
    Tolerant,
    Any,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Paths {
    evidence: Evidence,
    judged_at: Mono,
    /// The evidence has changed since then.
    is_stale: bool,
    traffic: BTreeMap<Part, Traffic>,
    records: BTreeMap<Pair, Record>,
    /// Some record may have an `extra_us`. Otherwise placement looks none up.
    has_distant_pairs: bool,
    /// By the hash of the base model.
    models: BTreeMap<u64, ModelRecord>,
    /// What the agents' probes have found. Only they clear it, and they clear no gray part.
    link_faults: BTreeMap<Pair, LinkFault>,
    /// The transfers since startup.
    transfers: u64,
    in_flight: BTreeMap<Owner, Transfer>,
    /// The transfers that have ended, until a poll of their decode engine has shown what happened there.
    unsettled: BTreeMap<EngineId, Vec<Transfer>>,
    counters: BTreeMap<EngineId, Counters>,
    exchange: sample::Exchange,
    refreshed_at: Mono,
    /// The recent pauses of the gateway itself in seconds, each faded by its age.
    paused_s: f64,
    /// A copy of the configured limit.
    prs_limit: f64,
    pub(crate) are_tests_off: bool,
    /// The handovers that must begin before the budget for copies is full again.
    copy_debt: u32,
    gray_copy_debt: u32,
    /// The copies of overdue requests since startup.
    pub(crate) hedges: u64,
    /// The transfers since startup that were not judged, or were forgotten early, for lack of space.
    pub(crate) dropped: u64,
}

impl Engine {
    /// The end at the rank with this position, or at any rank.
    pub(crate) fn end(&self, rank: Option<u16>) -> End {
        let has_siblings = self.endpoints.len() > 1;
        let rack = self.status.rack.as_ref().map(|rack| key_of(rack.as_bytes()));
        End { engine: self.id, rank: if has_siblings { rank } else { Some(0) }, has_siblings, rack }
    }

    /// The path to a rank of this decode engine, or to any.
    pub(crate) fn path_from(&self, from: End, rank: Option<u16>) -> Path {
        Path { model: self.model_key(), from, to: self.end(rank) }
    }
}

impl Engines {
    pub(crate) fn path(&self, from: EndpointId, to: EndpointId) -> Option<Path> {
        Some(self.by_id(to.engine)?.path_from(self.by_id(from.engine)?.end(Some(from.rank)), Some(to.rank)))
    }
}

impl Paths {
    fn budget(&self, model: u64) -> Budget {
        self.models.get(&model).map(|it| it.budget).unwrap_or_default()
    }

    fn budget_mut(&mut self, model: u64) -> &mut Budget {
        &mut self.models.entry(model).or_default().budget
    }

    /// The record of a path's pair; `None` if there is no space for it.
    fn record_mut(&mut self, path: Path) -> Option<&mut Record> {
        if self.records.len() >= MAX_PAIRS && !self.records.contains_key(&path.pair()) {
            self.dropped += 1;
            return None;
        }
        let record = self.records.entry(path.pair()).or_default();
        if record.model != path.model {
            *record = Record { model: path.model, ..Record::default() };
        }
        Some(record)
    }

    pub(super) fn change_owner(&mut self, from: Owner, owner: Owner) {
        if let Some(transfer) = self.in_flight.remove(&from) {
            self.in_flight.insert(owner, Transfer { owner, ..transfer });
        }
    }

    /// Whether no part is suspect or gray.
    #[inline]
    pub(crate) fn is_all_clear(&self) -> bool {
        self.evidence.suspects.is_empty() && self.link_faults.is_empty()
    }

    pub(crate) fn has_gray(&self) -> bool {
        !self.link_faults.is_empty() || self.evidence.suspects.values().any(|it| it.state == PathCondition::Gray)
    }

    /// Whether a gray part has made transfers of this prefill engine late.
    pub(crate) fn has_gray_from(&self, prefill: EngineId) -> bool {
        let gray = self.evidence.suspects.values().filter(|it| it.state == PathCondition::Gray);
        gray.flat_map(|it| &it.paths).any(|path| path.from.engine == prefill)
    }

    /// A rank that wakes up shakes hands again.
    pub(super) fn forget_connections(&mut self, id: EngineId) {
        self.records.iter_mut().filter(|(pair, _)| has(**pair, id)).for_each(|(_, record)| record.connections.clear());
        self.models.values_mut().for_each(ModelRecord::expect_handshakes);
    }

    /// Notes that an engine has restarted. Its ranks connect again, and its gray parts stay so. Its timely
    /// pairs lose their past, because the engine's settings may have changed.
    pub(super) fn record_restart(&mut self, id: EngineId) {
        for (_, record) in self.records.iter_mut().filter(|(pair, _)| has(**pair, id)) {
            if record.timely_at > record.late_at {
                record.samples = Samples::default();
            }
        }
        self.forget_connections(id);
    }

    pub(super) fn forget(&mut self, now: Mono, id: EngineId, engines: &Engines) {
        self.records.retain(|pair, _| !has(*pair, id));
        self.link_faults.retain(|pair, _| !has(*pair, id));
        self.in_flight.retain(|_, transfer| !has(transfer.path.pair(), id));
        self.unsettled.remove(&id);
        self.counters.remove(&id);
        self.models.retain(|model, _| engines.iter().any(|engine| engine.model_key() == *model));
        self.models.values_mut().for_each(|model| model.samples.retain(|pair| !has(pair, id)));
        self.evidence.retain_paths(|path| !has(path.pair(), id));
        self.judge(now);
    }
}

fn has((prefill, decode): Pair, engine: EngineId) -> bool {
    prefill == engine || decode == engine
}
