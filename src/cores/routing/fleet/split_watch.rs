//! Notices a model that has prefill engines, and whose prompts are nevertheless all computed on decode engines. Clients
//! get their responses, so nothing else may show that disaggregation is off.

use super::{Dispatcher, Engine, EngineRole, Fleet, Target};
use crate::cores::routing::{Coverage, Diagnosis, Topic};

/// A run of this many prompts is a finding.
const MIN_PROMPTS: u64 = 8;
/// The finding ends this long after the last of them, since an idle fleet cannot show a repair.
const HOLDS_MS: u64 = 60_000;

impl Dispatcher<'_> {
    pub(crate) fn record_split(&mut self, decode: &Target) {
        if !self.fleet.unsplit_runs.is_empty()
            && let Some(model) = self.fleet.engines.by_id(decode.endpoint.engine).and_then(Engine::base_model)
        {
            self.fleet.unsplit_runs.remove(model);
        }
    }

    /// Counts a prompt that was long enough to split.
    pub(crate) fn record_unsplit(&mut self, target: &Target, reason: &str, failure: Option<&str>) {
        let Some(model) = self.fleet.engines.by_id(target.endpoint.engine).and_then(Engine::base_model) else { return };
        let run = self.fleet.unsplit_runs.entry(model.to_owned()).or_default();
        run.prompts += 1;
        run.last_at = self.fleet.now;
        reason.clone_into(&mut run.reason);
        if let Some(failure) = failure {
            run.failure = Some(failure.to_owned());
        }
    }
}

impl Fleet {
    pub(super) fn expire_unsplit_runs(&mut self) {
        self.unsplit_runs.retain(|_, run| self.now.ms_since(run.last_at) < Coverage::VALID_MINUTES * 60_000);
    }

    /// Nothing is reported while an operator has drained all prefill engines.
    pub(super) fn unsplit_models(&self) -> impl Iterator<Item = Diagnosis> {
        let should_split = |model: &str| {
            let mut prefills = self.engines.iter().filter(|it| it.is_listed() && it.role() == EngineRole::Prefill);
            prefills.any(|it| !it.status.draining && (it.status.models.is_empty() || it.has_model(Some(model))))
        };
        let recent = self.unsplit_runs.iter().filter(|(_, run)| self.now.ms_since(run.last_at) < HOLDS_MS);
        let runs = recent.filter(move |(model, run)| run.prompts >= MIN_PROMPTS && should_split(model));
        runs.map(|(model, run)| {
            let why = run.failure.as_ref().unwrap_or(&run.reason);
            Diagnosis::new(Topic::Capacity, format!("no prompt of {model} is split"))
                .with_evidence(format!("the last {} long ones were served without a prefill leg: {why}", run.prompts))
                .with_advice(
                    "if no other finding explains this, check that --kv-connector names the engines' connector",
                )
        })
    }
}
