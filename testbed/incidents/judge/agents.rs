//! The rule that an incident is not worse with agents than without. `ours` is the play with agents here.

use std::collections::BTreeMap;

use super::{Comparison, Detail, Loss, allowed, seconds};
use crate::incident::{Agents, Fault, FaultKind};
use crate::play::{Ending, Play};
use crate::world::{Call, MS, SECOND, Time};

/// The mean answer may take this many times as long with agents, plus `SLOWER_BY`.
const SLOWER_TIMES: f64 = 1.25;
const SLOWER_BY: Time = 500 * MS;
/// A gateway needs about this long to find a bad KV path, from the first transfer over it.
const FINDING_TAKES: Time = 5 * SECOND;
/// Without any fault, a class's mean first token may take this many times as long, plus `LATER_BY`.
const LATER_TIMES: f64 = 1.1;
const LATER_BY: Time = 100 * MS;
/// A request is delayed if it spends this long on no engine before its response begins.
const DELAY: Time = 200 * MS;
/// One request in this many may be delayed or unsplit only because there are agents.
const TOLERATED_ONE_IN: usize = 20;
/// A request may stay this much longer on a host without power.
const MAX_STRANDED_BY: Time = 5 * SECOND;
/// An engine whose agent has a fault must keep one in this many of its requests, if it would have had `MIN_REQUESTS`.
const MIN_SHARE_ONE_IN: usize = 4;
const MIN_REQUESTS: usize = 20;

impl Comparison<'_> {
    pub(super) fn judge_agents(&self, losses: &mut BTreeMap<Loss, Detail>) {
        if self.loses_engine_beside_bad_path() {
            return;
        }
        let (ours, theirs) = (self.tally(self.ours), self.tally(self.theirs));
        let total = ours.requests;
        if ours.unserved() > allowed(theirs.unserved(), total) {
            let detail =
                format!("{} against {} of {total}: {}", ours.unserved(), theirs.unserved(), self.usual_failure());
            losses.insert(Loss::AgentFailures, Detail::count(ours.unserved(), detail));
        }
        if theirs.unserved() > allowed(ours.unserved(), total) {
            // The play that fails more requests has less work, so its speed is no measure.
            return;
        }
        let served = self.requests().filter(|request| self.is_served_by_both(*request)).count().max(1) as u64;
        let (our_mean, their_mean) = (ours.time / served, theirs.time / served);
        if our_mean > (their_mean as f64 * SLOWER_TIMES) as Time + SLOWER_BY && !self.was_idle_when_other_found_fault()
        {
            let detail = format!("{served} answers took {} each against {}", seconds(our_mean), seconds(their_mean));
            losses.insert(Loss::AgentSlower, Detail::time(our_mean, detail));
        }
        let mut compare = |loss, what: &str, is_counted: fn(&Play<'_>, usize) -> bool| {
            let [ours, theirs] =
                [self.ours, self.theirs].map(|it| self.requests().filter(|at| is_counted(it, *at)).count());
            if ours > allowed(theirs, total) + total / TOLERATED_ONE_IN {
                losses.insert(loss, Detail::count(ours, format!("{ours} against {theirs} of {total} {what}")));
            }
        };
        // A wait in the gateway is no loss if it replaces a longer one in an engine.
        if our_mean > their_mean {
            compare(Loss::AgentDelays, "waited in the gateway", |play, at| {
                time_in_gateway(play, at) > DELAY && !play.observer.has_met_limit[at]
            });
        }
        if self.incident.pools[self.pool].prefills > 0 {
            compare(Loss::AgentUnsplit, "were not split", is_unsplit);
        }
        // An engine that restarts without its agent is out by design, which can leave only a bad pair.
        if !self.incident.faults.iter().any(|fault| fault.kind.is_of_agent()) {
            compare(Loss::AgentRecomputes, "had their prompts computed twice", is_recomputed);
        }
        let [ours, theirs] = [self.ours, self.theirs].map(|play| play.observer.without_power[self.pool]);
        if ours > theirs + MAX_STRANDED_BY {
            let detail =
                format!("a request stayed for {} against {} on a host without power", seconds(ours), seconds(theirs));
            losses.insert(Loss::AgentStranded, Detail::time(ours, detail));
        }
        self.judge_shares(losses);
        if self.faults().next().is_none() && self.incident.faults.is_empty() {
            self.judge_first_tokens(losses);
        }
    }

    /// An engine that restarts while its agent is gone stays out by design, because nothing proves its identity to a
    /// gateway that does not list it. Only the play with agents may then have nothing but the bad path left.
    fn loses_engine_beside_bad_path(&self) -> bool {
        let faults = || self.incident.faults.iter().filter(|fault| fault.pool == self.pool);
        let restarts_alone = |crash: &Fault| {
            let Some(restart_s) = crash.to_s else { return false };
            let mut gone = faults().filter(|it| matches!(it.kind, FaultKind::DeadAgent | FaultKind::StoppedAgent));
            gone.any(|it| it.engine == crash.engine && it.covers(restart_s * SECOND))
        };
        self.incident.agents == Some(Agents::Reporting)
            && faults().any(|it| it.kind.is_of_path())
            && faults().any(|it| it.kind == FaultKind::Crash && restarts_alone(it))
    }

    /// Only a transfer reveals a bad path. If the play with agents had finished its backlog when the fault began, and the
    /// other had not, then only the other knows of the fault when the next burst comes.
    fn was_idle_when_other_found_fault(&self) -> bool {
        self.faults().filter(|fault| fault.kind.is_of_path()).any(|fault| {
            let is_transfer = |call: &&Call| {
                let is_of_pool = call.request.is_some_and(|at| self.theirs.requests[at].pool == self.pool);
                is_of_pool && call.source.is_some() && fault.covers(call.sent_at)
            };
            let Some(met_at) = self.theirs.world.calls.iter().filter(is_transfer).map(|it| it.sent_at).min() else {
                return false;
            };
            let is_open = |request: usize| {
                let outcome = &self.ours.outcomes[request];
                outcome.sent_at.is_some_and(|at| at < met_at + FINDING_TAKES)
                    && outcome.ending == Some(Ending::Served)
                    && outcome.first_byte_at.is_some_and(|at| at >= fault.from_s * SECOND)
            };
            !self.requests().any(is_open)
        })
    }

    /// The mean answer hides a wait that is short beside the output, or that only one class has.
    fn judge_first_tokens(&self, losses: &mut BTreeMap<Loss, Detail>) {
        // In overload the classes share one backlog, so batch waits for as long as strict requests are spared.
        let mut spared: Time = 0;
        for (class, is_batch) in [("strict", false), ("batch", true)] {
            let of_class = self.requests().filter(|at| self.ours.requests[*at].is_batch == is_batch);
            let served = Vec::from_iter(of_class.filter(|at| self.is_served_by_both(*at)));
            if served.len() < MIN_REQUESTS {
                continue;
            }
            let [ours, theirs] = [self.ours, self.theirs].map(|play| {
                let outcomes = served.iter().map(|at| &play.outcomes[*at]);
                outcomes.map(|it| it.first_byte_at.unwrap() - it.sent_at.unwrap()).sum::<Time>() / served.len() as Time
            });
            if ours > (theirs as f64 * LATER_TIMES) as Time + LATER_BY + spared / served.len() as Time {
                let detail = format!("{class} requests began after {} ms against {} ms", ours / MS, theirs / MS);
                losses.insert(Loss::AgentFirstTokens, Detail::time(ours, detail));
            }
            if self.incident.pools[self.pool].load > 100 {
                spared = theirs.saturating_sub(ours) * served.len() as Time;
            }
        }
    }

    fn judge_shares(&self, losses: &mut BTreeMap<Loss, Detail>) {
        for fault in self.incident.faults.iter().filter(|fault| fault.pool == self.pool && fault.kind.is_of_agent()) {
            let engine = self.ours.world.first_engine(self.pool) + fault.engine;
            let [ours, theirs] = [self.ours, self.theirs].map(|play| {
                let calls = play.world.calls.iter().filter(|call| call.engine == engine && call.request.is_some());
                calls.filter(|call| fault.covers(call.sent_at)).count()
            });
            let is_healthy = self.faults().all(|other| other.engine != fault.engine);
            if is_healthy && theirs >= MIN_REQUESTS && ours * MIN_SHARE_ONE_IN < theirs {
                let detail = format!("the healthy engine {} got {ours} requests against {theirs}", fault.engine);
                losses.insert(Loss::AgentIdle, Detail::count(theirs - ours, detail));
            }
        }
    }
}

fn is_unsplit(play: &Play<'_>, request: usize) -> bool {
    let outcome = &play.outcomes[request];
    outcome.ending == Some(Ending::Served) && play.world.calls[outcome.relayed[0]].source.is_none()
}

fn is_recomputed(play: &Play<'_>, request: usize) -> bool {
    let calls = play.outcomes[request].calls.iter().map(|call| &play.world.calls[*call]);
    calls.filter(|call| call.source.is_none() && call.generated > 0).count() > 1
}

/// The time before a request's first leg, and between its prefill leg and its decode leg.
fn time_in_gateway(play: &Play<'_>, request: usize) -> Time {
    let (outcome, calls) = (&play.outcomes[request], &play.world.calls);
    let before = outcome.calls.first().map_or(outcome.ended_at, |call| calls[*call].sent_at) - outcome.sent_at.unwrap();
    let between = |call: &usize| Some(calls[*call].sent_at.saturating_sub(calls[calls[*call].source?].last_token_at));
    before + outcome.relayed.first().and_then(between).unwrap_or(0)
}
