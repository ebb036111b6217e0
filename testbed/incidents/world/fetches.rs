//! The KV transfers between engines. Each rank has a NIC, which its concurrent transfers share equally.
//!
//! A prefill rank may also have a few send queues, as in SGLang. Each queue writes one KV cache at a time, so a slow
//! transfer delays those behind it, wherever they go.

use std::collections::BTreeMap;

use super::{Call, CallId, EngineEvent, Event, Reply, SECOND, Time, World};
use crate::dice::Dice;
use crate::incident::{FaultKind, Pool, Server};
use crate::scheduler::{BYTES_PER_TOKEN, Job};

/// A fetch that gets no byte fails after this long.
const FETCH_TIMEOUT: Time = 7 * SECOND;
const STALL: Time = 2 * SECOND;

/// A decode leg's transfer that is in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fetch {
    call: CallId,
    /// The engine and the rank at each end.
    from: (usize, usize),
    to: (usize, usize),
    /// The sender's queue, if it has queues.
    queue: Option<usize>,
    /// It waits in its queue, whose first transfer is one of a router's own.
    is_behind_test: bool,
    began: Time,
    stalled_until: Time,
    /// The workers whose reads have not been counted yet, and the bytes of each.
    reads: u64,
    read_bytes: u64,
    /// The time that the rest would take alone on a healthy path, in microseconds.
    left_us: f64,
    /// The share of a healthy path's speed that it gets, since `updated_at`.
    speed: f64,
    updated_at: Time,
    fails_at: Option<Time>,
}

impl Fetch {
    fn ends_at(&self) -> Option<Time> {
        if self.speed == 0.0 {
            return self.fails_at;
        }
        Some(self.updated_at + (self.left_us / self.speed).ceil() as Time)
    }
}

/// The time that a call's transfer takes alone on a healthy path.
pub(crate) fn healthy_fetch_time(world: &World<'_>, call: &Call) -> Time {
    call.body.prompt * world.incident.pools[call.body.pool].transfer_us
}

impl World<'_> {
    /// The faults that affect transfers between two engines now.
    pub(crate) fn path_faults(&self, from: usize, to: usize) -> impl Iterator<Item = FaultKind> {
        let pool = self.engines[to].pool;
        let is_first = from == self.first_engine(pool) + self.incident.pools[pool].engines;
        let kinds = |engine: usize| self.engines[engine].faults.iter().map(|fault| fault.kind);
        let of_source = kinds(from).filter(|kind| matches!(kind, FaultKind::SlowNic(_) | FaultKind::PowerLoss));
        of_source
            .chain(kinds(to).filter(move |kind| matches!(kind, FaultKind::SlowNic(_)) || is_first && kind.is_of_pair()))
    }

    /// The same between two ranks, with the faults of their own NICs.
    fn faults_between(&self, from: (usize, usize), to: (usize, usize)) -> impl Iterator<Item = FaultKind> {
        let of_ranks = [from, to].into_iter().flat_map(|(engine, rank)| self.engines[engine].faults_of(rank));
        let of_engines = self.path_faults(from.0, to.0).filter(|kind| !kind.is_of_nic());
        of_engines.chain(of_ranks.filter(|kind| kind.is_of_nic()))
    }

    /// Whether a call is a prefill leg that ends only with its transfer, as in SGLang.
    pub(super) fn awaits_transfer(&self, call: CallId) -> bool {
        self.calls[call].sink.is_some() && self.engines[self.calls[call].engine].server == Server::Sglang
    }

    /// Transfers the KV cache of a prefill leg, if that is done and its decode leg has arrived.
    pub(super) fn begin_fetch(&mut self, source: CallId) {
        let Call { sink: Some(sink), generated: 1.., engine, rank: Some(rank), .. } = self.calls[source] else {
            return;
        };
        let call = &self.calls[sink];
        let (decode, prompt) = (&self.engines[call.engine], call.body.prompt);
        let mut tokens = prompt;
        if decode.server == Server::Vllm
            && let Some((_, cached)) = decode.ranks[call.rank.unwrap()].find(&Job::new(sink, call.body))
        {
            tokens = prompt.saturating_sub(cached).max(1);
        }
        let (from, to) = ((engine, rank), (call.engine, call.rank.unwrap()));
        let stalls =
            [from, to].iter().any(|(engine, rank)| self.engines[*engine].stalls_transfer(*rank, &mut self.dice));
        let Pool { workers, send_queues, .. } = self.incident.pools[call.body.pool];
        let read_bytes = tokens * BYTES_PER_TOKEN / workers;
        let left_us = (healthy_fetch_time(self, call) * tokens / prompt) as f64;
        // Half of the workers are done so early that a poll may see their reads without the others.
        let early_reads = if stalls || self.faults_between(from, to).next().is_some() { 0 } else { workers / 2 };
        let receiver = &mut self.engines[to.0].ranks[to.1];
        receiver.record_fetch_start(tokens);
        receiver.record_reads(early_reads, read_bytes, left_us as Time / 2);
        let queue = send_queues.map(|count| self.hash_of_room(source) % count);
        self.fetches.push(Fetch {
            call: sink,
            from,
            to,
            queue,
            is_behind_test: false,
            began: self.now,
            stalled_until: if stalls { self.now + STALL } else { 0 },
            reads: workers - early_reads,
            read_bytes,
            left_us,
            speed: 0.0,
            updated_at: self.now,
            fails_at: None,
        });
        if stalls {
            self.at(self.now + STALL, Event::Engine(EngineEvent::StallEnds));
        }
        self.calls[sink].fetch_began_at = Some(self.now);
        self.share_links();
    }

    /// The hash of a prefill leg's bootstrap room, from which SGLang derives the send queue. It is random, but a router
    /// can choose its remainder modulo 4.
    fn hash_of_room(&self, source: CallId) -> usize {
        let random = Dice::new(source as u64, self.incident.seed).index(1 << 16);
        self.calls[source].send_queue.map_or(random, |queue| 4 * random + usize::from(queue))
    }

    pub(super) fn cancel_fetch(&mut self, call: CallId) {
        let cancelled = Vec::from_iter(self.fetches.extract_if(.., |fetch| fetch.call == call));
        if !cancelled.is_empty() {
            cancelled.iter().for_each(|fetch| self.count_wait(fetch));
            self.share_links();
        }
    }

    /// Adds the time that a transfer has spent behind a test since its last update.
    fn count_wait(&mut self, fetch: &Fetch) {
        if fetch.is_behind_test {
            self.calls[fetch.call].wait_behind_tests += self.now - fetch.updated_at;
        }
    }

    /// Gives each transfer its speed, after the transfers or the faults have changed.
    pub(super) fn share_links(&mut self) {
        let mut fetches = std::mem::take(&mut self.fetches);
        let mut users = BTreeMap::<_, f64>::new();
        let mut first_in_queue = BTreeMap::new();
        for fetch in &mut fetches {
            fetch.left_us -= fetch.speed * (self.now - fetch.updated_at) as f64;
            self.count_wait(fetch);
            fetch.updated_at = self.now;
            let stop = self.faults_between(fetch.from, fetch.to).find_map(|kind| match kind {
                FaultKind::FailingPair | FaultKind::FailingNic | FaultKind::FailingWorker => Some(Some(self.now)),
                FaultKind::HangingPair | FaultKind::HangingNic | FaultKind::PowerLoss => {
                    Some(fetch.fails_at.or(Some(self.now + FETCH_TIMEOUT)))
                }
                FaultKind::SilentPair | FaultKind::SilentNic => Some(None),
                _ => None,
            });
            fetch.fails_at = stop.flatten();
            // Only transfers that move bytes take a place in a queue. How long a hanging one holds its queue on real
            // SGLang has not been measured.
            let first = match fetch.queue {
                Some(queue) if stop.is_none() => *first_in_queue.entry((fetch.from, queue)).or_insert(fetch.call),
                _ => fetch.call,
            };
            let is_queued = first != fetch.call;
            fetch.is_behind_test = is_queued && self.calls[first].request.is_none();
            fetch.speed = if stop.is_some() || is_queued || self.now < fetch.stalled_until { 0.0 } else { 1.0 };
            for link in [(fetch.from, fetch.from), (fetch.to, fetch.to), (fetch.from, fetch.to)] {
                *users.entry(link).or_default() += fetch.speed;
            }
        }
        for fetch in fetches.iter_mut().filter(|fetch| fetch.speed > 0.0) {
            let Fetch { from, to, .. } = *fetch;
            let of_pair = |kind| if let FaultKind::SlowPair(factor) = kind { factor } else { 1 };
            let slowness = [
                users[&(from, from)] * self.engines[from.0].nic_slowness(from.1),
                users[&(to, to)] * self.engines[to.0].nic_slowness(to.1),
                users[&(from, to)] * f64::from(self.path_faults(from.0, to.0).map(of_pair).max().unwrap_or(1)),
            ];
            fetch.speed = 1.0 / slowness.into_iter().fold(1.0, f64::max);
        }
        if let Some(at) = fetches.iter().filter_map(Fetch::ends_at).min() {
            self.at(at, Event::Engine(EngineEvent::FetchesEnd));
        }
        self.fetches = fetches;
    }

    pub(super) fn end_fetches(&mut self) {
        let now = self.now;
        let ended = Vec::from_iter(self.fetches.extract_if(.., |fetch| fetch.ends_at().is_some_and(|at| at <= now)));
        if !ended.is_empty() {
            ended.into_iter().for_each(|fetch| self.end_fetch(fetch));
            self.share_links();
        }
    }

    fn end_fetch(&mut self, fetch: Fetch) {
        let Fetch { call: id, from, to: (number, rank), began, reads, read_bytes, fails_at, .. } = fetch;
        let has = |wanted| self.faults_between(from, fetch.to).any(|kind| kind == wanted);
        let good_reads = if has(FaultKind::FailingWorker) { reads - 1 } else { 0 };
        let is_broken = self.engines[from.0].process.is_none() || has(FaultKind::BrokenPair);
        let source = self.calls[id].source.unwrap();
        let is_wrong = self.calls[source].is_wrong || has(FaultKind::CorruptPair);
        let engine = &mut self.engines[number];
        let scheduler = &mut engine.ranks[rank];
        let Some(mut job) = scheduler.fetching.extract_if(.., |job| job.call == id).next() else { return };
        let call = &mut self.calls[id];
        call.fetch_ended_at = Some(self.now);
        call.has_failed_fetch = is_broken || fails_at.is_some();
        if is_broken || fails_at.is_some() && engine.server != Server::Vllm {
            scheduler.record_failed_fetch();
            self.reply(id, Reply::Error { status: 500, text: "the KV transfer failed" });
        } else if fails_at.is_some() {
            scheduler.record_failed_fetch();
            scheduler.record_reads(good_reads, read_bytes, self.now - began);
            job.cached = 0;
            scheduler.waiting.push_back(job);
        } else {
            call.is_wrong = is_wrong;
            scheduler.record_reads(reads, read_bytes, self.now - began);
            scheduler.waiting.push_back(job);
            if self.awaits_transfer(source) {
                self.reply(source, Reply::Done);
            }
        }
        self.wake(number, rank);
    }
}
