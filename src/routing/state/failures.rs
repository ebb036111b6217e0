//! Where a retry is decided, what a failure counts against, and the errors of requests that no engine can serve.

use super::{NO_PARTNER, RequestState, Resume};
use crate::core::Mono;
use crate::routing::fleet::{EngineId, Scope};
use crate::routing::{Cause, Exclusions, Failure, Fleet, NotSplit, RejectReason, Step, Target};

/// The leg that failed, with its endpoints.
#[derive(Clone, Copy)]
pub(super) enum FailedLeg<'a> {
    Prefill(&'a Target),
    Decode { prefill: &'a Target, decode: &'a Target },
    Aggregated(&'a Target),
}

impl RequestState {
    /// Records a failure, and retries elsewhere while retries are left.
    pub(super) fn fail(&mut self, now: Mono, fleet: &mut Fleet, leg: FailedLeg<'_>, failure: &Failure) -> Step {
        let (target, source) = match leg {
            FailedLeg::Prefill(target) | FailedLeg::Aggregated(target) => (target, None),
            FailedLeg::Decode { prefill, decode } => (decode, Some(prefill)),
        };
        let split = !matches!(leg, FailedLeg::Aggregated(_));
        if let (Cause::KvUnreachable, Some(prefill)) = (failure.cause, source) {
            // Neither the decode engine nor the request is at fault.
            self.note(|attempt| attempt.failed = Some(failure.detail.clone()));
            fleet.mark_no_kv(now, prefill);
            return self.resume(now, fleet, Resume::SPLIT);
        }
        self.note(|attempt| attempt.failed = Some(format!("{target}: {failure}")));
        // The ranks of an engine share its server, its routes and its connector, so only some causes concern one rank.
        let (is_retry, is_rank_fault) = match failure.cause {
            Cause::Overloaded => {
                fleet.mark_overloaded(now, target);
                return self.try_elsewhere(now, fleet, Resume { split, is_retry: false });
            }
            // Every other prefill engine would say the same.
            Cause::Unsupported if matches!(leg, FailedLeg::Prefill(_)) => {
                return self.aggregate(now, fleet, NotSplit::NoPrefill);
            }
            Cause::Unsupported => (false, false),
            Cause::TooLong => {
                let longer = fleet.longer_context(&self.demand, target, matches!(leg, FailedLeg::Prefill(_)));
                self.demand.min_context = self.demand.min_context.max(longer.unwrap_or(0));
                (false, false)
            }
            Cause::NoKv | Cause::KvUnreachable => {
                fleet.mark_no_kv(now, target);
                (false, false)
            }
            Cause::ServerError => {
                fleet.record_error(now, target, source);
                (true, true)
            }
            Cause::Lost => {
                fleet.eject_rank(now, target);
                (true, true)
            }
            // A failed connect has cost no engine any work, so it does not use the retry budget.
            Cause::Connect | Cause::Disconnected => {
                fleet.eject_engine(now, target);
                (failure.cause == Cause::Disconnected || source.is_some(), false)
            }
        };
        let is_concurrent = target.engine.pairing.connector.is_concurrent();
        match (leg, failure.cause) {
            // A decode engine returns the same error when it cannot reach its prefill engine.
            (FailedLeg::Decode { prefill, decode }, Cause::ServerError) if is_concurrent && !decode.has_siblings() => {
                self.failed_pairs.push((prefill.endpoint.engine, decode.endpoint.engine));
            }
            (FailedLeg::Prefill(_), _) => self.failed_prefill.add(target, is_rank_fault),
            (FailedLeg::Decode { .. } | FailedLeg::Aggregated(_), _) => self.failed_decode.add(target, is_rank_fault),
        }
        self.failures += u32::from(is_retry || failure.cause == Cause::Connect);
        if self.failures > self.rules.retries {
            let message = match self.failures {
                1 => format!("the request failed on {target}: {failure}"),
                failures => format!("the request failed {failures} times, last on {target}: {failure}"),
            };
            return self.reject(RejectReason::EnginesFailed, message);
        }
        self.resume(now, fleet, Resume { split, is_retry })
    }

    /// The decode endpoints that are not tried again with this prefill engine.
    pub(super) fn excluded_decodes(&self, prefill: EngineId) -> Exclusions {
        let mut excluded = self.failed_decode.clone();
        self.failed_pairs.iter().filter(|(from, _)| *from == prefill).for_each(|(_, to)| excluded.add_engine(*to));
        excluded
    }

    /// A decode engine that was never reached has not fetched the KV cache, so another one still can.
    pub(super) fn redirect_kv(
        &mut self,
        now: Mono,
        fleet: &mut Fleet,
        prefill: &Target,
        decode: &Target,
        failure: &Failure,
    ) -> Option<Step> {
        let is_concurrent = prefill.engine.pairing.connector.is_concurrent();
        if failure.cause != Cause::Connect || is_concurrent || self.failures >= self.rules.retries {
            return None;
        }
        self.failed_decode.add_engine(decode.endpoint.engine);
        let choice = self.choose_decode(now, fleet, prefill, (Scope::Any, "")).ok()?;
        fleet.eject_engine(now, decode);
        self.failures += 1;
        self.note(|attempt| attempt.failed = Some(format!("{decode}: {failure}")));
        self.start_attempt();
        self.note(|attempt| {
            attempt.prefill = Some(prefill.engine.name.clone());
            attempt.prefill_why = "it has already computed the prompt".to_owned();
        });
        Some(self.decode(now, fleet, prefill.clone(), choice))
    }

    /// No known engine has both the model and the route.
    pub(super) fn reject_unknown(&mut self, now: Mono, fleet: &Fleet) -> Step {
        let models = fleet.models();
        if models.is_empty() || fleet.is_starting(now) {
            return self.reject_no_engine(fleet);
        }
        match &self.demand.model {
            Some(model) if !fleet.has_model(model) => {
                let known: Vec<_> = models.into_iter().take(20).map(|model| model.id).collect();
                let message = format!("the model `{model}` does not exist here; known are {}", known.join(", "));
                self.reject(RejectReason::UnknownModel, message)
            }
            _ => {
                let route = self.demand.route.path();
                let message = format!("{route} belongs to another kind of engine than those here; use /v1/completions");
                self.reject(RejectReason::UnknownRoute, message)
            }
        }
    }

    pub(super) fn reject_no_engine(&mut self, fleet: &Fleet) -> Step {
        let problems = fleet.problems();
        let problems = if problems.is_empty() { problems } else { format!(" ({problems})") };
        let message = format!("no engine that could serve this request is up{problems}; `seamctl engines` shows why");
        self.reject(RejectReason::NoEngine, message)
    }

    /// The request could not be split for `reason`, and may not be aggregated.
    pub(super) fn reject_aggregated(&mut self, fleet: &Fleet, reason: NotSplit) -> Step {
        if self.rules.local && self.failures > 0 {
            let last = self.attempts.iter().rev().find_map(|attempt| attempt.failed.as_deref()).unwrap_or_default();
            let message = format!("no other pair of engines is left after {last}");
            return self.reject(RejectReason::EnginesFailed, message);
        }
        let obstacle = match fleet.needs_pair(&self.demand) {
            true => "no engine that serves aggregated requests is up",
            false => "gateway.local is false",
        };
        let problem = match reason {
            NotSplit::CannotSplit if self.rules.local && fleet.knows_aggregated(&self.demand) => {
                return self.reject_no_engine(fleet);
            }
            NotSplit::CannotSplit => {
                let why = self.demand.unsplittable.map_or("it cannot be split", |why| why.as_str());
                let message = format!("this request needs a single engine because {why}, but {obstacle}");
                return self.reject(RejectReason::CannotSplit, message);
            }
            NotSplit::NoPrefill => "no prefill engine is available",
            NotSplit::NoPath if fleet.has_only_unpaired_prefill(&self.demand) => NO_PARTNER,
            NotSplit::NoPath | NotSplit::Short => "no path leads to a decode engine with capacity",
        };
        self.reject(RejectReason::NoPair, format!("{problem}, and {obstacle}"))
    }
}
