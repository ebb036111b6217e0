//! The path between each prefill engine and each decode engine. One [`Record`] for each pair gives its cost, its state,
//! its Gray Failure Score and its sentence in `status`.
//!
//! ```text
//! handovers ──┐                                ┌──▶ costs.rs: placement avoids the pair, by class
//! tests ──────┼─▶ timing.rs ─▶ record.rs ──────┼──▶ schedule.rs: the next test transfers
//! polls ──────┘   polls.rs         ▲           └──▶ report.rs: status, metrics, agents
//!                 baseline.rs      ├── sharing.rs: other gateways
//!                                  └── probes.rs: the agents' probes of the KV network
//! ```
//!
//! One overdue transfer cannot tell a bad pair from a bad NIC at either end. So both of its engines are *suspects*,
//! each until another of its pairs has carried a good transfer.

mod baseline;
mod budget;
mod costs;
mod late_ranks;
mod polls;
mod probes;
mod record;
mod report;
mod schedule;
mod sharing;
mod timing;
mod transfer;
mod unsplit;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{EndpointId, Engine, EngineId, Engines};
use crate::base::core::Mono;
use crate::engines::TransferFailures;
use baseline::Samples;
use budget::Budget;
pub use budget::TestReason;
pub(crate) use costs::PathCost;
use record::{Record, Trouble};
pub use report::{PairView, PathFinding};
pub use schedule::TransferTest;
pub(super) use sharing::SharedPair;
pub use timing::TestEvent;
pub(crate) use transfer::Owner;
use transfer::Transfer;
pub(crate) use unsplit::StallCost;

/// The prefill and the decode engine. All their ranks share one record.
pub(crate) type Pair = (EngineId, EngineId);

/// The most pairs that have a record, and the most transfers that wait for a poll. Further ones are not judged.
const MAX_PAIRS: usize = 16_384;

/// An engine's counters at its last poll, and the times at which they have last risen.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Counters {
    totals: TransferFailures,
    failed_at: Option<Mono>,
    expired_at: Option<Mono>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Paths {
    records: BTreeMap<Pair, Record>,
    /// The pairs that are in doubt or gray, if both engines are up.
    troubled: BTreeSet<Pair>,
    /// The pairs that are avoided for what probes have found.
    #[serde(default)]
    lossy: BTreeSet<Pair>,
    /// Each suspect, with the pair that made it one.
    suspects: BTreeMap<EngineId, Pair>,
    /// The suspects whose own end is at fault: several of their pairs are gray, and none has been good since.
    blamed: BTreeSet<EngineId>,
    /// The latest good transfers of all pairs, by the hash of their base model.
    of_model: BTreeMap<u64, Samples>,
    in_flight: BTreeMap<Owner, Transfer>,
    /// The transfers that have ended, until a poll of their decode engine has shown what happened there.
    unsettled: BTreeMap<EngineId, Vec<Transfer>>,
    counters: BTreeMap<EngineId, Counters>,
    /// By the hash of the base model.
    budgets: BTreeMap<u64, Budget>,
    repaid_at: Mono,
    pub(crate) are_tests_off: bool,
    /// The gray pairs that clients' requests try in place of tests, each with whether strict ones do too.
    half_open: BTreeMap<Pair, bool>,
    /// The ranks that count late transfers.
    late_ranks: Vec<EndpointId>,
    /// The ranks on which a transfer has recently hung, each once, with the last time that it did.
    hung_ranks: Vec<(EndpointId, Mono)>,
    /// The handovers that must begin before the budget for copies is full again.
    copy_debt: u32,
    gray_copy_debt: u32,
    /// The copies of overdue requests since startup.
    pub(crate) hedges: u64,
    /// The transfers since startup that were not judged for lack of space.
    pub(crate) dropped: u64,
}

impl Paths {
    fn trouble(&self, pair: Pair) -> Option<&Trouble> {
        self.records.get(&pair)?.trouble.as_ref()
    }

    fn budget(&self, model: u64) -> Budget {
        self.budgets.get(&model).copied().unwrap_or_default()
    }

    pub(super) fn change_owner(&mut self, from: Owner, owner: Owner) {
        if let Some(transfer) = self.in_flight.remove(&from) {
            self.in_flight.insert(owner, Transfer { owner, ..transfer });
        }
    }

    /// Whether no pair is in doubt or gray.
    #[inline]
    pub(crate) fn is_all_clear(&self) -> bool {
        self.troubled.is_empty() && self.lossy.is_empty()
    }

    /// Whether the pair itself is in doubt or gray.
    pub(crate) fn is_troubled(&self, pair: Pair) -> bool {
        self.troubled.contains(&pair) || self.lossy.contains(&pair)
    }

    /// Whether the pair is not troubled, and neither of its engines is a suspect.
    pub(crate) fn is_clear(&self, pair: Pair) -> bool {
        self.culprit(pair).is_none() && !self.lossy.contains(&pair)
    }

    /// The troubled pair for whose sake `pair` is avoided: itself, or one that shares a suspect with it.
    #[inline]
    fn culprit(&self, pair: Pair) -> Option<Pair> {
        if self.troubled.is_empty() {
            return None;
        }
        self.troubled.get(&pair).or_else(|| self.suspects.get(&pair.0)).or_else(|| self.suspects.get(&pair.1)).copied()
    }

    pub(crate) fn is_gray(&self, pair: Pair) -> bool {
        self.has_gray_transfers(pair) || self.lossy.contains(&pair)
    }

    fn has_gray_transfers(&self, pair: Pair) -> bool {
        self.troubled.contains(&pair) && self.trouble(pair).is_some_and(|trouble| trouble.is_gray)
    }

    pub(crate) fn gray_pairs(&self) -> impl Iterator<Item = Pair> + Clone {
        self.troubled.union(&self.lossy).copied().filter(|pair| self.is_gray(*pair))
    }

    fn pairs_with_gray_transfers(&self) -> impl Iterator<Item = Pair> {
        self.troubled.iter().copied().filter(|pair| self.has_gray_transfers(*pair))
    }

    fn is_blamed(&self, engine: EngineId) -> bool {
        self.blamed.contains(&engine)
    }

    /// Derives `troubled`, `suspects` and `blamed` from the records. `changed` may have become troubled.
    fn reindex(&mut self, engines: &Engines, changed: impl IntoIterator<Item = Pair>) {
        let is_up = |id| engines.by_id(id).is_some_and(Engine::is_up);
        let pairs = std::mem::take(&mut self.troubled).into_iter().chain(changed);
        let pairs = pairs.filter(|pair| is_up(pair.0) && is_up(pair.1));
        let mut oldest_first = Vec::from_iter(pairs.filter_map(|pair| Some((self.trouble(pair)?.since, pair))));
        oldest_first.sort_unstable();
        self.suspects.clear();
        for (_, pair) in oldest_first {
            self.troubled.insert(pair);
            let Some(&Trouble { is_prefill_cleared, is_decode_cleared, .. }) = self.trouble(pair) else { continue };
            // An earlier suspect explains the pair, so its other engine does not become one.
            if self.suspects.contains_key(&pair.0) || self.suspects.contains_key(&pair.1) {
                continue;
            }
            if !is_prefill_cleared {
                self.suspects.insert(pair.0, pair);
            }
            if !is_decode_cleared {
                self.suspects.insert(pair.1, pair);
            }
        }
        let mut seen = BTreeSet::new();
        let ends = self.pairs_with_gray_transfers().flat_map(|(prefill, decode)| [prefill, decode]);
        self.blamed = ends.filter(|engine| self.suspects.contains_key(engine) && !seen.insert(*engine)).collect();
    }

    /// Drops the doubts that nothing has confirmed, and notices the engines that have gone down or come up.
    fn refresh(&mut self, now: Mono, engines: &Engines) {
        let seconds = now.ms_since(std::mem::replace(&mut self.repaid_at, now)) as f64 / 1e3;
        self.budgets.values_mut().for_each(|budget| budget.repay(seconds));
        self.gray_copy_debt = self.gray_copy_debt.saturating_sub(1);
        let mut troubled = Vec::new();
        for (pair, record) in &mut self.records {
            record.expire(now);
            if record.trouble.is_some() {
                troubled.push(*pair);
            }
        }
        self.reindex(engines, troubled);
    }

    /// Notes that an engine has restarted. Its pairs connect again, and those that are gray stay so. The others lose
    /// their past, because the engine's settings may have changed.
    pub(super) fn record_restart(&mut self, id: EngineId) {
        for (_, record) in self.records.iter_mut().filter(|(pair, _)| has(**pair, id)) {
            record.connected_at = None;
            if record.trouble.is_none() {
                record.samples = Samples::default();
            }
        }
    }

    pub(super) fn forget(&mut self, id: EngineId, engines: &Engines) {
        self.records.retain(|pair, _| !has(*pair, id));
        self.lossy.retain(|pair| !has(*pair, id));
        self.in_flight.retain(|_, transfer| !has(transfer.pair(), id));
        self.unsettled.remove(&id);
        self.counters.remove(&id);
        self.of_model.retain(|model, _| engines.iter().any(|engine| engine.model_key() == *model));
        self.budgets.retain(|model, _| engines.iter().any(|engine| engine.model_key() == *model));
        self.reindex(engines, []);
    }
}

fn has((prefill, decode): Pair, engine: EngineId) -> bool {
    prefill == engine || decode == engine
}
