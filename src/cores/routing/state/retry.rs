//! Decides whether a failed leg is retried, and which endpoints the retry must avoid. The limit on the retries of all
//! requests together is in `fleet/retry_budget.rs`, and `waiting.rs` spends it.

use super::{NextAttempt, RequestState};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{EngineId, Scope};
use crate::cores::routing::{Cause, Exclusions, Failure, Fleet, Lookup, NotSplit, Policy, RejectReason, Step, Target};

/// After a request has caused server errors itself, further server errors are suspected to have the same cause for this
/// many milliseconds. Exceeds the retry budget's window.
const FAULTY_REQUESTS_MS: u64 = 30_000;

/// The leg that failed, with its endpoints.
#[derive(Clone, Copy)]
pub(super) enum FailedLeg<'a> {
    /// `decode` is set if both legs were in flight.
    Prefill {
        prefill: &'a Target,
        decode: Option<&'a Target>,
    },
    Decode {
        prefill: &'a Target,
        decode: &'a Target,
    },
    Aggregated(&'a Target),
}

impl<'a> FailedLeg<'a> {
    pub(super) fn target(self) -> &'a Target {
        match self {
            Self::Prefill { prefill: target, .. } | Self::Decode { decode: target, .. } | Self::Aggregated(target) => {
                target
            }
        }
    }

    /// The prefill endpoint of a decode leg.
    pub(super) fn source(self) -> Option<&'a Target> {
        match self {
            Self::Decode { prefill, .. } => Some(prefill),
            Self::Prefill { .. } | Self::Aggregated(_) => None,
        }
    }

    /// The other leg's endpoint, if both legs were in flight.
    pub(super) fn partner(self) -> Option<&'a Target> {
        match self {
            Self::Prefill { decode, .. } => decode,
            Self::Decode { prefill, .. } => Some(prefill).filter(|it| it.engine.pairing.connector.is_concurrent()),
            Self::Aggregated(_) => None,
        }
    }
}

impl RequestState {
    /// Records a failure, and retries elsewhere while retries are left.
    pub(super) fn fail(&mut self, now: Mono, fleet: &mut Fleet, leg: FailedLeg<'_>, failure: &Failure) -> Step {
        let (target, source) = (leg.target(), leg.source());
        let (is_prefill, mut split) =
            (matches!(leg, FailedLeg::Prefill { .. }), !matches!(leg, FailedLeg::Aggregated(_)));
        if let (Cause::KvUnreachable, Some(prefill)) = (failure.cause, source) {
            // Neither the decode engine nor the request is at fault.
            self.update_attempt(|attempt| attempt.failed = Some(failure.detail.clone()));
            fleet.mark_no_kv(now, prefill, None);
            return self.proceed(now, fleet, NextAttempt::SPLIT);
        }
        self.update_attempt(|attempt| attempt.failed = Some(format!("{target}: {failure}")));
        (self.failed_prefill.is_retry, self.failed_decode.is_retry) = (true, true);
        let was_trial = fleet.health.is_on_trial(target, source);
        // An engine's ranks share its server, routes and connector, so only some causes concern a single rank.
        let (is_retry, is_rank_fault) = match failure.cause {
            Cause::Overloaded => {
                fleet.mark_overloaded(now, target);
                self.overloads += 1;
                if self.overloads > self.rules.retries {
                    let message = format!("engines were overloaded on {} attempts; retry later", self.overloads);
                    return self.reject(RejectReason::EnginesFailed, message);
                }
                return self.proceed(now, fleet, NextAttempt { split, is_retry: false });
            }
            Cause::StaleConnection => {
                self.suspect_crash(now, fleet, leg, failure.cause);
                return self.proceed(now, fleet, NextAttempt { split, is_retry: false });
            }
            // Placement avoids whichever part is wrong, and the retry adds no load that the others would not get anyway.
            Cause::WrongOutput if self.failures < self.rules.retries => {
                // The decode engine has cached the KV that it received, and would use that again.
                let mut others = self.failed_decode.clone();
                others.add_engine(target.endpoint.engine);
                if source.is_some() && fleet.offer(&self.demand, false, &others).is_some() {
                    self.failed_decode = others;
                }
                self.failures += 1;
                return self.proceed(now, fleet, NextAttempt { split, is_retry: false });
            }
            Cause::WrongOutput => return self.reject(RejectReason::EnginesFailed, failure.detail.clone()),
            // Every other prefill engine would return the same error.
            Cause::Unsupported if is_prefill && !self.rules.allows_aggregated(fleet, &self.demand) => {
                let message =
                    format!("the request failed on {target}, and no engine may serve it aggregated: {failure}");
                return self.reject(RejectReason::EnginesFailed, message);
            }
            Cause::Unsupported if is_prefill => return self.aggregate(now, fleet, NotSplit::NoPrefill),
            Cause::Unsupported => (false, false),
            Cause::NoModel => {
                self.is_model_missing = true;
                // An unknown name is usually a typo, so exclude all engines with the same base model.
                if self.demand.lookup == Lookup::Unknown {
                    let failed = if is_prefill { &mut self.failed_prefill } else { &mut self.failed_decode };
                    fleet.engines_like(target).for_each(|engine| failed.add_engine(engine));
                }
                (false, false)
            }
            Cause::TooLong => {
                let longer = fleet.engines.longer_context(&self.demand, target, is_prefill);
                self.demand.min_context = self.demand.min_context.max(longer.unwrap_or(0));
                (false, false)
            }
            Cause::NoKv | Cause::KvUnreachable => {
                fleet.mark_no_kv(now, target, Some(&self.demand));
                (false, false)
            }
            // A failed connect has cost no engine any work, so it does not use the retry budget.
            Cause::Connect => {
                fleet.eject_engine(now, target);
                (source.is_some(), false)
            }
            Cause::Aborted => {
                self.mark_aborted(fleet, target);
                (true, false)
            }
            Cause::ServerError | Cause::Lost | Cause::Disconnected => {
                self.suspect_crash(now, fleet, leg, failure.cause);
                let repeated = self.repeats_error(fleet, leg, failure);
                self.suspect(now, fleet, leg, failure);
                match repeated {
                    // Both decode engines may have failed to fetch from their common prefill engine.
                    Some(first) if first.shares_source(leg) && self.rules.allows_aggregated(fleet, &self.demand) => {
                        split = false;
                    }
                    Some(_) => {
                        fleet.faulty_requests_until = now.plus_ms(FAULTY_REQUESTS_MS);
                        let message = format!(
                            "the request failed with the same error on two engines, last on {target}: {failure}"
                        );
                        return self.reject(RejectReason::EnginesFailed, message);
                    }
                    None => {}
                }
                (true, failure.cause != Cause::Disconnected)
            }
        };
        self.exclude(fleet, leg, failure.cause, is_rank_fault);
        self.failures += u32::from(is_retry || failure.cause == Cause::Connect);
        let is_last_decode = || {
            !self.rules.allows_aggregated(fleet, &self.demand)
                && !fleet.engines.has_decode(&self.demand, &self.failed_decode)
        };
        if self.failures > self.rules.retries || source.is_some() && is_retry && is_last_decode() {
            let message = match self.failures {
                1 => format!("the request failed on {target}: {failure}"),
                failures => format!("the request failed {failures} times, last on {target}: {failure}"),
            };
            return self.reject(RejectReason::EnginesFailed, message);
        }
        // Trials skip the retry budget: the circuit breaker already limits them, and their clients should not wait.
        self.proceed(now, fleet, NextAttempt { split, is_retry: is_retry && !was_trial })
    }

    /// Excludes the failed endpoints or pair from later attempts.
    fn exclude(&mut self, fleet: &Fleet, leg: FailedLeg<'_>, cause: Cause, is_rank_fault: bool) {
        match leg {
            FailedLeg::Prefill { prefill, .. } => self.failed_prefill.add(prefill, is_rank_fault),
            // A decode engine returns the same error when it cannot reach its prefill engine.
            FailedLeg::Decode { prefill, decode } if cause == Cause::ServerError && !decode.has_siblings() => {
                let mut others = self.failed_prefill.clone();
                others.add_engine(prefill.endpoint.engine);
                let other = fleet.placer().choose_prefill(&self.demand, Policy::RoundRobin, &others);
                if other.is_some_and(|pick| !pick.verdict.is_failing()) {
                    self.failed_prefill = others;
                }
                match prefill.engine.pairing.connector.is_concurrent() {
                    true => self.failed_pairs.push((prefill.endpoint.engine, decode.endpoint.engine)),
                    false => self.failed_decode.add(decode, is_rank_fault),
                }
            }
            FailedLeg::Decode { decode: target, .. } | FailedLeg::Aggregated(target) => {
                self.failed_decode.add(target, is_rank_fault);
            }
        }
    }

    /// The decode endpoints that are not tried again with this prefill engine.
    pub(super) fn excluded_decodes(&self, prefill: EngineId) -> Exclusions {
        let mut excluded = self.failed_decode.clone();
        self.failed_pairs.iter().filter(|(from, _)| *from == prefill).for_each(|(_, to)| excluded.add_engine(*to));
        excluded
    }

    /// Sends the KV cache to another decode engine after a connect failure, which leaves the cache unfetched.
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
        let choice = self.choose_decode(fleet, prefill, (Scope::Any, "")).ok()?;
        fleet.eject_engine(now, decode);
        self.failures += 1;
        self.update_attempt(|attempt| attempt.failed = Some(format!("{decode}: {failure}")));
        self.start_attempt();
        self.update_attempt(|attempt| {
            attempt.prefill = Some(prefill.engine.name.clone());
            attempt.prefill_why = "it has already computed the prompt".to_owned();
        });
        Some(self.decode(fleet, prefill.clone(), choice))
    }
}
