//! Decides whether a failed leg is retried, and which endpoints the retry must avoid.

use seam_types::core::Mono;

use super::{NextAttempt, RequestState};
use crate::engines::{Engine, EngineId, Target};
use crate::fleet::Fleet;
use crate::health::{BreakerKey, MAX_OPEN_MS, NEXT_POLL_MS};
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::step::Step;
use crate::placement::{Exclusions, Scope};
use crate::report::KnownFaults;
use crate::report::NotSplit;
use crate::request::{Lookup, RejectReason};
use crate::response::{Cause, Failure};
use crate::rules::Policy;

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
    pub(super) fn fail(&mut self, fleet: &mut Dispatcher<'_>, leg: FailedLeg<'_>, failure: &Failure) -> Step {
        let target = leg.target();
        let source = leg.source();
        let is_prefill = matches!(leg, FailedLeg::Prefill { .. });
        let mut split = !matches!(leg, FailedLeg::Aggregated(_));
        if let (Cause::KvUnreachable, Some(prefill)) = (failure.cause, source) {
            // Neither the decode engine nor the request is at fault.
            self.update_attempt(|attempt| attempt.failed = Some(failure.detail.clone()));
            fleet.mark_no_kv(prefill, None);
            return self.proceed(fleet, NextAttempt::Split);
        }
        self.update_attempt(|attempt| attempt.failed = Some(format!("{target}: {failure}")));
        if let (Cause::KvHangs, Some(prefill)) = (failure.cause, source) {
            // The KV transfer hangs, so the path is at fault and neither engine is blamed. A hedged copy is rejected,
            // because it gets only one attempt. Any other request is retried.
            if self.is_copy() {
                return self.reject(RejectReason::EnginesFailed, failure.detail.clone());
            }
            return self.leave_hanging_path(fleet, prefill, target);
        }
        self.excluded.prefill.is_retry = true;
        self.excluded.decode.is_retry = true;
        self.readmit(fleet, self.retries.failed_at);
        self.retries.failed_at = fleet.now;
        self.record_lost_connection(fleet.now, failure.cause);
        let since = self.retries.error_from.map_or(fleet.now, |(_, since)| since);
        self.retries.error_from = match failure.cause {
            Cause::ServerError => Some((target.endpoint.engine, since)),
            Cause::Unsupported if !is_prefill => Some((target.endpoint.engine, since)),
            _ => None,
        };

        let is_only_engine = fleet.engines.peer_count(target) == 0;
        let was_trial = fleet.health.trials.is_running(self.number);
        // Decide whether the failure uses up a retry, and whether it concerns only one rank. Many causes concern the
        // whole engine, because its ranks share one server, with the same routes and connector.
        let (is_retry, is_rank_fault) = match failure.cause {
            Cause::Overloaded => {
                fleet.mark_overloaded(target);
                self.retries.overloads += 1;
                fleet.record_error(&self.demand, target, self.retries.overloads > self.rules.retries);
                if self.retries.overloads > self.rules.retries {
                    let message =
                        format!("engines were overloaded on {} attempts; retry later", self.retries.overloads);
                    return self.reject(RejectReason::EnginesFailed, message);
                }
                return self.proceed(fleet, NextAttempt::split_if(split));
            }
            // Try again without counting a failure, because the engine is only paused or asleep. Its state already
            // keeps the next attempt away from it.
            Cause::Lost if fleet.engines.is_resting(target) && self.is_copy() => {
                return self.proceed(fleet, NextAttempt::split_if(split));
            }
            Cause::StaleConnection => {
                self.suspect_crash(fleet, leg, failure.cause);
                return self.proceed(fleet, NextAttempt::split_if(split));
            }
            // Retry without counting the failure against a circuit breaker. Placement already avoids the endpoint or
            // pair that gives wrong output, so the retry adds only load that the other endpoints would get anyway.
            Cause::WrongOutput if self.retries.failures < self.rules.retries => {
                // Avoid the decode engine if possible, because it has cached the bad KV data and would reuse it.
                let mut others = self.excluded.decode.clone();
                others.add_engine(target.endpoint.engine);
                if source.is_some() && fleet.offer(&self.demand, false, &others).is_some() {
                    self.excluded.decode = others;
                }
                self.retries.failures += 1;
                return self.proceed(fleet, NextAttempt::split_if(split));
            }
            Cause::WrongOutput => return self.reject(RejectReason::EnginesFailed, failure.detail.clone()),
            // Every other prefill engine would return the same error.
            Cause::Unsupported if is_prefill && !self.rules.allows_aggregated(fleet, &self.demand) => {
                let message =
                    format!("the request failed on {target}, and no engine may serve it aggregated: {failure}");
                return self.reject(RejectReason::EnginesFailed, message);
            }
            Cause::Unsupported if is_prefill => return self.aggregate(fleet, NotSplit::NoPrefill),
            Cause::Unsupported => (false, false),
            Cause::NoModel => {
                self.retries.is_model_missing = true;
                // A model name that no engine lists is usually a typo, which the other engines with the same base model
                // would reject too. Exclude them all.
                if self.demand.lookup == Lookup::Unknown {
                    let failed = if is_prefill { &mut self.excluded.prefill } else { &mut self.excluded.decode };
                    fleet.engines.engines_like(target).for_each(|engine| failed.add_engine(engine));
                }
                (false, false)
            }
            Cause::TooLong => {
                let longer = fleet.engines.longer_context(&self.demand, target, is_prefill);
                self.demand.min_context = self.demand.min_context.max(longer.unwrap_or(0));
                (false, false)
            }
            Cause::NoKv | Cause::KvUnreachable => {
                fleet.mark_no_kv(target, Some(&self.demand));
                (false, false)
            }
            // The engine has done no work, so the attempt does not use up a retry. It does if retries are off, or if the
            // request will try the same engine again.
            Cause::Connect => {
                fleet.eject_engine(target);
                (self.rules.retries == 0 || is_only_engine && self.awaits_model(fleet), false)
            }
            // The engine has done no work, so the attempt does not use up a retry. It does use one up if the engine was
            // already known to be failing, because such an engine is chosen only when no better one is left.
            Cause::KeyRejected => {
                fleet.eject_engine(target);
                (target.is_failing, false)
            }
            Cause::Aborted => {
                self.mark_aborted(fleet, target);
                (true, false)
            }
            Cause::ServerError | Cause::Lost | Cause::KvHangs | Cause::Disconnected => {
                self.suspect_crash(fleet, leg, failure.cause);
                // If the request has already failed with this prefill engine, the prefill engine may be the reason that
                // both decode legs failed. Stop splitting the request then, if it may be served aggregated.
                let is_same_source =
                    |key: &BreakerKey| key.source().is_some_and(|it| Some(it) == source.map(|it| it.endpoint.engine));
                split &= !(self.retries.suspects.iter().any(is_same_source)
                    && self.rules.allows_aggregated(fleet, &self.demand));
                self.suspect(fleet, leg, failure);
                (true, failure.cause != Cause::Disconnected)
            }
        };
        match failure.cause {
            // The request will wait for this engine's next process.
            Cause::Connect | Cause::Disconnected if is_only_engine && self.awaits_model(fleet) => {
                self.retries.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
            }
            // Do not exclude the engine, because no other engine stores the response that this request continues.
            Cause::Aborted if self.demand.previous_response.is_some() => {}
            cause => self.exclude(fleet, leg, cause, is_rank_fault),
        }
        if failure.cause == Cause::ServerError && source.is_none() && !self.has_route(fleet) {
            // No other endpoint is left, so allow the failed ones again in case the error was transient. An engine that
            // is stopping returns such errors too, so first wait for its next poll.
            self.is_accepted |= !self.is_copy();
            self.retries.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
            for key in &self.retries.suspects {
                self.excluded.prefill.remove(*key);
                self.excluded.decode.remove(*key);
            }
        }
        self.retries.failures += u32::from(is_retry);
        // The last decode engine is not tried again, but its next poll may show that it is restarting.
        let may_be_stopping = failure.cause == Cause::ServerError
            && !self.is_copy()
            && source.is_some_and(|prefill| !self.has_other_pair(fleet, prefill))
            && !self.can_aggregate(fleet);
        if may_be_stopping {
            self.is_accepted = true;
            self.retries.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
        }
        // The time spent on the engine does not count toward the wait limit.
        self.place.waiting_since =
            self.place.waiting_since.map(|since| since.plus_ms(fleet.now.ms_since(self.sent_at)));
        let is_last_decode = || {
            !may_be_stopping
                && !self.rules.allows_aggregated(fleet, &self.demand)
                && !self.awaits_restart(fleet, [&self.excluded.prefill, &self.excluded.decode])
                && !fleet.engines.has_decode(&self.demand, &self.excluded.decode)
        };
        // A suspect gets its trial even if it has no retry left.
        let is_owed_trial = !was_trial && self.has_trial_ahead(fleet);
        if self.retries.failures > self.rules.retries && !is_owed_trial
            || source.is_some() && is_retry && is_last_decode()
        {
            if let Some(rejection) = self.reject_if_poison(fleet) {
                return rejection;
            }
            let message = match self.retries.failures {
                1 => format!("the request failed on {target}: {failure}"),
                failures => format!("the request failed {failures} times, last on {target}: {failure}"),
            };
            return self.reject(RejectReason::EnginesFailed, message);
        }
        self.proceed(fleet, NextAttempt::split_if(split))
    }

    /// Excluded engines that came up after the returned time may be tried again. Once the longest ejection has passed,
    /// all engines qualify. Otherwise the request could keep waiting although an engine has recovered.
    pub(super) fn readmits_since(&self, now: Mono) -> Mono {
        if now.ms_since(self.retries.failed_at) >= MAX_OPEN_MS { Mono(0) } else { self.retries.failed_at }
    }

    /// Gives the engines that have come up after this time another chance.
    pub(super) fn readmit(&mut self, fleet: &Fleet, since: Mono) {
        fleet.engines.readmit_restarted(since, &mut self.excluded.prefill);
        fleet.engines.readmit_restarted(since, &mut self.excluded.decode);
        // A pair may have failed because of its path, so it is tried again only after a restart since the failure.
        let failed_at = self.retries.failed_at;
        self.excluded.pairs.retain(|(_, decode)| !fleet.engines.has_restarted_since(failed_at, *decode));
    }

    /// Notes whether the last failure suggests that its engine has gone away.
    pub(super) fn record_lost_connection(&mut self, now: Mono, cause: Cause) {
        let has_lost_work = matches!(cause, Cause::Disconnected | Cause::StaleConnection);
        self.is_accepted |= (has_lost_work || cause == Cause::Aborted) && !self.is_copy();
        self.retries.connection_lost_at = if has_lost_work || cause == Cause::Connect { Some(now) } else { None };
    }

    /// Whether an endpoint that has not failed the request could take its first leg, now or after a pause.
    fn has_route(&self, fleet: &Fleet) -> bool {
        let placer = fleet.placer();
        let demand = &self.demand;
        let any = Policy::RoundRobin;
        let can_split =
            self.not_split.is_none() && placer.choose_prefill(demand, any, &self.excluded.prefill).is_some();
        can_split
            || self.can_aggregate(fleet)
            || fleet.engines.expects_engine(fleet.now, demand, &self.excluded.decode, self.retries.error_from)
    }

    fn can_aggregate(&self, fleet: &Fleet) -> bool {
        self.rules.allows_aggregated(fleet, &self.demand)
            && fleet.placer().choose_aggregated(&self.demand, Policy::RoundRobin, &self.excluded.decode).is_some()
    }

    /// Whether the request must be split, and every decode endpoint that is left has failed it.
    pub(super) fn has_failed_on_all_decodes(&self, fleet: &Fleet) -> bool {
        !self.excluded.decode.endpoints().is_empty()
            && !self.rules.allows_aggregated(fleet, &self.demand)
            && !fleet.engines.has_decode(&self.demand, &self.excluded.decode)
    }

    /// Whether a decode endpoint is left after a decode leg from `prefill` has failed, with that prefill engine or
    /// another.
    fn has_other_pair(&self, fleet: &Fleet, prefill: &Target) -> bool {
        if !prefill.engine.pairing.connector.is_concurrent() {
            return fleet.engines.has_decode(&self.demand, &self.excluded.decode);
        }
        fleet.placer().choose_prefill(&self.demand, Policy::RoundRobin, &self.excluded_prefills(fleet)).is_some()
    }

    /// Excludes the failed endpoints or pair from later attempts.
    fn exclude(&mut self, fleet: &Fleet, leg: FailedLeg<'_>, cause: Cause, is_rank_fault: bool) {
        match leg {
            FailedLeg::Prefill { prefill, .. } => self.excluded.prefill.add(prefill, is_rank_fault),
            // Avoid the prefill engine too, because a decode engine also returns a server error when it cannot reach
            // its prefill engine.
            FailedLeg::Decode { prefill, decode } if cause == Cause::ServerError => {
                let mut others = self.excluded.prefill.clone();
                others.add_engine(prefill.endpoint.engine);
                let other = fleet.placer().choose_prefill(&self.demand, Policy::RoundRobin, &others);
                if other.is_some_and(|pick| !pick.verdict.is_failing()) {
                    self.excluded.prefill = others;
                }
                if prefill.engine.pairing.connector.is_concurrent() && !decode.has_siblings() {
                    self.excluded.pairs.push((prefill.endpoint.engine, decode.endpoint.engine))
                } else {
                    self.excluded.decode.add(decode, is_rank_fault)
                }
            }
            FailedLeg::Decode { decode: target, .. } | FailedLeg::Aggregated(target) => {
                self.excluded.decode.add(target, is_rank_fault);
            }
        }
    }

    /// The prefill endpoints that are not tried again.
    pub(super) fn excluded_prefills(&self, fleet: &Fleet) -> Exclusions {
        let mut excluded = self.excluded.prefill.clone();
        fleet.engines.exclude_isolated(&self.demand, &mut excluded);
        if self.retries.failures > 0 || !self.excluded.pairs.is_empty() {
            let has_failed = |prefill, decode| self.unusable_decodes(fleet, prefill).covers_engine(decode);
            fleet.engines.exclude_cut_off(&self.demand, has_failed, &mut excluded);
        }
        // For a copy, exclude each prefill engine whose paths are all known to hang or fail. A copy gets only one
        // attempt, so it is better to wait for another prefill engine, even a full one.
        if self.is_copy() && fleet.paths.has_gray() {
            let context = fleet.engines.needed_context(&self.demand);
            for prefill in fleet.engines.iter().filter(|it| it.can_prefill(&self.demand, context)) {
                let is_losing = |decode: &Engine| fleet.paths.is_losing(decode.path_from(prefill.end(None), None));
                if fleet.engines.partners(prefill, &self.demand, context).all(is_losing) {
                    excluded.add_engine(prefill.id);
                }
            }
        }
        excluded
    }

    /// The decode endpoints that are not tried again with this prefill engine.
    pub(super) fn excluded_decodes(&self, prefill: EngineId) -> Exclusions {
        let mut excluded = self.excluded.decode.clone();
        self.excluded.pairs.iter().filter(|(from, _)| *from == prefill).for_each(|(_, to)| excluded.add_engine(*to));
        excluded
    }

    /// Like [`excluded_decodes`](Self::excluded_decodes), but also includes the engines to which all paths are taken
    /// out.
    pub(super) fn unusable_decodes(&self, fleet: &Fleet, prefill: EngineId) -> Exclusions {
        let mut excluded = self.excluded_decodes(prefill);
        fleet.engines.exclude_taken_out(prefill, &mut excluded);
        excluded
    }

    /// Sends the KV cache to another decode engine after a connect failure, which leaves the cache unfetched.
    pub(super) fn redirect_kv(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        prefill: &Target,
        decode: &Target,
        failure: &Failure,
    ) -> Option<Step> {
        let connector = prefill.engine.pairing.connector;
        let is_bound_to_attempt = connector.is_concurrent() || connector.protocol().pushes_by_id;
        if failure.cause != Cause::Connect || is_bound_to_attempt || self.rules.retries == 0 {
            return None;
        }
        self.excluded.decode.add_engine(decode.endpoint.engine);
        let choice = self.choose_decode(fleet, prefill, (Scope::Any, "")).ok()?;
        fleet.eject_engine(decode);
        self.update_attempt(|attempt| attempt.failed = Some(format!("{decode}: {failure}")));
        self.start_attempt();
        self.trail.faults = KnownFaults::default();
        self.update_attempt(|attempt| {
            attempt.prefill = Some(prefill.engine.name.clone());
            attempt.prefill_why = "it has already computed the prompt".to_owned();
        });
        Some(self.decode(fleet, prefill.clone(), choice))
    }
}
