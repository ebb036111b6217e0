//! The errors of requests that no engine can serve.

use super::{NO_PARTNER, RequestState};
use crate::fleet::Fleet;
use crate::lifecycle::step::Step;
use crate::report::NotSplit;
use crate::request::RejectReason;

impl RequestState {
    /// Rejects a request for which no known engine has both the model and the route.
    pub(super) fn reject_unknown(&mut self, fleet: &Fleet) -> Step {
        if let Some(model) =
            self.demand.model.as_ref().filter(|it| fleet.engines.catalog.expects(it) && !fleet.engines.has_model(it))
        {
            let message = format!("the model `{model}` is still loading, or has no engine at present; retry later");
            return self.reject(RejectReason::ModelUnavailable, message);
        }
        if !fleet.engines.lists_models(fleet.now) || fleet.engines.is_starting(fleet.now) {
            return self.reject_no_engine(fleet);
        }
        match &self.demand.model {
            Some(model) if !fleet.engines.has_model(model) => self.reject_model(fleet),
            _ => {
                let route = self.demand.route.path();
                let message = format!("{route} is not supported by this model's engines; use /v1/completions");
                self.reject(RejectReason::UnknownRoute, message)
            }
        }
    }

    pub(super) fn reject_model(&mut self, fleet: &Fleet) -> Step {
        let model = self.demand.model.as_deref().unwrap_or_default();
        let known = fleet.engines.first_model_names(fleet.now, 20).join(", ");
        // Clients do not retry after a 404.
        if fleet.engines.has_unseen_engine() {
            let message = format!(
                "no running engine has the model `{model}`, but one that is still loading or down may have it; \
                 available models: {known}"
            );
            return self.reject(RejectReason::ModelUnavailable, message);
        }
        let message = format!("the model `{model}` does not exist here; available models: {known}");
        self.reject(RejectReason::UnknownModel, message)
    }

    pub(super) fn reject_no_engine(&mut self, fleet: &Fleet) -> Step {
        if self.retries.is_model_missing {
            return self.reject_model(fleet);
        }
        let problems = fleet.problems(&self.demand);
        let problems = if problems.is_empty() { problems } else { format!(" ({problems})") };
        let message = format!("no engine that could serve this request is up{problems}; `seamctl engines` shows why");
        self.reject(RejectReason::NoEngine, message)
    }

    /// Rejects a request that could not be split for `reason`, and may not be aggregated.
    pub(super) fn reject_aggregated(&mut self, fleet: &Fleet, reason: NotSplit) -> Step {
        if self.retries.is_model_missing {
            return self.reject_model(fleet);
        }
        if self.retries.failures > 0 {
            let last =
                self.trail.attempts.iter().rev().find_map(|attempt| attempt.failed.as_deref()).unwrap_or_default();
            let message = format!("the request failed, and no other pair of engines is left to retry on: {last}");
            return self.reject(RejectReason::EnginesFailed, message);
        }
        let obstacle = if fleet.engines.needs_pair(&self.demand) {
            "no engine that serves aggregated requests is up"
        } else {
            "gateway.local is false"
        };
        let problem = match reason {
            NotSplit::CannotSplit if self.rules.local && fleet.engines.knows_aggregated(&self.demand) => {
                return self.reject_no_engine(fleet);
            }
            NotSplit::CannotSplit => {
                let why = self.demand.unsplittable.map_or("it cannot be split", |why| why.as_str());
                let message = format!("this request needs a single engine because {why}, but {obstacle}");
                return self.reject(RejectReason::CannotSplit, message);
            }
            NotSplit::NoPrefill if self.rules.local && self.demand.min_context > 0 => {
                return self.reject_no_engine(fleet);
            }
            NotSplit::NoPrefill => "no prefill engine is available",
            NotSplit::NoPath if fleet.engines.has_only_unpaired_prefill(&self.demand) => NO_PARTNER,
            NotSplit::NoPath | NotSplit::Short | NotSplit::Target => "no decode engine with free capacity is reachable",
        };
        self.reject(RejectReason::NoPair, format!("{problem}, and {obstacle}"))
    }
}
