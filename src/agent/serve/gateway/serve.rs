//! One request, step by step, until an engine's answer is on its way to the client.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use super::account::Account;
use super::answer::{Fault, LEFT, Passing, REFUSED};
use super::handovers::Timed;
use super::intake::Caller;
use super::kv::Kv;
use super::legs::{Answered, Begun, Computed, Failed, Leg, SIDE_CHANNEL, whole};
use super::places::{Placed, Places, There};
use super::{Gateway, OfEngine, headers};
use crate::agent::serve::questions::RouteQuestion;
use crate::core::Mono;
use crate::gateway::{Ask, Chosen, Failure, Fleet, LINE_FULL, Life, NoPlace, Place, Refusal, Standing, Step, Told};
use crate::model::{NodeName, RequestId};

/// Longer than any request lasts.
const FAR: Duration = Duration::from_secs(86_400);
/// Who waits for room looks for it at least so often.
const LONGEST_LOOK: Duration = Duration::from_secs(1);
/// And at most so often.
const SPACING: Duration = Duration::from_millis(100);

/// A request that is being served. Whatever happens to it, dropping it leaves nothing behind.
pub(super) struct Serving {
    gateway: Arc<Gateway>,
    life: Life,
    caller: Arc<Caller>,
    /// What its body takes.
    _room: OwnedSemaphorePermit,
    account: Account,
    standing: Option<Standing>,
    news: watch::Receiver<()>,
    /// The place of the try that is under way.
    placed: Option<Placed>,
    /// The KV of the try that is under way.
    kv: Option<Kv>,
    /// The try that is with the engine that answers.
    there: Option<There>,
    /// What an engine said last that could not serve it.
    last_word: Option<Box<Response<Bytes>>>,
    is_over: bool,
}

/// What follows a step.
enum Next {
    /// The client's answer, as its bytes come.
    Begun(Begun),
    /// The client's answer, whole.
    Answer(Response<Bytes>),
    /// Another step, after one that went like this.
    Told(Told),
}

impl Serving {
    pub(super) fn new(
        gateway: Arc<Gateway>,
        caller: Arc<Caller>,
        ask: Ask,
        account: Account,
        room: OwnedSemaphorePermit,
    ) -> Self {
        let life = Life::new(Arc::new(ask), gateway.rules(), gateway.own_name()).within(caller.class, caller.deadline);
        let news = gateway.fleet.news.subscribe();
        Self {
            gateway,
            life,
            caller,
            _room: room,
            account,
            standing: None,
            news,
            placed: None,
            kv: None,
            there: None,
            last_word: None,
            is_over: false,
        }
    }

    pub(super) async fn run(mut self) -> Response {
        let mut step = self.decide(|life, now, fleet| life.begin(now, fleet));
        loop {
            if !matches!(step, Step::Decode { .. } | Step::Prefill { is_placed: true, .. }) {
                // They were of another try.
                (self.placed, self.kv, self.there) = (None, None, None);
            }
            let next = match step {
                Step::Refuse(refusal) => return self.refused(refusal),
                Step::Place { prefill } => {
                    self.stand(Standing::Waiting);
                    let placed = self.place(&prefill.node).await;
                    Next::Told(Told::Placed(self.keep(placed)))
                }
                Step::Prefill { prefill, is_placed } => {
                    self.stand(Standing::Prefill);
                    self.prefill(prefill, is_placed).await
                }
                Step::Decode { prefill, place, url } => {
                    self.stand(Standing::Answering);
                    self.decode(&prefill, &place.node, &url).await
                }
                Step::Alone { host } => {
                    self.stand(Standing::Answering);
                    let (kv_bytes, _) = self.demand(&host.node);
                    match self.gateway.places.alone(&host.node, self.life.try_name(), kv_bytes).await {
                        Err(why) => Next::Told(Told::NoRoom(why)),
                        Ok(lease) => {
                            self.there = lease.map(|lease| self.gateway.places.begun(lease));
                            let body = self.ask_of(&host.node).alone();
                            self.answer(&host.node, &host.url, body).await
                        }
                    }
                }
                Step::Wait(until) => {
                    self.stand(Standing::Waiting);
                    // What ends a host's time out of the way is no news.
                    let until = self.gateway.links.clock.instant(until).min(Instant::now() + LONGEST_LOOK);
                    // Whether it was news or the end of the wait, it is looked at again; of many that wait no
                    // one asks for every bit of news.
                    let _ = tokio::time::timeout_at(until, self.news.changed()).await;
                    tokio::time::sleep(SPACING).await;
                    Next::Told(Told::Waited)
                }
            };
            let told = match next {
                Next::Begun(begun) => return self.pass(begun),
                Next::Answer(word) => {
                    let response = whole(word);
                    return self.finish(response, REFUSED);
                }
                Next::Told(told) => told,
            };
            if let Told::Failed(failure) | Told::Computed(Err(failure), _) = &told {
                self.gateway.links.metrics.gateway_retried(failure.reason());
                if !matches!(failure, Failure::Busy(_) | Failure::Absent(_)) {
                    tracing::warn!(request_id = self.life.try_name(), %failure, "an engine failed a request");
                }
            }
            step = self.decide(|life, now, fleet| life.next(now, fleet, told));
        }
    }

    fn decide(&mut self, what: impl FnOnce(&mut Life, Mono, &mut Fleet) -> Step) -> Step {
        let now = self.gateway.links.clock.now().mono;
        // What changes after this is news.
        self.news.borrow_and_update();
        what(&mut self.life, now, &mut self.gateway.fleet.lock())
    }

    fn demand(&self, prefill: &NodeName) -> (u64, Vec<NodeName>) {
        let now = self.gateway.links.clock.now().mono;
        self.life.demand(now, &self.gateway.fleet.lock(), prefill)
    }

    /// Keeps a place for as long as this try may use it.
    fn keep(&mut self, placed: Result<Placed, NoPlace>) -> Result<Place, NoPlace> {
        let placed = placed?;
        let place = placed.place.clone();
        self.placed = Some(placed);
        Ok(place)
    }

    fn stand(&mut self, standing: Standing) {
        let count = |standing: Standing| self.gateway.link.standing.get(standing as usize);
        if let Some(before) = self.standing.replace(standing).and_then(count) {
            before.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(now) = count(standing) {
            now.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Asks the prefill host's agent where this try may decode.
    async fn place(&self, prefill: &NodeName) -> Result<Placed, NoPlace> {
        let (kv_bytes, exclude) = self.demand(prefill);
        let request_id = RequestId::new(self.life.try_name());
        let request_id = request_id.map_err(|invalid| NoPlace::Refused(invalid.to_string()))?;
        let traceparent = self.caller.headers.get("traceparent").and_then(|value| value.to_str().ok()).map(Into::into);
        let question = RouteQuestion {
            workload: self.caller.workload.clone(),
            kv_bytes,
            request_id,
            model: None,
            exclude,
            transfer_budget_ms: None,
            dry_run: false,
            traceparent,
            in_any_case: true,
            with_record: false,
        };
        Places::on_path(&self.gateway, prefill, question).await
    }

    /// The request with the priority that its class has in a host's engine.
    fn ask_of(&self, host: &NodeName) -> Arc<Ask> {
        let ask = self.life.ask();
        let priority = self.gateway.fleet.lock().priority(host, self.caller.class);
        match priority.filter(|_| !ask.route.is_whole()) {
            Some(priority) => Arc::new(Ask::clone(ask).with_field("priority", priority.to_string())),
            None => ask.clone(),
        }
    }

    fn leg<'a>(&'a self, host: &'a NodeName, url: &'a str) -> Leg<'a> {
        let (route, name) = (self.life.ask().route, self.life.try_name());
        Leg { gateway: &self.gateway, host, url, route, caller: &self.caller, name, fetches: self.life.ask().fetches }
    }

    /// Has the prompt computed, and asks for a place meanwhile; holds the place for as long as it takes.
    async fn prefill(&mut self, prefill: Chosen, is_placed: bool) -> Next {
        let mut held = self.placed.take().map(Ok);
        // Whatever becomes of this request, the KV is somebody's from the moment it is there.
        let kv = Kv::new(&self.gateway, &prefill, self.life.ask(), &self.caller, self.life.try_name());
        let leg = {
            let leg = self.leg(&prefill.node, &prefill.url);
            let mut computing = std::pin::pin!(leg.compute(self.ask_of(&prefill.node).prefill_leg()));
            let mut placing = std::pin::pin!(self.place(&prefill.node));
            let computed = loop {
                let renewal = match &held {
                    Some(Ok(placed)) if placed.place.lease.is_some() => tokio::time::sleep(placed.ttl / 2),
                    _ => tokio::time::sleep(FAR),
                };
                tokio::select! {
                    computed = &mut computing => break computed,
                    placed = &mut placing, if held.is_none() && !is_placed => held = Some(placed),
                    () = renewal => {
                        if let Some(Ok(placed)) = &held {
                            placed.renew();
                        }
                    }
                }
            };
            let computed = match computed {
                Ok(Computed::Handed(handed)) => Ok(Ok(kv.with(handed))),
                Ok(Computed::Refused(word)) => Ok(Err(word)),
                Err(failed) => Err(failed),
            };
            if held.is_none() && !is_placed {
                held = Some(placing.await);
            }
            computed
        };
        let place = held.map(|placed| self.keep(placed)).filter(|_| !is_placed);
        match leg {
            Ok(Ok(kv)) => {
                self.kv = Some(kv);
                Next::Told(Told::Computed(Ok(()), place))
            }
            // What is wrong with a request is its client's to know, and no other engine's to find out again.
            Ok(Err(word)) => Next::Answer(word),
            Err(Failed { failure, word }) => {
                self.placed = None;
                self.last_word = word.or(self.last_word.take());
                Next::Told(Told::Computed(Err(failure), place))
            }
        }
    }

    /// Has the answer given, from the KV that is at `prefill`.
    async fn decode(&mut self, prefill: &Chosen, host: &NodeName, url: &str) -> Next {
        let mut kv = self.kv.take();
        let handed = kv.as_ref().and_then(Kv::handed);
        if let Some(at) = handed.and_then(|handed| handed.hidden_at(&prefill.url, url)) {
            let words = format!("{}: its engine offers the KV at {at}: {SIDE_CHANNEL}", prefill.node);
            return Next::Told(Told::Failed(Failure::Hidden(words)));
        }
        let parameters = handed.map_or("null", |handed| handed.parameters.get());
        let tokens = handed.and_then(|handed| handed.tokens.as_ref()).map(|tokens| tokens.get());
        let body = self.ask_of(host).decode_leg(parameters, tokens);
        // Told as it sets off: the engine is read twice a second, and the way there is shorter.
        self.there = self.placed.take().and_then(Placed::begun);
        // From here on another engine may have fetched it. A second time it would be another prompt's.
        let told = kv.as_mut().and_then(Kv::tell);
        let moving = self.gateway.fleet.lock().moving(self.life.ask(), prefill, host);
        let mut timed = Timed::begin(&self.gateway, moving);
        let next = self.answer(host, url, body).await;
        if let Next::Begun(begun) = &next {
            timed.end(begun.tokens);
        }
        if let (Next::Told(Told::Failed(Failure::Unreached(_))), Some(kv), Some(handed)) = (&next, kv, told) {
            // The engine has not heard of it: another one may go on from there.
            self.kv = Some(kv.with(handed));
        }
        next
    }

    async fn answer(&mut self, host: &NodeName, url: &str, body: Bytes) -> Next {
        match self.leg(host, url).answer(body).await {
            Ok(Answered::Begun(begun)) => Next::Begun(begun),
            Ok(Answered::Refused(word)) => Next::Answer(word),
            Err(Failed { failure, word }) => {
                self.last_word = word.or(self.last_word.take());
                Next::Told(Told::Failed(failure))
            }
        }
    }

    /// Gives the client an engine's answer, as its bytes come.
    fn pass(mut self, Begun { mut parts, first, rest, .. }: Begun) -> Response {
        parts.headers = headers::to_client(&parts.headers);
        parts.extensions.insert(OfEngine);
        self.life.answered(&mut self.gateway.fleet.lock());
        self.account.went(&self.life);
        self.account.first_byte(parts.status);
        Response::from_parts(parts, Passing::body(first, rest, self))
    }

    fn refused(mut self, refusal: Refusal) -> Response {
        // An engine's own word says more than that nobody has served it.
        if let ("engines_failed" | "no_engine", Some(word)) = (refusal.code, self.last_word.take()) {
            return self.finish(whole(*word), REFUSED);
        }
        if refusal.message == LINE_FULL {
            self.gateway.links.metrics.dropped("gateway_waiting");
        }
        let how = format!("refused: {}", refusal.message);
        self.finish(Fault::from(refusal).into_response(), &how)
    }

    /// The whole answer is there.
    fn finish(&mut self, response: Response, how: &str) -> Response {
        self.account.went(&self.life);
        self.account.first_byte(response.status());
        self.ended(how);
        response
    }

    /// Why an answer that has fallen silent will not go on, if that is known.
    pub(super) fn has_died(&self) -> Option<String> {
        self.life.answers().and_then(|node| self.gateway.fleet.lock().has_died(node))
    }

    /// It is over; said once.
    pub(super) fn ended(&mut self, how: &str) {
        if std::mem::replace(&mut self.is_over, true) {
            return;
        }
        (self.placed, self.kv, self.there) = (None, None, None);
        self.life.leave(&mut self.gateway.fleet.lock());
        if let Some(standing) =
            self.standing.take().and_then(|standing| self.gateway.link.standing.get(standing as usize))
        {
            standing.fetch_sub(1, Ordering::Relaxed);
        }
        // Whoever waits for room may find some.
        self.gateway.fleet.news.send_replace(());
        self.account.went(&self.life);
        self.account.close(how);
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.ended(LEFT);
    }
}
