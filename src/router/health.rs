//! Health: takes the evidence about engines, and gives one [`EndpointHealth`] for each endpoint and pair.
//!
//! The evidence is the watchers' reports, the outcomes of legs (breaker.rs and outliers.rs), the time that requests go
//! unanswered (silence.rs), the times of tokens (speed.rs), and the output check (checks.rs). Slowness does not affect
//! the verdict. Placement treats it as a cost, like a gray path (../paths/).

mod breaker;
mod broken_streams;
mod checks;
mod error_rate;
mod outliers;
mod poison;
mod readiness;
mod silence;
mod speed;
mod stalls;
mod trials;
mod verdict;

use std::collections::BTreeMap;

use seam_cores::health::Thresholds;
use seam_engines::State;
use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::engines::{Endpoint, EndpointId, Engine, EngineId, Engines, Purpose, Target};
use super::placement::Exclusions;
use breaker::Breakers;
pub(super) use breaker::{BreakerKey, MAX_OPEN_MS};
pub(super) use broken_streams::BrokenStreams;
use checks::Verdicts;
pub use checks::{
    Check, CheckMode, CheckReport, CheckResult, CheckTarget, Finding, Grade, LastResult, ModelResults,
    NamedCheckTarget, NotExcluded, Part, Sample, SharedCheck,
};
pub(super) use checks::{Checker, Checks, Culprit, SharedVerdict};
pub(super) use error_rate::ErrorRate;
use outliers::Outliers;
use poison::Failure;
pub(super) use poison::{MAX_CRASHES, NEXT_POLL_MS, NOTICED_WITHIN_MS, Poison, Run};
pub(super) use silence::Silence;
pub(super) use speed::Speed;
pub(super) use trials::Trials;
pub(super) use verdict::{EndpointHealth, Problem};

/// The time within which an operator's abort or pause becomes visible on all engines, in milliseconds. It covers two
/// polls and some slack.
pub(crate) const ABORT_SETTLES_MS: u64 = 1_500;

/// What the gateway has learned about its engines from their failures and their speed. Each endpoint also has its own
/// [`Silence`] and [`Speed`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Health {
    pub(crate) thresholds: Thresholds,
    pub(super) breakers: Breakers,
    pub(super) outliers: Outliers,
    pub(crate) poison: Poison,
    pub(crate) trials: Trials,
    pub(super) broken_streams: BrokenStreams,
    pub(super) output: Verdicts,
    /// The time at which each engine has last aborted a request, if that was recently.
    pub(super) aborts: BTreeMap<EngineId, Mono>,
    /// The time at which each engine has last rejected the gateway's key, unless it has served a request since.
    #[serde(default)]
    pub(super) key_rejections: BTreeMap<EngineId, Mono>,
    /// See [`Input::Unreachable`](crate::Input::Unreachable).
    #[serde(default)]
    pub(crate) unreachable: BTreeMap<NodeName, String>,
    refreshed_at: Mono,
}

impl Health {
    /// The verdict on all ranks of an engine.
    #[inline]
    pub(super) fn of_engine(&self, now: Mono, engine: &Engine) -> EndpointHealth {
        let reach = Problem::Dead.last_resort_if(self.connect_error(engine).is_some());
        engine.verdict().max(self.of_breaker(now, BreakerKey::Engine(engine.id))).max(reach)
    }

    /// Why this gateway cannot connect to an engine that is reported as up.
    #[inline]
    pub(super) fn connect_error(&self, engine: &Engine) -> Option<&String> {
        if self.unreachable.is_empty() || !engine.is_up() {
            return None;
        }
        self.unreachable.get(&engine.contact.name)
    }

    /// The verdict on one rank alone. The caller must also apply the verdict on the rank's engine.
    #[inline(always)]
    pub(super) fn of_rank(&self, now: Mono, (id, rank): (EndpointId, &Endpoint)) -> EndpointHealth {
        match rank.state {
            State::Asleep => EndpointHealth::Out(Problem::Asleep),
            _ if self.output.excludes(Culprit::Endpoint(id)) => EndpointHealth::Out(Problem::Wrong),
            State::Dead => EndpointHealth::LastResort(Problem::Dead),
            State::Stuck => EndpointHealth::LastResort(Problem::Stuck),
            _ if rank.silence.is_silent() => EndpointHealth::LastResort(Problem::Silent),
            State::Up | State::Unknown if self.breakers.is_open(now, BreakerKey::Rank(id)) => {
                EndpointHealth::LastResort(Problem::Ejected)
            }
            State::Up | State::Unknown if self.outliers.sits_out(id) => EndpointHealth::LastResort(Problem::Outlier),
            State::Up | State::Unknown => Problem::Unchecked.last_resort_if(self.output.unchecked.contains_key(&id)),
        }
    }

    /// Like [`of_rank`](Self::of_rank), for one kind of leg.
    #[inline(always)]
    pub(super) fn of_leg(
        &self,
        now: Mono,
        rank @ (id, _): (EndpointId, &Endpoint),
        purpose: Purpose,
    ) -> EndpointHealth {
        match purpose {
            Purpose::Prefill if self.output.excludes(Culprit::Sender(id)) => EndpointHealth::Out(Problem::Wrong),
            Purpose::Decode { .. } if self.output.excludes(Culprit::Receiver(id)) => {
                EndpointHealth::Out(Problem::Wrong)
            }
            _ => self.of_rank(now, rank),
        }
    }

    /// The verdict on KV transfers between two engines.
    #[inline]
    pub(super) fn of_pair(&self, now: Mono, prefill: EngineId, decode: EngineId) -> EndpointHealth {
        if self.output.excludes(Culprit::Pair(prefill, decode)) {
            EndpointHealth::Out(Problem::Wrong)
        } else {
            self.of_breaker(now, BreakerKey::Pair { prefill, decode })
        }
    }

    #[inline]
    fn of_breaker(&self, now: Mono, key: BreakerKey) -> EndpointHealth {
        Problem::Ejected.last_resort_if(self.breakers.is_open(now, key))
    }

    pub(super) fn is_ejected(&self, now: Mono, engine: EngineId) -> bool {
        self.breakers.is_open(now, BreakerKey::Engine(engine))
    }

    /// Whether some pair is ejected or excluded for wrong output.
    pub(super) fn has_bad_pairs(&self) -> bool {
        self.breakers.has_pairs() || !self.output.excluded.is_empty()
    }

    /// The prefill and the decode engine of each pair whose circuit breaker is open.
    pub(super) fn ejected_pairs(&self, now: Mono) -> impl Iterator<Item = (EngineId, EngineId)> {
        self.breakers.open_pairs(now)
    }

    /// Whether an endpoint, or its pair with `source`, has failed a request and served none since.
    pub(super) fn has_failed(&self, id: EndpointId, source: Option<EngineId>) -> bool {
        BreakerKey::all(id, source).any(|key| self.breakers.has_errors(key))
    }

    /// Records that a leg is sent. In this method and the following ones, `source` is the prefill endpoint if the leg
    /// is a decode leg.
    pub(super) fn record_start(&mut self, now: Mono, target: &Target, source: Option<&Target>) {
        BreakerKey::of_leg(target, source).for_each(|key| self.breakers.start_request(now, key));
    }

    pub(super) fn record_success(&mut self, target: &Target, source: Option<&Target>) {
        BreakerKey::of_leg(target, source).for_each(|key| self.breakers.close(key, target.choice));
        self.key_rejections.remove(&target.endpoint.engine);
    }

    /// Records that a run has failed on `engine`, for the detection of poison requests. `choices` is the sequence number
    /// of the latest routing choice.
    pub(super) fn record_crash(
        &mut self,
        now: Mono,
        Run { fingerprint, sent_at, until, was_alone }: Run,
        choices: u64,
        (engine, up_since, is_crash): (EngineId, Mono, bool),
    ) {
        // Detect a restart by the time at which the engine came up. The breaker alone would miss the restart, because
        // the other requests that failed in this crash have already added new errors to it.
        let has_restarted = self.poison.last_failure(fingerprint, engine).is_some_and(|at| at < up_since);
        let has_recovered = has_restarted || !self.breakers.has_errors(BreakerKey::Engine(engine));
        let failure = Failure { engine, sent_at, at: now, choices, is_crash, was_alone, until };
        self.poison.record(fingerprint, failure, has_recovered);
    }

    /// Excludes the engines that have just aborted requests, probably all because of the same operator command.
    pub(crate) fn exclude_aborting(&self, from: &mut Exclusions) {
        self.aborts.keys().for_each(|engine| from.add_engine(*engine));
    }

    /// Closes the breakers of an engine that has recovered or is gone.
    pub(super) fn close_breakers(&mut self, engine: EngineId) {
        self.breakers.forget(engine);
        self.outliers.forget(engine);
        self.key_rejections.remove(&engine);
    }

    pub(super) fn has_recent_aborts(&self) -> bool {
        !self.aborts.is_empty()
    }

    /// Drops expired evidence, and compares the endpoints with their peers again.
    pub(super) fn refresh(&mut self, now: Mono, engines: &mut Engines) {
        self.aborts.retain(|_, at| now.ms_since(*at) < 2 * ABORT_SETTLES_MS);
        self.poison.expire(now);
        self.broken_streams.expire(now);
        speed::compare(engines, &self.thresholds);
        self.outliers.decay(engines, now, self.refreshed_at);
        silence::compare(engines, now, std::mem::replace(&mut self.refreshed_at, now));
    }
}
