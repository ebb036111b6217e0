//! Stores the router's choices of paths as decision records. They are built here, outside the router's lock.

use std::sync::Arc;

use seam_config::Config;
use seam_cores::policy::record::DecisionRecord;
use seam_router::Trace;
use seam_types::model::{DecisionId, Generation, NodeName};

use super::caller::Caller;
use crate::actors::handles::Cores;
use crate::store::Store;

pub(super) struct Decisions {
    cores: Arc<Cores>,
    store: Arc<Store>,
    node: NodeName,
    generation: Generation,
}

impl Decisions {
    pub(super) fn new(cores: Arc<Cores>, store: Arc<Store>, node: NodeName, generation: Generation) -> Self {
        Self { cores, store, node, generation }
    }

    /// Stores a decision record for each choice in `trace`. Links each attempt to its record, unless the attempt is
    /// already linked to an agent's decision.
    pub(super) fn record(&self, config: &Config, caller: &Caller, request: u64, trace: &mut Trace) {
        let Some((workload, _)) = &caller.definition else { return };
        for (index, choice) in trace.choices.iter().enumerate() {
            let id = DecisionId::of_gateway(self.node.clone(), self.generation, request, index);
            if let Some(attempt) = trace.attempts.iter_mut().find(|it| it.name == choice.attempt) {
                attempt.decision.get_or_insert_with(|| id.clone());
            }
            let record = choice.record(id, workload, &config.policy.thresholds);
            let record = Arc::new(DecisionRecord { traceparent: caller.traceparent(), ..record });
            self.cores.metrics.count_decision(&record);
            if let Some(journal) = self.cores.journal.get() {
                journal.decided(&record);
            }
            self.store.insert(record);
        }
    }
}
