//! Notices a model that has prefill engines, and whose prompts are nevertheless all computed on decode engines. Clients
//! get their responses, so nothing else may show that disaggregation is off.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use seam_types::diagnosis::{Fault, Site, Symptom, Topic};
use serde::{Deserialize, Serialize};

use super::coverage::Coverage;
use crate::engines::{Engine, EngineRole, Engines, Target};

/// This many unsplit prompts in a row raise a finding.
const MIN_PROMPTS: u64 = 8;
/// The finding expires this long after the last unsplit prompt, because an idle fleet would never show that the problem
/// is fixed.
const HOLDS_MS: u64 = 60_000;

/// The long prompts of one model that were served unsplit since a prompt was last split.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct UnsplitRun {
    prompts: u64,
    last_at: Mono,
    reason: String,
    /// The last failure of a split attempt. It is reported as the cause, because such a failure stops later requests
    /// from even trying to split.
    failure: Option<String>,
}

/// The current run of each base model.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct UnsplitRuns(BTreeMap<String, UnsplitRun>);

impl UnsplitRuns {
    pub(crate) fn record_split(&mut self, engines: &Engines, decode: &Target) {
        if !self.0.is_empty()
            && let Some(model) = engines.by_id(decode.endpoint.engine).and_then(Engine::base_model)
        {
            self.0.remove(model);
        }
    }

    /// Counts a prompt that was long enough to split.
    pub(crate) fn record_unsplit(
        &mut self,
        now: Mono,
        engines: &Engines,
        target: &Target,
        reason: &str,
        failure: Option<&str>,
    ) {
        let Some(model) = engines.by_id(target.endpoint.engine).and_then(Engine::base_model) else { return };
        let run = self.0.entry(model.to_owned()).or_default();
        run.prompts += 1;
        run.last_at = now;
        reason.clone_into(&mut run.reason);
        if let Some(failure) = failure {
            run.failure = Some(failure.to_owned());
        }
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        self.0.retain(|_, run| now.ms_since(run.last_at) < Coverage::VALID_MINUTES * 60_000);
    }

    /// A fault for each model whose prompts are not being split. Nothing is reported while an operator has drained
    /// all prefill engines.
    pub(super) fn faults(&self, now: Mono, engines: &Engines) -> impl Iterator<Item = Fault> {
        let should_split = |model: &str| {
            let mut prefills = engines.iter().filter(|it| it.is_listed() && it.role() == EngineRole::Prefill);
            prefills.any(|it| !it.status.draining && (it.status.models.is_empty() || it.has_model(Some(model))))
        };
        let recent = self.0.iter().filter(move |(_, run)| now.ms_since(run.last_at) < HOLDS_MS);
        let runs = recent.filter(move |(model, run)| run.prompts >= MIN_PROMPTS && should_split(model));
        runs.map(|(model, run)| {
            let why = run.failure.as_ref().unwrap_or(&run.reason);
            Fault::new(Topic::Capacity, Site::Model(model.clone()), Symptom::NotSplit)
                .with_figures(format!("the last {} long ones were served without a prefill leg: {why}", run.prompts))
        })
    }
}
