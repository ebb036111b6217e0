//! Requests leases from decode hosts after a decision. The mesh profile asks two hosts at once if they rank equally,
//! keeps the lease whose quote predicts the earlier completion, and releases the other. The reference profile asks one
//! host at a time. So does a gateway's request, whose host is chosen by cost.
//!
//! ```text
//! decide ──▶ ask 1 or 2 hosts ──granted──▶ offer ──all answered, or waited──▶ lease
//!    ▲                      └─refused, silent: bar the host─┘
//!    └───────────────────────── nothing offered ────────────┘
//! ```

use std::sync::Arc;

use seam_types::core::Now;
use seam_types::model::{
    Lease, LeaseAsk, LeaseRefusal, LeaseReply, Mode, Mover, NodeName, PathId, Profile, Quote, Reason, RequestId,
};

use super::decide::{Candidate, Decision, Verdict};
use super::record::DecisionRecord;
use super::requests::{Asking, Bar, Ended, Entry, Offer, PendingLeaseRequest, Stage, Waiter};
use super::select::{Rank, Skipped};
use super::{Output, Policy};

/// How long to wait for a better offer from the second host after the first grant, in milliseconds.
const SECOND_OFFER_MS: u64 = 20;
/// When two offers are compared, this many milliseconds are added to the offer of a host that ranks lower because of
/// its load. That host therefore wins only if its transfer would finish at least this much earlier.
const FULLER_BY_MS: f64 = 20.0;

/// Returns the paths whose hosts get a lease request: the chosen path, and the best path to another host if the two are
/// tied in rank.
///
/// Two kinds of difference do not break the tie. For a long transfer, the hosts' load is ignored, because their other
/// inbound traffic matters more. If engines transfer the KV cache themselves, GFS differences between paths in the same
/// state are ignored, because a millisecond of jitter would otherwise send a whole burst to one engine.
pub(super) fn paths_to_request(
    profile: Profile,
    mover: Mover,
    candidates: &[Candidate],
    decision: &Decision,
) -> Vec<PathId> {
    let path = |index: usize| candidates.get(index).and_then(|candidate| candidate.target.path.clone());
    let Some(chosen) = decision.choice.chosen else { return Vec::new() };
    let Some(first) = path(chosen) else { return Vec::new() };
    let rank = |index: usize| decision.assessments.get(index).and_then(|assessment| assessment.rank);
    let rank = |index| rank(index).map(|rank| if mover == Mover::Engine { rank.without_gfs() } else { rank });
    let mut paths = vec![first];
    if profile == Profile::Mesh
        && let (Some(best), Some(first)) = (rank(chosen), paths.first())
    {
        let elsewhere = |index: &usize| path(*index).is_some_and(|path| path.destination != first.destination);
        let is_long = candidates.get(chosen).and_then(|chosen| chosen.predicted_ms).is_some_and(|ms| ms > FULLER_BY_MS);
        let counted = |rank: Rank| if is_long { rank.without_load() } else { rank };
        let as_good = (0..candidates.len())
            .filter(|index| *index != chosen && elsewhere(index))
            .filter_map(|index| Some((rank(index)?, index)))
            .filter(|(rank, _)| counted(*rank).ties_with(&counted(best)) || rank.compare(&best).is_lt());
        let second = as_good.min_by(|(left, _), (right, _)| left.compare(right)).and_then(|(_, index)| path(index));
        paths.extend(second);
    }
    paths
}

impl Policy {
    /// Decides and requests a lease. Closes the request if no host can be asked or its class is in observe mode.
    pub(super) fn decide_and_request(
        &mut self,
        now: Now,
        id: RequestId,
        entry: Entry,
        waiters: Vec<Waiter>,
        out: &mut Vec<Output>,
    ) {
        self.view.refresh_medians();
        let candidates = self.view.candidates(now, entry.demand());
        let (record, mut paths) = self.decide(now, &id, &entry, candidates);
        paths.truncate(self.settings.lease_rounds.saturating_sub(entry.rounds) as usize);
        if paths.is_empty() || entry.workload.mode == Mode::Observe {
            self.close_without_lease(now, id, entry, record, waiters, out);
        } else {
            self.send_lease_requests(now, id, entry, paths, record, waiters, out);
        }
    }

    #[allow(clippy::too_many_arguments)]
    fn send_lease_requests(
        &mut self,
        now: Now,
        id: RequestId,
        mut entry: Entry,
        paths: Vec<PathId>,
        draft: DecisionRecord,
        waiters: Vec<Waiter>,
        out: &mut Vec<Output>,
    ) {
        let timeout_ms = self.settings.lease_timeout_ms;
        let mut open = Vec::with_capacity(paths.len());
        for (place, path) in (0_u8..).zip(paths) {
            self.routes.next_ask += 1;
            let ask = self.routes.next_ask;
            out.push(Output::Ask {
                node: path.destination.clone(),
                ask: LeaseAsk {
                    holder: self.own.node.clone(),
                    holder_generation: self.generation,
                    ask,
                    request_id: id.clone(),
                    kv_bytes: entry.request.kv_bytes,
                    ttl_ms: self.settings.lease_ttl_ms,
                    model: entry.request.model.clone().or_else(|| self.own.model.clone()),
                },
                timeout_ms,
            });
            self.view.add_pending_request(&path.destination);
            entry.rounds += 1;
            open.push(PendingLeaseRequest { ask, path, place });
        }
        entry.stage = Stage::Asking(Box::new(Asking { open, offer: None, draft, waiters }));
        self.routes.requests.put(&id, entry, now.mono.plus_ms(timeout_ms));
    }

    pub(super) fn on_lease_response(&mut self, now: Now, ask: u64, reply: LeaseReply, out: &mut Vec<Output>) {
        let known = self
            .routes
            .requests
            .request_of_ask(ask)
            .and_then(|id| self.routes.requests.take(&id).map(|entry| (id, entry)));
        let Some((id, mut entry)) = known else {
            // The lease request has since been abandoned.
            if let LeaseReply::Granted { lease, .. } = reply {
                out.push(Output::GiveUp(lease.id));
            }
            return;
        };
        let Stage::Asking(mut asking) = std::mem::replace(&mut entry.stage, Stage::Closed(Ended::Refused)) else {
            return;
        };
        let Some(at) = asking.open.iter().position(|open| open.ask == ask) else { return };
        let pending = asking.open.remove(at);
        let node = pending.path.destination.clone();
        self.view.remove_pending_request(&node);
        match reply {
            LeaseReply::Granted { mut lease, quote } => {
                self.view.quoted(now, &node, quote);
                if lease.id.node == node && lease.kv_bytes >= entry.request.kv_bytes {
                    // Cap the TTL at the requested one, whatever the host replied.
                    lease.ttl_ms = lease.ttl_ms.min(self.settings.lease_ttl_ms);
                    self.on_offer(&mut asking, &entry, pending, lease, &quote, out);
                } else {
                    if lease.id.node == node {
                        out.push(Output::GiveUp(lease.id));
                    }
                    entry.bars.push(Bar::mismatched_grant(node));
                }
            }
            LeaseReply::Refused { refusal, quote } => {
                if let Some(quote) = quote {
                    self.view.quoted(now, &node, quote);
                } else if self.settings.profile == Profile::Mesh && refusal == LeaseRefusal::Unreachable {
                    self.view.back_off(now, &node, self.settings.mover);
                }
                entry.refusals.0.push((node.clone(), refusal));
                entry.bars.push(Bar::refused(node, refusal, quote.as_ref(), entry.request.kv_bytes));
            }
        }
        if asking.open.is_empty() {
            self.accept_best_offer(now, id, entry, *asking, out);
        } else {
            let wait_ms = if asking.offer.is_some() { SECOND_OFFER_MS } else { self.settings.lease_timeout_ms };
            entry.stage = Stage::Asking(asking);
            self.routes.requests.put(&id, entry, now.mono.plus_ms(wait_ms));
        }
    }

    /// Handles a grant: keeps the better offer and releases the other.
    fn on_offer(
        &mut self,
        asking: &mut Asking,
        entry: &Entry,
        pending: PendingLeaseRequest,
        lease: Lease,
        quote: &Quote,
        out: &mut Vec<Output>,
    ) {
        let PendingLeaseRequest { path, place, .. } = pending;
        let Some(predicted_ms) = self.view.predict(&path, lease.kv_bytes, Some(quote)) else {
            // The host left the mesh after it granted the lease.
            out.push(Output::GiveUp(lease.id));
            return;
        };
        if entry.forecast.is_none() {
            asking.draft.predict(&path, predicted_ms);
        }
        // The time per token serves to spread the load, and is needed only if engines transfer the KV cache themselves.
        // If Seam transfers it, the predicted transfer time already spreads the load, because the prediction includes
        // the other bytes that the host is receiving.
        let token_time_ms = if self.settings.mover == Mover::Engine { quote.token_time_ms } else { None };
        let new = Offer { lease, path, place, predicted_ms, sessions: quote.active_sessions, token_time_ms };
        let kept = match asking.offer.take() {
            None => new,
            Some(old) => {
                let cost = |offer: &Offer, other| {
                    let extra_ms = if asking.draft.is_fuller(&offer.path) { FULLER_BY_MS } else { 0.0 };
                    (offer.cost_ms(other) + extra_ms, offer.place)
                };
                let is_better = cost(&new, &old) < cost(&old, &new);
                let (kept, released) = if is_better { (new, old) } else { (old, new) };
                if kept.token_time_ms.or(released.token_time_ms).is_some() && !asking.draft.is_fuller(&released.path) {
                    let sessions = released.sessions;
                    let its_ms = released.cost_ms(&kept);
                    let kept_ms = kept.cost_ms(&released);
                    let why = format!(
                        "its quote promised {its_ms:.2} ms ≥ {kept_ms:.2} ms, \
                         with a token for each session ({sessions})"
                    );
                    asking.draft.outbid(&released.path, why);
                }
                out.push(Output::GiveBack(released.lease.id));
                kept
            }
        };
        asking.offer = Some(kept);
    }

    /// Handles the timeout of a round of lease requests: hosts that have not responded are skipped.
    pub(super) fn on_round_timeout(
        &mut self,
        now: Now,
        id: RequestId,
        mut entry: Entry,
        mut asking: Asking,
        out: &mut Vec<Output>,
    ) {
        for open in std::mem::take(&mut asking.open) {
            let node = open.path.destination;
            self.view.remove_pending_request(&node);
            // Back off from a host that has not responded only if no host has made an offer. Otherwise the host may
            // merely have been slower than the one that made the offer.
            if asking.offer.is_none() {
                if self.settings.profile == Profile::Mesh {
                    self.view.back_off(now, &node, self.settings.mover);
                }
                entry.bars.push(Bar::refused(node, LeaseRefusal::Unreachable, None, entry.request.kv_bytes));
            }
        }
        self.accept_best_offer(now, id, entry, asking, out);
    }

    /// Drops the offer of a host that is gone. Lease requests still in flight continue.
    pub(super) fn drop_offer(&mut self, now: Now, id: &RequestId, out: &mut Vec<Output>) {
        let Some(mut entry) = self.routes.requests.take(id) else { return };
        match std::mem::replace(&mut entry.stage, Stage::Closed(Ended::PeerGone)) {
            Stage::Asking(mut asking) => {
                asking.offer = None;
                if asking.open.is_empty() {
                    self.accept_best_offer(now, id.clone(), entry, *asking, out);
                } else {
                    entry.stage = Stage::Asking(asking);
                    self.routes.requests.put(id, entry, now.mono.plus_ms(self.settings.lease_timeout_ms));
                }
            }
            stage @ (Stage::Leased { .. } | Stage::Moving { .. } | Stage::Closed(_)) => {
                entry.stage = stage;
                self.routes.requests.put(id, entry, now.mono);
            }
        }
    }

    /// Accepts the best offer. If there is none, decides again without the hosts that refused.
    fn accept_best_offer(&mut self, now: Now, id: RequestId, mut entry: Entry, asking: Asking, out: &mut Vec<Output>) {
        let Asking { open: _, offer, draft: mut record, waiters } = asking;
        let Some(Offer { lease, path, .. }) = offer else {
            self.decide_and_request(now, id, entry, waiters, out);
            return;
        };
        let Some(spec) = self.view.spec(&path).cloned() else {
            out.push(Output::GiveUp(lease.id));
            self.decide_and_request(now, id, entry, waiters, out);
            return;
        };
        record.choose(&path, Skipped::SlowerQuote);
        record.lease = Some(lease.clone());
        let record = Arc::new(record);
        out.push(Output::Decided(record.clone()));
        entry.last = Some(record.id.clone());
        entry.answer.get_or_insert_with(|| record.clone());
        entry.leases.push(lease.id.clone());
        let until = now.mono.plus_ms(lease.ttl_ms);
        entry.lease_until = Some(until);
        let mut transfer = None;
        for waiter in waiters {
            match waiter {
                Waiter::Route(key) => {
                    entry.told += 1;
                    out.push(Output::Answer { key, result: Ok(record.clone()) });
                }
                Waiter::Transfer(key) => transfer = Some(key),
            }
        }
        match transfer {
            Some(key) => self.start(now, key, id, entry, lease, spec, out),
            None => {
                entry.stage = Stage::Leased { lease, path: spec };
                self.routes.requests.put(&id, entry, until);
            }
        }
    }
}

/// The `detail` of the candidates on a host that gave no lease.
fn describe_refusal(node: &NodeName, refusal: LeaseRefusal) -> String {
    match refusal {
        LeaseRefusal::Unreachable => format!("{node} did not answer the lease ask in time"),
        refusal => format!("{node} refused the lease: {refusal}"),
    }
}

impl Bar {
    fn refused(node: NodeName, refusal: LeaseRefusal, quote: Option<&Quote>, kv_bytes: u64) -> Self {
        let (observed, limit) = match (refusal, quote) {
            (LeaseRefusal::Sessions, Some(quote)) => {
                (Some(f64::from(quote.active_sessions)), Some(f64::from(quote.max_sessions)))
            }
            (LeaseRefusal::KvBytes, Some(quote)) => (Some(quote.kv_bytes_free as f64), Some(kv_bytes as f64)),
            _ => (None, None),
        };
        let why = describe_refusal(&node, refusal);
        let verdict = Verdict { code: Reason::RejectedLeaseRefused, observed, limit };
        Self { node, path: None, verdict, why: why.into() }
    }

    /// Bars a host whose grant does not match the lease request.
    fn mismatched_grant(node: NodeName) -> Self {
        let why = format!("{node} answered with a lease that was not asked for");
        let verdict = Verdict { code: Reason::RejectedLeaseRefused, observed: None, limit: None };
        Self { node, path: None, verdict, why: why.into() }
    }

    pub(super) fn failed(path: PathId, attempt: u32, attempts: u32, detail: &str) -> Self {
        let why = format!("attempt {attempt} of this request failed here: {detail}");
        let verdict = Verdict::compared(Reason::RejectedPoolState, f64::from(attempt), f64::from(attempts));
        Self { node: path.destination.clone(), path: Some(path), verdict, why: why.into() }
    }

    pub(super) fn matches(&self, candidate: &Candidate) -> bool {
        match &self.path {
            Some(path) => candidate.target.path.as_ref() == Some(path),
            None => candidate.target.node.as_ref() == Some(&self.node),
        }
    }
}
