//! The request state machine, from the routing call through the lease to the last transfer attempt.
//!
//! ```text
//! Route ──▶ ASKING ──granted──▶ LEASED ──TransferStart──▶ MOVING ──delivered──▶ CLOSED
//!             │ ▲ refused, silent: bar the host,            │ failed, budget left: bar the path,
//!             │ └─ decide again                             │ decide again ──▶ ASKING
//!             └─ nothing admissible ──▶ CLOSED              └─ nothing left ──▶ CLOSED
//! ```

use std::sync::Arc;

use seam_types::api::RouteRequest;
use seam_types::core::{Mono, Now};
use seam_types::model::{
    DecisionId, Generation, Lease, LeaseId, LeaseRefusal, LeaseReply, Mode, NodeName, OnNoAdmissible, PathId, Profile,
    Reason, RequestId, Workload, builtin_workloads,
};

use super::decide::{Candidate, Terms, Verdict, decide};
use super::forecast::Forecast;
use super::record::DecisionRecord;
use super::requests::{Asking, Ended, Entry, Refusals, Requests, Stage, Waiter};
use super::view::Demand;
use super::{Output, Policy, RouteProblem, TransferProblem, full, lease_requests, offers, tie};

/// The longest transfer budget that a request may ask for, in milliseconds.
const MAX_BUDGET_MS: u64 = 3_600_000;
/// Maximum number of callers waiting for the same request.
const MAX_WAITERS: usize = 64;

/// The request table and the counter of lease requests.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub(super) struct Routes {
    pub(super) requests: Requests,
    /// The number of the most recent lease request.
    pub(super) next_ask: u64,
}

impl Routes {
    pub(super) fn deadline(&self) -> Option<Mono> {
        self.requests.deadline()
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = (&RequestId, &Lease, Mono)> {
        self.requests.open().filter_map(|(id, entry, at)| match &entry.stage {
            Stage::Leased { lease, .. } | Stage::Moving { lease, .. } => Some((id, lease, at)),
            Stage::Asking(_) | Stage::Closed(_) => None,
        })
    }
}

/// A routing call with its options.
pub(super) struct RouteCall {
    pub(super) request: RouteRequest,
    pub(super) traceparent: Option<Arc<str>>,
    pub(super) forecast: Option<Arc<Forecast>>,
    /// Use the least bad candidate if none is admissible, whatever the class specifies.
    pub(super) force_least_bad: bool,
}

impl Policy {
    pub(super) fn route(&mut self, now: Now, key: u64, id: RequestId, call: RouteCall, out: &mut Vec<Output>) {
        if !call.request.dry_run
            && let Some(known) = self.routes.requests.get(&id)
        {
            if !matches!(known.stage, Stage::Closed(how) if how.allows_id_reuse()) {
                let repeated = known.request == call.request;
                self.handle_repeat(key, &id, repeated, out);
                return;
            }
            self.routes.requests.forget(&id);
        }
        if let Err(problem) = self.admit(now, key, id, call, out) {
            out.push(Output::Answer { key, result: Err(problem) });
        }
    }

    /// Handles a repeated request id idempotently: returns the same decision, or waits for it.
    fn handle_repeat(&mut self, key: u64, id: &RequestId, repeated: bool, out: &mut Vec<Output>) {
        let mut result = None;
        self.routes.requests.amend(id, |entry| {
            result = match (&mut entry.stage, &entry.answer) {
                _ if !repeated => Some(Err(RouteProblem::IdReused(id.clone()))),
                (Stage::Closed(Ended::Cancelled), _) => Some(Err(RouteProblem::Cancelled(id.clone()))),
                (_, Some(record)) => {
                    entry.told += 1;
                    Some(Ok(record.clone()))
                }
                (Stage::Asking(asking), None) if asking.waiters.len() < MAX_WAITERS => {
                    asking.waiters.push(Waiter::Route(key));
                    None
                }
                (_, None) => Some(Err(RouteProblem::Full { limit: MAX_WAITERS })),
            };
        });
        if let Some(result) = result {
            out.push(Output::Answer { key, result });
        }
    }

    /// Returns the request's class. The definition that the gateway sent is used, unless this host's configuration has
    /// its own custom definition of the class.
    fn class_of(&self, request: &RouteRequest, forecast: Option<&Forecast>) -> Option<Arc<Workload>> {
        let own = self.settings.workloads.iter().find(|workload| workload.name == request.workload);
        let Some(sent) = forecast.map(|it| &it.workload) else { return own.cloned() };
        Some(own.filter(|own| *own != sent && !builtin_workloads().contains(own)).unwrap_or(sent).clone())
    }

    fn admit(
        &mut self,
        now: Now,
        key: u64,
        id: RequestId,
        call: RouteCall,
        out: &mut Vec<Output>,
    ) -> Result<(), RouteProblem> {
        let RouteCall { request, traceparent, forecast, force_least_bad } = call;
        let Some(mut workload) = self.class_of(&request, forecast.as_deref()) else {
            let known: Vec<&str> = self.settings.workloads.iter().map(|workload| workload.name.as_str()).collect();
            return Err(RouteProblem::UnknownWorkload {
                found: request.workload.as_str().to_owned(),
                known: known.join(", "),
            });
        };
        if force_least_bad && workload.on_no_admissible != OnNoAdmissible::LeastBad {
            Arc::make_mut(&mut workload).on_no_admissible = OnNoAdmissible::LeastBad;
        }
        let limit = self.settings.max_kv_bytes;
        if request.kv_bytes == 0 || request.kv_bytes > limit {
            return Err(RouteProblem::KvBytes { found: request.kv_bytes, limit });
        }
        if let Some(found) = request.transfer_budget_ms
            && !(1..=MAX_BUDGET_MS).contains(&found)
        {
            return Err(RouteProblem::TransferBudget { found, limit: MAX_BUDGET_MS });
        }
        let foreign = request.source.clone().filter(|source| *source != self.own.node);
        if let Some(found) = foreign.as_ref()
            && !request.dry_run
        {
            return Err(RouteProblem::ForeignSource { found: found.clone() });
        }
        let entry = Entry {
            workload,
            traceparent,
            forecast: if self.settings.profile == Profile::Mesh { forecast } else { None },
            refusals: Refusals::default(),
            answer: None,
            told: 0,
            last: None,
            attempt: 1,
            rounds: 0,
            bars: Vec::new(),
            leases: Vec::new(),
            lease_until: None,
            budget_until: None,
            stage: Stage::Closed(Ended::Refused),
            request,
        };
        if entry.request.dry_run {
            self.view.refresh_medians();
            let candidates = match &foreign {
                None => self.view.candidates(now, entry.demand()),
                Some(source) => self
                    .view
                    .candidates_of(now, source, Demand::of(&entry.request))
                    .ok_or_else(|| RouteProblem::UnknownSource { found: source.clone() })?,
            };
            let (record, _) = self.decide(now, &id, &entry, candidates);
            out.push(Output::Answer { key, result: Ok(Arc::new(record)) });
            return Ok(());
        }
        if !self.routes.requests.evict(now.mono, self.settings.max_requests) {
            return Err(RouteProblem::Full { limit: self.settings.max_requests });
        }
        self.decide_and_request(now, id, entry, vec![Waiter::Route(key)], out);
        Ok(())
    }

    /// Makes one decision on `candidates`. Returns its record and the paths whose hosts to ask for a lease.
    pub(super) fn decide(
        &mut self,
        now: Now,
        id: &RequestId,
        entry: &Entry,
        mut candidates: Vec<Candidate>,
    ) -> (DecisionRecord, Vec<PathId>) {
        // A decision takes the sequence number of the input that caused it. If one input causes several decisions, each
        // further decision takes the next free number.
        self.decided = self.turn.max(self.decided + 1);
        for candidate in &mut candidates {
            if let Some(forced_state) = candidate.target.path.as_ref().and_then(|path| self.overrides.of(path)) {
                candidate.health.state = forced_state;
                candidate.overridden = true;
            }
            if let Some(bar) = entry.bars.iter().find(|bar| bar.matches(candidate)) {
                candidate.barred = Some(bar.verdict);
            } else if entry.rounds >= self.settings.lease_rounds {
                let asked = f64::from(entry.rounds);
                let limit = f64::from(self.settings.lease_rounds);
                candidate.barred = Some(Verdict::compared(Reason::RejectedLeaseRefused, asked, limit));
            } else if candidate.barred.is_none() {
                candidate.barred = self.trial_verdict(candidate);
            }
        }
        let left_ms = entry.budget_until.map(|until| until.ms_since(now.mono));
        let budget_ms = left_ms.or(entry.request.transfer_budget_ms).unwrap_or(self.settings.transfer_budget_ms);
        let terms = Terms {
            profile: self.settings.profile,
            thresholds: &self.settings.thresholds,
            workload: &entry.workload,
            transfer_budget_ms: Some(budget_ms as f64),
            max_excluded_fraction: self.settings.max_excluded_fraction,
            tie: tie::of_request(self.generation, &self.own.node, id),
        };
        let decision_id = DecisionId { node: self.own.node.clone(), generation: self.generation, input: self.decided };
        let undecided = DecisionRecord {
            ts: Some(now.wall_ms),
            node: Some(self.own.node.clone()),
            request_id: Some(id.clone()),
            attempt: entry.attempt,
            parent: entry.last.clone(),
            traceparent: entry.traceparent.clone(),
            config_hash: Some(self.settings.config_hash.clone()),
            mover: Some(self.settings.mover),
            ..DecisionRecord::undecided(decision_id, entry.workload.clone(), self.settings.profile)
        };
        let (mut record, asked) = if let Some(forecast) = &entry.forecast {
            let (record, path) = offers::choose(forecast, &terms, &entry.refusals, &candidates, undecided);
            (record, Vec::from_iter(path))
        } else {
            let decision = if entry.request.dry_run || entry.workload.mode == Mode::Observe {
                decide(&terms, &candidates)
            } else {
                full::decide(&terms, entry.rounds == 0, &mut candidates)
            };
            let asked = lease_requests::paths_to_request(terms.profile, self.settings.mover, &candidates, &decision);
            (undecided.with_decision(&candidates, &decision), asked)
        };
        for bar in &entry.bars {
            for (candidate, candidate_record) in candidates.iter().zip(&mut record.candidates) {
                if bar.matches(candidate) {
                    candidate_record.detail = Some(bar.why.clone());
                }
            }
        }
        (record, asked)
    }

    /// Refuses a path that is on trial if another request is already using it. After a transfer has failed on a path,
    /// the path is on trial until large enough transfers succeed again. Meanwhile it takes one request at a time, like
    /// a half-open circuit breaker.
    fn trial_verdict(&self, candidate: &Candidate) -> Option<Verdict> {
        if self.settings.profile == Profile::Reference || candidate.health.failed_bytes == 0 {
            return None;
        }
        let path = candidate.target.path.as_ref()?;
        self.routes.requests.uses(path).then(|| Verdict::compared(Reason::RejectedCapacity, 1.0, 1.0))
    }

    /// Emits a decision that has no lease, and closes the request.
    pub(super) fn close_without_lease(
        &mut self,
        now: Now,
        id: RequestId,
        mut entry: Entry,
        record: DecisionRecord,
        waiters: Vec<Waiter>,
        out: &mut Vec<Output>,
    ) {
        let record = Arc::new(record);
        out.push(Output::Decided(record.clone()));
        entry.last = Some(record.id.clone());
        entry.answer.get_or_insert_with(|| record.clone());
        let transfer = waiters.iter().any(|waiter| matches!(waiter, Waiter::Transfer(_)));
        for waiter in waiters {
            out.push(match waiter {
                Waiter::Route(key) => Output::Answer { key, result: Ok(record.clone()) },
                Waiter::Transfer(key) => Output::Plan {
                    key,
                    result: Err(TransferProblem::Exhausted(format!("no other path is admissible: see {}", record.id))),
                },
            });
        }
        self.close(now, &id, entry, if transfer { Ended::Failed } else { Ended::Refused });
    }

    pub(super) fn release(&mut self, now: Now, lease: &LeaseId, out: &mut Vec<Output>) -> bool {
        match self.routes.requests.request_of_lease(lease) {
            Some(id) if self.routes.requests.get(&id).is_some_and(|entry| entry.leases.last() == Some(lease)) => {
                self.end(now, &id, Ended::Released, out)
            }
            Some(_) | None => false,
        }
    }

    /// Handles a lease that could not be delivered to a caller, by releasing it at once. The lease is kept if another
    /// caller has received it by repeating the request. If the request id has a newer lease, that lease is not
    /// affected.
    pub(super) fn release_undelivered(&mut self, now: Now, lease: &LeaseId, out: &mut Vec<Output>) {
        let Some(id) = self.routes.requests.request_of_lease(lease) else { return };
        let mut is_unclaimed = false;
        self.routes.requests.amend(&id, |entry| {
            entry.told = entry.told.saturating_sub(1);
            let waits = matches!(&entry.stage, Stage::Leased { lease: held, .. } if held.id == *lease);
            is_unclaimed = waits && entry.told == 0;
        });
        if is_unclaimed {
            self.drop_lease(now, &id, Ended::Released, out);
        }
    }

    pub(super) fn cancel(&mut self, now: Now, id: &RequestId, out: &mut Vec<Output>) -> bool {
        self.end(now, id, Ended::Cancelled, out)
    }

    /// Ends a request on the caller's behalf. Returns true if there was anything to end.
    fn end(&mut self, now: Now, id: &RequestId, how: Ended, out: &mut Vec<Output>) -> bool {
        let Some(entry) = self.routes.requests.get(id) else { return false };
        match &entry.stage {
            Stage::Moving { stopping: true, .. } => false,
            Stage::Moving { lease, .. } => {
                out.push(entry.stop(lease, true));
                self.routes.requests.amend(id, |entry| {
                    if let Stage::Moving { stopping, .. } = &mut entry.stage {
                        *stopping = true;
                    }
                });
                true
            }
            // A delivered lease belongs to the decode engine, but its holder may still release it.
            Stage::Closed(Ended::Delivered) if how == Ended::Released => self.drop_lease(now, id, how, out),
            Stage::Closed(_) => false,
            Stage::Asking(_) | Stage::Leased { .. } => self.drop_lease(now, id, how, out),
        }
    }

    fn drop_lease(&mut self, now: Now, id: &RequestId, how: Ended, out: &mut Vec<Output>) -> bool {
        let Some(mut entry) = self.routes.requests.take(id) else { return false };
        match std::mem::replace(&mut entry.stage, Stage::Closed(how)) {
            Stage::Asking(asking) => {
                let Asking { open, offer, draft: _, waiters } = *asking;
                open.iter().for_each(|open| self.view.remove_pending_request(&open.path.destination));
                out.extend(offer.map(|offer| Output::GiveBack(offer.lease.id)));
                for waiter in waiters {
                    out.push(match waiter {
                        Waiter::Route(key) => Output::Answer { key, result: Err(RouteProblem::Cancelled(id.clone())) },
                        Waiter::Transfer(key) => Output::Plan { key, result: Err(TransferProblem::Cancelled) },
                    });
                }
            }
            Stage::Leased { .. } | Stage::Moving { .. } | Stage::Closed(_) => {
                out.extend(entry.leases.last().cloned().map(Output::GiveBack));
            }
        }
        self.close(now, id, entry, how);
        true
    }

    pub(super) fn on_renewed(&mut self, now: Now, lease: &LeaseId, ttl_ms: u64) {
        let Some(id) = self.routes.requests.request_of_lease(lease) else { return };
        let waits = |entry: &Entry| matches!(&entry.stage, Stage::Leased { lease: held, .. } if held.id == *lease);
        if self.routes.requests.get(&id).is_some_and(waits)
            && let Some(mut entry) = self.routes.requests.take(&id)
        {
            let until = now.mono.plus_ms(ttl_ms);
            entry.lease_until = Some(until);
            self.routes.requests.put(&id, entry, until);
        }
    }

    /// Acts on every deadline that has passed.
    pub(super) fn fire_deadlines(&mut self, now: Now, out: &mut Vec<Output>) {
        while let Some(id) = self.routes.requests.due(now.mono) {
            let Some(mut entry) = self.routes.requests.take(&id) else { return };
            match std::mem::replace(&mut entry.stage, Stage::Closed(Ended::Expired)) {
                Stage::Asking(asking) => self.on_round_timeout(now, id, entry, *asking, out),
                Stage::Leased { .. } => self.close(now, &id, entry, Ended::Expired),
                Stage::Moving { lease, .. } => {
                    out.push(entry.stop(&lease, false));
                    out.push(Output::GiveUp(lease.id));
                    self.close(now, &id, entry, Ended::Failed);
                }
                Stage::Closed(how) => self.close(now, &id, entry, how),
            }
        }
        self.routes.requests.evict(now.mono, usize::MAX);
    }

    /// Handles the loss of a decode host: voids its leases, and fails its transfers and pending lease requests.
    pub(super) fn void_leases(&mut self, now: Now, node: &NodeName, generation: Generation, out: &mut Vec<Output>) {
        let granted_by = |lease: &Lease| lease.id.node == *node && lease.id.generation <= generation;
        let mut unanswered = Vec::new();
        let mut offers = Vec::new();
        let mut void = Vec::new();
        for (id, entry, _) in self.routes.requests.open() {
            match &entry.stage {
                Stage::Asking(asking) => {
                    let open = asking.open.iter().filter(|open| open.path.destination == *node);
                    unanswered.extend(open.map(|open| open.ask));
                    if asking.offer.as_ref().is_some_and(|offer| granted_by(&offer.lease)) {
                        offers.push(id.clone());
                    }
                }
                Stage::Leased { lease, .. } if granted_by(lease) => void.push(id.clone()),
                Stage::Moving { lease, .. } if granted_by(lease) => {
                    out.push(entry.stop(lease, false));
                }
                Stage::Leased { .. } | Stage::Moving { .. } | Stage::Closed(_) => {}
            }
        }
        for id in void {
            if let Some(entry) = self.routes.requests.take(&id) {
                self.close(now, &id, entry, Ended::PeerGone);
            }
        }
        for id in offers {
            self.drop_offer(now, &id, out);
        }
        for ask in unanswered {
            let reply = LeaseReply::Refused { refusal: LeaseRefusal::Unreachable, quote: None };
            self.on_lease_response(now, ask, reply, out);
        }
    }

    pub(super) fn close(&mut self, now: Now, id: &RequestId, mut entry: Entry, how: Ended) {
        entry.stage = Stage::Closed(how);
        entry.bars = Vec::new();
        entry.forecast = None;
        if how != Ended::Delivered {
            // Drop the record, because it is never returned again and accounts for most of an entry's memory.
            entry.answer = None;
        }
        self.routes.requests.put(id, entry, now.mono.plus_ms(self.settings.request_ttl_ms));
    }
}

impl Entry {
    /// The request's requirements on a host. If there is a forecast, the request's list of excluded hosts is ignored,
    /// because the forecast also gives the reason for each exclusion.
    pub(super) fn demand(&self) -> Demand<'_> {
        let mut demand = Demand::of(&self.request);
        if self.forecast.is_some() {
            demand.exclude.clear();
        }
        demand
    }

    fn stop(&self, lease: &Lease, cancelled: bool) -> Output {
        let transfer = self.leases.first().unwrap_or(&lease.id).clone();
        Output::Stop { transfer, lease: lease.id.clone(), cancelled }
    }
}
