//! Finds the models that the gateway should be able to serve, and cannot.
//!
//! A model whose engines were drained, removed or scaled to zero may be unwanted, so it counts as down only while its
//! requests wait or are rejected. Any other model counts as down whether or not it has requests.

use std::collections::BTreeMap;

use seam_types::diagnosis::{Fault, Site, Symptom, Topic, names};
use seam_types::model::NodeName;

use crate::engines::Engine;
use crate::fleet::Fleet;

/// What is known about one base model.
#[derive(Default)]
struct Deployment<'a> {
    engines: Vec<&'a Engine>,
    /// The engines that were removed because their pods are not ready, unless they are drained.
    unready_pods: Vec<&'a NodeName>,
    has_unserved_requests: bool,
}

impl Fleet {
    /// Whether each base model can be served. Those that are absent on purpose are left out.
    pub fn model_availability(&self) -> Vec<(String, bool)> {
        let all = self.deployments().into_iter();
        all.filter_map(|(model, deployment)| Some((model.to_owned(), self.is_available(model, &deployment)?))).collect()
    }

    /// The models that are down while others are served. If all models are down, the engines' own findings say enough.
    pub(super) fn model_outages(&self) -> Vec<Fault> {
        if !self.can_serve(self.checks.may_aggregate) {
            return Vec::new();
        }
        let down = self.deployments().into_iter().filter(|(model, it)| self.is_available(model, it) == Some(false));
        down.map(|(model, deployment)| Fault { is_critical: true, ..outage(model, &deployment) }).collect()
    }

    fn deployments(&self) -> BTreeMap<&str, Deployment<'_>> {
        let mut all = BTreeMap::<&str, Deployment<'_>>::new();
        for engine in self.engines.iter().filter(|engine| engine.is_listed()) {
            if let Some(model) = engine.base_model() {
                all.entry(model).or_default().engines.push(engine);
            }
        }
        for (name, model) in self.engines.unready_engines.values() {
            if !self.engines.restrictions.drained.contains(name) {
                all.entry(model).or_default().unready_pods.push(name);
            }
        }
        let waiting = self.queue.backlogs(&self.engines).filter_map(|(model, _)| model);
        for model in self.demand.rejected_models().chain(waiting) {
            // Resolve the name again. It may be an alias or an adapter that was recorded as a base model while no
            // engine listed it.
            let model = self.engines.base_model_of(Some(model)).unwrap_or(model);
            all.entry(model).or_default().has_unserved_requests = true;
        }
        all
    }

    fn is_available(&self, model: &str, deployment: &Deployment<'_>) -> Option<bool> {
        let Deployment { engines, unready_pods, has_unserved_requests } = deployment;
        if self.health.can_serve(self.now, engines.iter().copied(), self.checks.may_aggregate) {
            return Some(true);
        }
        let is_drained = |engine: &&Engine| {
            self.engines.restrictions.drains(engine)
                || engine.status.draining && !self.engines.is_unready_pod(&engine.address)
        };
        let is_wanted = *has_unserved_requests || !unready_pods.is_empty() || !engines.iter().all(is_drained);
        let may_be_hidden = engines.is_empty() && self.engines.may_be_unlisted(model);
        if is_wanted && !may_be_hidden { Some(false) } else { None }
    }
}

fn outage(model: &str, Deployment { engines, unready_pods, .. }: &Deployment<'_>) -> Fault {
    let (symptom, figures) = match unready_pods.as_slice() {
        [] if engines.is_empty() => (Symptom::NoEngine, "clients still ask for it".to_owned()),
        [] => (Symptom::EnginesDown, String::new()),
        pods => (Symptom::UnreadyPods, format!("not ready: {}", names(pods))),
    };
    Fault::new(Topic::Host, Site::Model(model.to_owned()), symptom).with_figures(figures).with_alert("SeamModelDown")
}
