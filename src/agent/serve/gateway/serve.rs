//! One request, step by step, until an engine's answer is on its way to the client.

mod in_turn;
mod together;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use super::account::Account;
use super::answer::{Fault, LEFT, Passing, REFUSED};
use super::intake::Caller;
use super::kv::Kv;
use super::legs::{Answered, Begun, Failed, Leg, whole};
use super::places::{Placed, Places, There};
use super::{Gateway, OfEngine, headers};
use crate::agent::serve::questions::RouteQuestion;
use crate::core::Mono;
use crate::gateway::{
    Ask, Errand, Failure, Fleet, LINE_FULL, Life, NoPlace, Pieces, Place, Refusal, Standing, Step, Told,
};
use crate::model::{NodeName, RequestId};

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
    room: OwnedSemaphorePermit,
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
    ) -> Box<Self> {
        let life = Life::new(Arc::new(ask), gateway.rules(), gateway.own_name()).within(caller.class, caller.deadline);
        let news = gateway.fleet.news.subscribe();
        // It passes through several hands.
        Box::new(Self {
            gateway,
            life,
            caller,
            room,
            account,
            standing: None,
            news,
            placed: None,
            kv: None,
            there: None,
            last_word: None,
            is_over: false,
        })
    }

    pub(super) async fn run(mut self: Box<Self>) -> Response {
        let limit = self.gateway.fleet.lock().longest_prompt(self.life.ask());
        if let Some(refusal) = self.life.ask().too_long(limit) {
            return self.refused(refusal);
        }
        let mut step = self.decide(|life, now, fleet| life.begin(now, fleet));
        loop {
            if !matches!(step, Step::Decode { .. } | Step::Together { .. } | Step::Prefill { is_placed: true, .. }) {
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
                Step::Together { prefill, place, url } => {
                    self.stand(Standing::Prefill);
                    Box::pin(self.together(&prefill, &place.node, &url)).await
                }
                Step::Alone { host } => {
                    self.stand(Standing::Answering);
                    let (kv_bytes, _) = self.demand(&host.node);
                    match self.gateway.places.alone(&host.node, self.life.try_name(), kv_bytes).await {
                        Err(why) => Next::Told(Told::NoRoom(why)),
                        Ok(lease) => {
                            self.there = lease.map(|lease| self.gateway.places.begun(lease));
                            let body = self.ask_of(&host.node).body(Errand::Alone);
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
        Leg {
            gateway: &self.gateway,
            host,
            url,
            route,
            caller: &self.caller,
            name,
            fetches: self.life.ask().fetches,
            rank: None,
        }
    }

    async fn answer(&mut self, host: &NodeName, url: &str, body: Pieces) -> Next {
        match self.leg(host, url).answer(body).await {
            Ok(Answered::Begun(begun)) => Next::Begun(begun),
            Ok(Answered::Refused(word)) => Next::Answer(word),
            Err(failed) => Next::Told(Told::Failed(self.failure(failed))),
        }
    }

    /// Keeps an engine's own word, in case nobody has a better answer.
    fn failure(&mut self, Failed { failure, word }: Failed) -> Failure {
        self.last_word = word.or(self.last_word.take());
        failure
    }

    /// Gives the client an engine's answer, as its bytes come.
    fn pass(mut self: Box<Self>, Begun { mut parts, first, rest, .. }: Begun) -> Response {
        headers::to_client(&mut parts.headers);
        parts.extensions.insert(OfEngine);
        self.life.answered(&mut self.gateway.fleet.lock());
        self.account.went(&self.life);
        self.account.first_byte(parts.status);
        if !hyper::body::Body::is_end_stream(&rest) {
            self.let_go();
        }
        Response::from_parts(parts, Passing::body(first, rest, self))
    }

    /// A stream may last for minutes, and needs nothing of what the client sent.
    fn let_go(&mut self) {
        self.life.forget_prompt();
        drop(self.room.split(self.room.num_permits()));
        if let Some(caller) = Arc::get_mut(&mut self.caller) {
            caller.headers = HeaderMap::new();
        }
    }

    fn refused(&mut self, refusal: Refusal) -> Response {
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
        if !self.is_over {
            self.life.cancel(self.gateway.links.clock.now().mono, &mut self.gateway.fleet.lock());
        }
        self.ended(LEFT);
    }
}
