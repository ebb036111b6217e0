//! One request, step by step, until an engine's answer is on its way to the client.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use super::answer::{ANSWERED, BROKE_OFF, Fault, LEFT, Passing, REFUSED, SILENT};
use super::handovers::Timed;
use super::kv::Kv;
use super::legs::{Answered, Begun, Computed, Failed, Leg, SIDE_CHANNEL, whole};
use super::opening::ABORTED;
use super::places::{Placed, Places, There};
use super::{Gateway, MAX_BODY, OfEngine, headers, log};
use crate::agent::clock::wall_ms;
use crate::agent::serve::questions::RouteQuestion;
use crate::core::Mono;
use crate::gateway::{
    Ask, Chosen, Failure, Fleet, Life, NoPlace, Place, Refusal, RequestRecord, Route, Standing, Step, Told,
};
use crate::model::{NodeName, RequestId, WorkloadName};

/// How long a client may take to send a body.
const BODY_LIMIT: Duration = Duration::from_secs(60);
/// Longer than any request lasts.
const FAR: Duration = Duration::from_secs(86_400);
/// Who waits for room looks for it at least so often.
const LONGEST_LOOK: Duration = Duration::from_secs(1);
/// And at most so often.
const SPACING: Duration = Duration::from_millis(100);

/// Serves a request whose client calls it `id`.
pub(super) async fn serve(
    gateway: Arc<Gateway>,
    route: Route,
    id: &str,
    client: Option<String>,
    request: Request,
) -> Response {
    let begun = Instant::now();
    let (parts, body) = request.into_parts();
    let refuse = |fault: Fault| {
        gateway.links.metrics.gateway_answered(&gateway.rules().1, fault.status.as_u16(), None, None);
        tracing::info!(request_id = id, status = fault.status.as_u16(), why = fault.message, "request refused");
        fault.into_response()
    };
    let workload = match workload(&gateway, &parts.headers) {
        Ok(workload) => workload,
        Err(fault) => return refuse(fault),
    };
    let (body, room) = match read(&gateway, &parts.headers, body).await {
        Ok(read) => read,
        Err(fault) => return refuse(fault),
    };
    let ask = match Ask::read(route, body.clone()) {
        Ok(ask) => Arc::new(ask),
        // Sound, for one, comes in parts that are no JSON.
        Err(_) if route.is_whole() && is_in_parts(&parts.headers) => Arc::new(Ask::opaque(route, body)),
        Err(bad) => {
            let fault = Fault::new(StatusCode::BAD_REQUEST, "invalid_body", bad.to_string());
            return refuse(Fault { param: bad.field(), ..fault });
        }
    };
    let record = RequestRecord {
        request_id: id.to_owned(),
        ts: wall_ms(),
        gateway: gateway.node.clone(),
        client,
        route: ask.route.path().to_owned(),
        workload: workload.clone(),
        model: ask.model.clone(),
        tokens: ask.tokens,
        status: 0,
        way: None,
        why: None,
        ended: None,
        first_byte_ms: None,
        total_ms: None,
        tries: Vec::new(),
    };
    Serving::new(gateway, ask, record, (parts.headers, room), begun).run().await
}

fn is_in_parts(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.trim_start().to_ascii_lowercase().starts_with("multipart/")
}

/// The class that a client names, or the configured one.
fn workload(gateway: &Gateway, headers: &HeaderMap) -> Result<WorkloadName, Fault> {
    let Some(named) = headers.get("x-seam-workload") else { return Ok(gateway.rules().1) };
    let classes = gateway.config.borrow().workloads();
    let known = classes.iter().find(|class| named.as_bytes().eq_ignore_ascii_case(class.name.as_str().as_bytes()));
    known.map(|class| class.name.clone()).ok_or_else(|| {
        let found: String = String::from_utf8_lossy(named.as_bytes()).chars().take(80).collect();
        let known: Vec<&str> = classes.iter().map(|class| class.name.as_str()).collect();
        let message = format!("x-seam-workload: found {found:?}, known are {}", known.join(", "));
        let fault = Fault::new(StatusCode::BAD_REQUEST, "unknown_workload", message);
        Fault { param: Some("x-seam-workload"), ..fault }
    })
}

/// A body, and the room that it takes among all.
async fn read(gateway: &Gateway, headers: &HeaderMap, body: Body) -> Result<(Bytes, OwnedSemaphorePermit), Fault> {
    let refuse = |status, code, message: &str| Err(Fault::new(status, code, message));
    let too_large = || {
        let message = format!("the body is too large: allowed at most {MAX_BODY} bytes");
        refuse(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", &message)
    };
    let said = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let length: usize = said.unwrap_or(MAX_BODY);
    if length > MAX_BODY {
        return too_large();
    }
    let room = gateway.bodies.clone().try_acquire_many_owned(kib(length));
    let Ok(mut room) = room else {
        gateway.links.metrics.dropped("gateway_bodies");
        let message = "the requests under way are too large together: come again, or add a gateway";
        let fault = Fault::new(StatusCode::SERVICE_UNAVAILABLE, "bodies_full", message);
        return Err(Fault { retry_after_s: Some(5), ..fault });
    };
    match tokio::time::timeout(BODY_LIMIT, Limited::new(body, MAX_BODY).collect()).await {
        Ok(Ok(body)) => {
            let body = body.to_bytes();
            // One that came without its length had room for the largest.
            drop(room.split((kib(length) as usize).saturating_sub(kib(body.len()) as usize)));
            Ok((body, room))
        }
        Ok(Err(error)) if error.is::<LengthLimitError>() => too_large(),
        Ok(Err(error)) => refuse(StatusCode::BAD_REQUEST, "broken_body", &format!("the body broke off: {error}")),
        Err(_) => {
            let message = format!("the body was not complete within {} s", BODY_LIMIT.as_secs());
            refuse(StatusCode::REQUEST_TIMEOUT, "slow_body", &message)
        }
    }
}

fn kib(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(1_024)).unwrap_or(u32::MAX)
}

/// A request that is being served. Whatever happens to it, dropping it leaves nothing behind.
pub(super) struct Serving {
    gateway: Arc<Gateway>,
    life: Life,
    workload: WorkloadName,
    client: HeaderMap,
    /// Its client's key was one of this gateway's, and has ended here.
    is_known: bool,
    /// What its body takes.
    _room: OwnedSemaphorePermit,
    begun: Instant,
    entry: log::Entry,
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
    fn new(
        gateway: Arc<Gateway>,
        ask: Arc<Ask>,
        record: RequestRecord,
        (client, room): (HeaderMap, OwnedSemaphorePermit),
        begun: Instant,
    ) -> Self {
        let is_known = record.client.is_some();
        let workload = record.workload.clone();
        let entry = gateway.links.gateway_log.keep(record);
        let life = Life::new(ask, gateway.rules().0, gateway.own_name());
        let news = gateway.fleet.news.subscribe();
        Self {
            gateway,
            life,
            workload,
            client,
            is_known,
            _room: room,
            begun,
            entry,
            standing: None,
            news,
            placed: None,
            kv: None,
            there: None,
            last_word: None,
            is_over: false,
        }
    }

    async fn run(mut self) -> Response {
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
                            let body = self.life.ask().alone();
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
        let traceparent = self.client.get("traceparent").and_then(|value| value.to_str().ok()).map(Into::into);
        let question = RouteQuestion {
            workload: self.workload.clone(),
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

    fn leg<'a>(&'a self, host: &'a NodeName, url: &'a str) -> Leg<'a> {
        let (route, name) = (self.life.ask().route, self.life.try_name());
        Leg {
            gateway: &self.gateway,
            host,
            url,
            route,
            client: &self.client,
            is_known: self.is_known,
            name,
            fetches: self.life.ask().fetches,
        }
    }

    /// Has the prompt computed, and asks for a place meanwhile; holds the place for as long as it takes.
    async fn prefill(&mut self, prefill: Chosen, is_placed: bool) -> Next {
        let mut held = self.placed.take().map(Ok);
        // Whatever becomes of this request, the KV is somebody's from the moment it is there.
        let client = (&self.client, self.is_known);
        let kv = Kv::new(&self.gateway, &prefill, self.life.ask(), client, self.life.try_name());
        let leg = {
            let leg = self.leg(&prefill.node, &prefill.url);
            let mut computing = std::pin::pin!(leg.compute(self.life.ask().prefill_leg()));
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
        let body = self.life.ask().decode_leg(parameters, tokens);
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
        self.first_byte(parts.status);
        Response::from_parts(parts, Passing::body(first, rest, self))
    }

    fn refused(mut self, refusal: Refusal) -> Response {
        // An engine's own word says more than that nobody has served it.
        if let ("engines_failed" | "no_engine", Some(word)) = (refusal.code, self.last_word.take()) {
            return self.finish(whole(*word), REFUSED);
        }
        let status = StatusCode::from_u16(refusal.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let how = format!("refused: {}", refusal.message);
        let fault = Fault::new(status, refusal.code, refusal.message);
        self.finish(Fault { retry_after_s: refusal.retry_after_s, ..fault }.into_response(), &how)
    }

    /// The whole answer is there.
    fn finish(&mut self, response: Response, how: &str) -> Response {
        self.first_byte(response.status());
        self.ended(how);
        response
    }

    /// The client's answer begins.
    fn first_byte(&mut self, status: StatusCode) {
        let elapsed = self.begun.elapsed();
        let (way, why) = self.life.way();
        // One that nobody was found for went no way.
        let way = (!self.life.tries().is_empty()).then_some(way);
        let mut record = self.entry.lock().unwrap_or_else(PoisonError::into_inner);
        (record.status, record.way, record.why) = (status.as_u16(), way, why);
        record.first_byte_ms = Some(millis(elapsed));
        record.tries = self.life.tries().to_vec();
        drop(record);
        let metrics = &self.gateway.links.metrics;
        metrics.gateway_answered(&self.workload, status.as_u16(), way, why);
        if status.is_success() {
            metrics.gateway_first_token(&self.workload, elapsed);
        }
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
        let elapsed = self.begun.elapsed();
        self.gateway.links.metrics.gateway_took(&self.workload, elapsed);
        let mut record = self.entry.lock().unwrap_or_else(PoisonError::into_inner);
        record.total_ms = Some(millis(elapsed));
        let unfinished = match how {
            BROKE_OFF | SILENT | ABORTED => Some("broken"),
            LEFT if record.status == 0 => Some("left"),
            _ => None,
        };
        if let Some(reason) = unfinished {
            self.gateway.links.metrics.gateway_unfinished(&self.workload, reason);
        }
        let is_refused = how == ANSWERED && record.status >= 400;
        let how = if is_refused { REFUSED } else { how };
        record.ended = Some(how.to_owned());
        record.tries = self.life.tries().to_vec();
        let last = record.tries.last();
        tracing::info!(
            request_id = %record.request_id,
            route = %record.route,
            status = record.status,
            way = record.way.map(|way| way.as_str()),
            why = record.why.map(|why| why.as_str()),
            prefill = last.and_then(|this| this.prefill.as_ref()).map(|node| node.as_str()),
            decode = last.and_then(|this| this.decode.as_ref()).map(|node| node.as_str()),
            tries = record.tries.len(),
            tokens = record.tokens,
            first_byte_ms = record.first_byte_ms,
            total_ms = record.total_ms,
            ended = how,
            "request"
        );
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.ended(LEFT);
    }
}

fn millis(elapsed: Duration) -> f64 {
    (elapsed.as_secs_f64() * 1e5).round() / 1e2
}
