//! Detects silent endpoints, which accept requests but do not respond while their peers do.
//!
//! Their status may look healthy, so the evidence is the time that this gateway's requests have waited there.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::slowness::lower_median;
use super::{EndpointId, Engine, Fleet, Target};
use crate::base::core::Mono;

/// An endpoint is silent after requests were overdue there for this many milliseconds in all, and for this many times
/// as long as its peers take to answer.
const MIN_SILENCE_MS: u64 = 2_000;
const PEER_FACTOR: f64 = 4.0;
/// A request is overdue after this many times the expected time of the prompts up to its own.
pub(super) const PROMPT_FACTOR: u64 = 3;
/// After this many clients in a row gave up, the endpoint can count as silent even while it generates tokens.
const MAX_ABANDONED: u8 = 2;
/// Unless a trial request decides first, a silent endpoint gets client requests again after this many milliseconds.
const RETEST_MS: u64 = 30_000;
/// The weight of a new sample in the moving average.
const WEIGHT: f64 = 0.25;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Awaited {
    choice: u64,
    sent: Mono,
    due: Mono,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Silence {
    /// The requests without a first byte, by ascending choice.
    awaited: VecDeque<Awaited>,
    /// Since the last response: the time with an overdue request, the first such request, and the clients that gave up.
    overdue_ms: u64,
    first_overdue: Option<u64>,
    abandoned: u8,
    /// The newest choice that the endpoint has responded to.
    last_answered: u64,
    /// The EWMA of the endpoint's time to first byte, in milliseconds.
    answer_ms: Option<f64>,
    /// The endpoint gets no requests until this time.
    until: Option<Mono>,
}

impl Silence {
    #[inline]
    pub(super) fn is_silent(&self) -> bool {
        self.until.is_some()
    }

    pub(super) fn expect(&mut self, now: Mono, choice: u64, within_ms: u64) {
        self.awaited.push_back(Awaited { choice, sent: now, due: now.plus_ms(within_ms) });
    }

    /// Stops waiting for the request of this choice.
    pub(super) fn release(&mut self, choice: u64) {
        self.position(choice).and_then(|at| self.awaited.remove(at));
    }

    pub(super) fn answer(&mut self, now: Mono, choice: u64) {
        if let Some(awaited) = self.position(choice).and_then(|at| self.awaited.remove(at)) {
            let ms = now.ms_since(awaited.sent).max(1) as f64;
            self.answer_ms = Some(self.answer_ms.map_or(ms, |mean| mean + WEIGHT * (ms - mean)));
        }
        self.last_answered = self.last_answered.max(choice);
        self.clear();
    }

    pub(super) fn clear(&mut self) {
        (self.overdue_ms, self.first_overdue, self.abandoned, self.until) = (0, None, 0, None);
    }

    fn position(&self, choice: u64) -> Option<usize> {
        self.awaited.binary_search_by_key(&choice, |awaited| awaited.choice).ok()
    }

    fn advance(&mut self, now: Mono, since: Mono, is_generating: bool) {
        if is_generating && self.abandoned < MAX_ABANDONED {
            (self.overdue_ms, self.first_overdue, self.until) = (0, None, None);
        } else if let Some(oldest) = self.awaited.front().filter(|oldest| oldest.due < now) {
            self.overdue_ms += now.ms_since(oldest.due.max(since));
            self.first_overdue.get_or_insert(oldest.choice);
        }
        if self.until.take_if(|until| *until <= now).is_some() {
            self.overdue_ms = 0;
        }
    }
}

impl Fleet {
    /// Updates which endpoints are silent. `since` is the time of the last call.
    pub(super) fn refresh_silence(&mut self, now: Mono, since: Mono) {
        for rank in self.engines.iter_mut().flat_map(|engine| &mut engine.endpoints) {
            rank.silence.advance(now, since, rank.is_generating);
        }
        let ranks = self.engines.iter().flat_map(|engine| engine.ranks().map(move |rank| (engine, rank)));
        let suspects = ranks.filter(|(_, (_, rank))| rank.silence.overdue_ms >= MIN_SILENCE_MS);
        let verdicts: Vec<_> =
            suspects.map(|(engine, (id, rank))| (id, self.is_silent(engine, &rank.silence))).collect();
        for (id, is_silent) in verdicts {
            if let Some(Silence { until, .. }) = self.endpoint_mut(id).map(|rank| &mut rank.silence) {
                *until = is_silent.then(|| until.unwrap_or(now.plus_ms(RETEST_MS)));
            }
        }
    }

    /// Compares an endpoint with the peers that have responded to a request newer than its first overdue one.
    fn is_silent(&self, engine: &Engine, own: &Silence) -> bool {
        let peers = self.peers_of(engine).chain([engine]).flat_map(|peer| &peer.endpoints).map(|rank| &rank.silence);
        let is_ahead = |peer: &&Silence| {
            peer.overdue_ms < MIN_SILENCE_MS && own.first_overdue.is_some_and(|first| peer.last_answered > first)
        };
        let usual_ms = lower_median(peers.filter(is_ahead).filter_map(|peer| peer.answer_ms).collect());
        usual_ms.is_some_and(|usual_ms| own.is_silent() || own.overdue_ms as f64 >= PEER_FACTOR * usual_ms)
    }

    /// Counts a client disconnect against the endpoint, if the request was overdue.
    pub(in crate::cores::routing) fn record_abandoned(&mut self, now: Mono, target: &Target) {
        let Some(silence) = self.endpoint_mut(target.endpoint).map(|rank| &mut rank.silence) else { return };
        if silence.position(target.choice).and_then(|at| silence.awaited.get(at)).is_some_and(|it| it.due < now) {
            silence.abandoned = silence.abandoned.saturating_add(1);
        }
    }

    pub(in crate::cores::routing) fn record_trial(&mut self, now: Mono, endpoint: EndpointId, is_answered: bool) {
        match self.endpoint_mut(endpoint).map(|rank| &mut rank.silence) {
            Some(silence) if is_answered => silence.clear(),
            Some(Silence { until: Some(until), .. }) => *until = now.plus_ms(RETEST_MS),
            _ => {}
        }
    }
}
