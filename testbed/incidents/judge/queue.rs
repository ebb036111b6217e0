//! The rules of the queue: a class's own wait and its least share, equal work for clients, preemption and targets. They are
//! judged only in pools without faults.

use std::collections::BTreeMap;

use super::{Comparison, Detail, Loss, MAX_HELD, seconds};
use crate::incident::{CLASS_WAIT, Setting};
use crate::play::{Ending, Play, SAMPLE_INTERVAL};
use crate::traffic::answer_time;
use crate::world::{MS, Time};

/// While all clients have a backlog, one may hold this many times as many sessions as another.
const MAX_SESSION_RATIO: f64 = 1.5;
const MAX_LATE_PERCENT: usize = 1;

impl Comparison<'_> {
    /// Whether a request has left the queue because the wait of its class was over, as the operator has asked.
    pub(super) fn has_timed_out(&self, play: &Play<'_>, request: usize) -> bool {
        let outcome = &play.outcomes[request];
        self.incident.has(Setting::ClassWait)
            && !play.requests[request].is_batch
            && matches!(outcome.ending, Some(Ending::Failed(_)))
            && outcome.calls.is_empty()
            && time_in_queue(play, request) >= CLASS_WAIT
    }

    pub(super) fn judge_target(&self, losses: &mut BTreeMap<Loss, Detail>) {
        let Some(target_ms) = self.incident.pools[self.pool].ttft_target_ms else { return };
        let mut streams = 0;
        let mut late = 0;
        for at in self.requests().filter(|at| self.ours.requests[*at].is_streamed && !self.ours.requests[*at].is_batch)
        {
            let outcome = &self.ours.outcomes[at];
            streams += 1;
            late += usize::from(outcome.first_byte_at.is_none_or(|it| it > outcome.sent_at.unwrap() + target_ms * MS));
        }
        if self.faults().next().is_none() && 100 * late > MAX_LATE_PERCENT * streams {
            let text = format!("{late} of {streams} strict streams missed their target");
            losses.insert(Loss::MissedTarget, Detail::count(late, text));
        }
    }

    pub(super) fn judge_queue(&self, losses: &mut BTreeMap<Loss, Detail>) {
        if self.faults().next().is_some() {
            return;
        }
        let incident = self.incident;
        let queue = &self.ours.observer.queues[self.pool];
        let mut check = |loss, time: Time, limit: Time, what: &str| {
            if time > limit {
                losses.insert(loss, Detail::time(time, format!("{what} for {}", seconds(time))));
            }
        };
        if incident.has(Setting::ClassWait) {
            let strict = self.requests().filter(|at| !self.ours.requests[*at].is_batch);
            let longest = strict.map(|at| time_in_queue(self.ours, at)).max().unwrap_or(0);
            check(Loss::Overstayed, longest, CLASS_WAIT + SAMPLE_INTERVAL, "a strict request was queued");
        }
        if incident.has(Setting::BatchShare) {
            let limit = MAX_HELD + answer_time(&incident.pools[self.pool]);
            check(Loss::Starved, queue.starved.longest, limit, "batch had under half of its share");
        }
        if incident.preempts(self.pool) && !incident.has(Setting::MaxSessions) && !incident.has(Setting::BatchShare) {
            check(
                Loss::NotPreempted,
                queue.behind_batch.longest,
                MAX_HELD,
                "strict requests were held while batch ran",
            );
        }
        if incident.has(Setting::LongAnswers)
            && let Some((least, most)) = queue.sessions.iter().min().zip(queue.sessions.iter().max())
            && *most as f64 > MAX_SESSION_RATIO * *least as f64
        {
            let text = format!("the clients with a backlog held sessions in the ratio {:?}", queue.sessions);
            losses.insert(Loss::UnfairShare, Detail::count(most - least, text));
        }
    }
}

/// The time until a request's first call, or until its end if it had none.
fn time_in_queue(play: &Play<'_>, request: usize) -> Time {
    let outcome = &play.outcomes[request];
    outcome.calls.first().map_or(outcome.ended_at, |call| play.world.calls[*call].sent_at) - outcome.sent_at.unwrap()
}
