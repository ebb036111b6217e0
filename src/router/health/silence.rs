//! Detects silent endpoints, which accept requests but do not respond while their peers do.
//!
//! Their status may look healthy, so the evidence is the time that this gateway's requests have waited there.
//! The count of those requests also tells placement how many can still be waiting in the engine.

use std::collections::VecDeque;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::{Engines, lower_median};

/// An endpoint is silent once requests have been overdue there for a total of `MIN_SILENCE_MS` milliseconds, and also
/// for `PEER_FACTOR` times as long as its peers take to respond.
const MIN_SILENCE_MS: u64 = 2_000;
const PEER_FACTOR: f64 = 4.0;
/// After this many clients in a row gave up, the endpoint can count as silent even while it generates tokens.
const MAX_ABANDONED: u8 = 2;
/// Unless a check decides first, a silent endpoint gets client requests again after this many milliseconds.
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
pub struct Silence {
    /// The requests that have no first byte yet, in the order in which they were routed.
    awaited: VecDeque<Awaited>,
    /// The total time during which some request has been overdue, in milliseconds. This field and the next two are
    /// reset whenever the endpoint responds.
    overdue_ms: u64,
    first_overdue: Option<u64>,
    abandoned: u8,
    /// The sequence number of the newest request that the endpoint has responded to.
    last_answered: u64,
    answered_at: Mono,
    /// The EWMA of the endpoint's time to first byte, in milliseconds.
    answer_ms: Option<f64>,
    /// The endpoint gets no requests until this time.
    until: Option<Mono>,
}

impl Silence {
    #[inline]
    pub(crate) fn is_silent(&self) -> bool {
        self.until.is_some()
    }

    pub fn expect(&mut self, now: Mono, choice: u64, within_ms: u64) {
        self.awaited.push_back(Awaited { choice, sent: now, due: now.plus_ms(within_ms) });
    }

    /// The endpoint's usual time to first byte, in milliseconds; 0 if unknown.
    pub(crate) fn answer_ms(&self) -> u64 {
        self.answer_ms.unwrap_or(0.0) as u64
    }

    /// The number of requests that have no first byte yet.
    #[inline]
    pub fn unanswered(&self) -> u32 {
        self.awaited.len() as u32
    }

    /// How long the oldest of the newest `count` unanswered requests has been overdue, in milliseconds.
    pub(crate) fn overdue_ms_of_newest(&self, now: Mono, count: u32) -> u64 {
        self.awaited.get(self.awaited.len().saturating_sub(count as usize)).map_or(0, |it| now.ms_since(it.due))
    }

    pub(super) fn is_overdue(&self, now: Mono, choice: u64) -> bool {
        self.position(choice).and_then(|at| self.awaited.get(at)).is_some_and(|it| it.due < now)
    }

    /// Keeps a request from being overdue, because it waits for something other than the endpoint. The time that it has
    /// already waited no longer counts either, unless that has led to a verdict, which only a check or a response ends.
    pub(crate) fn excuse(&mut self, choice: u64) {
        if !self.is_silent() && self.oldest().is_some_and(|oldest| oldest.choice == choice) {
            self.overdue_ms = 0;
            self.first_overdue = None;
        }
        if let Some(awaited) = self.position(choice).and_then(|at| self.awaited.get_mut(at)) {
            awaited.due = Mono(u64::MAX);
        }
    }

    /// Stops waiting for the request with this sequence number.
    pub fn release(&mut self, choice: u64) {
        self.position(choice).and_then(|at| self.awaited.remove(at));
    }

    pub fn record_response(&mut self, now: Mono, choice: u64) {
        if let Some(awaited) = self.position(choice).and_then(|at| self.awaited.remove(at)) {
            let ms = now.ms_since(awaited.sent).max(1) as f64;
            self.answer_ms = Some(self.answer_ms.map_or(ms, |mean| mean + WEIGHT * (ms - mean)));
        }
        self.last_answered = self.last_answered.max(choice);
        self.answered_at = now;
        self.clear();
    }

    pub fn clear(&mut self) {
        self.overdue_ms = 0;
        self.first_overdue = None;
        self.abandoned = 0;
        self.until = None;
    }

    fn oldest(&self) -> Option<Awaited> {
        self.awaited.iter().find(|awaited| awaited.due < Mono(u64::MAX)).copied()
    }

    fn position(&self, choice: u64) -> Option<usize> {
        self.awaited.binary_search_by_key(&choice, |awaited| awaited.choice).ok()
    }

    /// Adds the overdue time between `since` and `now`.
    fn advance(&mut self, now: Mono, since: Mono, is_generating: bool) {
        if is_generating && self.abandoned < MAX_ABANDONED {
            self.overdue_ms = 0;
            self.first_overdue = None;
            self.until = None;
        } else if let Some(oldest) = self.oldest().filter(|oldest| oldest.due < now) {
            self.overdue_ms += now.ms_since(oldest.due.max(since));
            self.first_overdue.get_or_insert(oldest.choice);
        }
        if self.until.take_if(|until| *until <= now).is_some() {
            self.overdue_ms = 0;
        }
    }

    /// Whether requests have been overdue for long enough to compare the endpoint with its peers.
    fn is_suspect(&self) -> bool {
        self.overdue_ms >= MIN_SILENCE_MS
    }

    /// Whether the endpoint is silent compared with its peers. A peer counts only if it has answered a request that is
    /// newer than this endpoint's first overdue request.
    fn is_silent_among<'a>(&self, peers: impl Iterator<Item = &'a Self>) -> bool {
        let is_ahead =
            |peer: &&Self| !peer.is_suspect() && self.first_overdue.is_some_and(|first| peer.last_answered > first);
        let usual_ms = lower_median(peers.filter(is_ahead).filter_map(|peer| peer.answer_ms).collect());
        usual_ms.is_some_and(|usual_ms| self.is_silent() || self.overdue_ms as f64 >= PEER_FACTOR * usual_ms)
    }

    /// Counts a client disconnect, if the request with this sequence number was overdue.
    pub(crate) fn record_abandoned(&mut self, now: Mono, choice: u64) {
        self.abandoned = self.abandoned.saturating_add(self.is_overdue(now, choice).into());
    }

    /// A check that is answered ends the silence, and one that times out extends it.
    pub fn record_check(&mut self, now: Mono, is_answered: bool) {
        if is_answered {
            self.clear();
        } else if let Some(until) = &mut self.until {
            *until = now.plus_ms(RETEST_MS);
        } else {
            // Treat the timeout as evidence of silence. If the engine has no metrics, nothing else would show that it
            // has stopped.
            self.abandoned = MAX_ABANDONED;
            let since = self.oldest().map_or(now, |oldest| oldest.due.max(self.answered_at));
            self.overdue_ms = self.overdue_ms.max(now.ms_since(since));
        }
    }
}

/// Updates which endpoints are silent. `since` is the time of the last call.
pub(super) fn compare(engines: &mut Engines, now: Mono, since: Mono) {
    engines.endpoints_mut().for_each(|rank| rank.silence.advance(now, since, rank.quiet_since.is_none()));
    let mut verdicts = Vec::new();
    for engine in engines.iter() {
        for (id, rank) in engine.ranks().filter(|(_, rank)| rank.silence.is_suspect()) {
            let peers = engines.peers_of(engine).chain([engine]).flat_map(|peer| &peer.endpoints);
            verdicts.push((id, rank.silence.is_silent_among(peers.map(|peer| &peer.silence))));
        }
    }
    for (id, is_silent) in verdicts {
        if let Some(rank) = engines.endpoint_mut(id) {
            rank.silence.until = is_silent.then(|| rank.silence.until.unwrap_or(now.plus_ms(RETEST_MS)));
        }
    }
}
