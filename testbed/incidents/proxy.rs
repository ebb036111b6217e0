//! The baseline: a well-configured plain proxy, with round robin, health checks, three retries, and ejection after
//! consecutive errors. If it has no healthy engine it tries the others, as Envoy's panic mode does.

use std::collections::BTreeMap;

use seam_engines::Health;

use crate::incident::{FaultKind, Setting};
use crate::play::{Ending, Front, Response};
use crate::traffic::Request;
use crate::world::{Call, CallId, Event, Reply, SECOND, Time, World};

const RETRIES: usize = 3;
const CHECK_INTERVAL: Time = SECOND;
const FAILED_CHECKS_TO_MARK_DOWN: u32 = 2;
const ERRORS_TO_EJECT: u32 = 5;
const EJECTION: Time = 10 * SECOND;

#[derive(Clone, Copy, Default)]
struct Backend {
    failed_checks: u32,
    errors: u32,
    ejected_until: Time,
    last_call: Option<CallId>,
}

#[derive(Default)]
struct Session {
    body: Request,
    call: CallId,
    failed_on: Vec<usize>,
    has_begun: bool,
}

pub(crate) struct Proxy {
    backends: Vec<Backend>,
    sessions: BTreeMap<usize, Session>,
    responses: Vec<(usize, Response)>,
}

impl Proxy {
    pub(crate) fn new(world: &mut World<'_>) -> Self {
        Self::with_timer(world, 0)
    }

    pub(crate) fn with_timer(world: &mut World<'_>, timer: usize) -> Self {
        world.at(0, Event::Timer(timer));
        Self {
            backends: vec![Backend::default(); world.engines.len()],
            sessions: BTreeMap::new(),
            responses: Vec::new(),
        }
    }

    /// Sends a request's first leg, or the decode leg after `source`.
    fn send(&mut self, world: &mut World<'_>, request: usize, source: Option<CallId>) {
        let session = self.sessions.get_mut(&request).unwrap();
        let body = session.body;
        let is_prefill = source.is_none() && world.incident.pools[body.pool].prefills > 0;
        let fits = |number: &usize| {
            let engine = &world.engines[*number];
            engine.pool == body.pool && engine.is_prefill == is_prefill && !engine.has(FaultKind::Unlisted)
        };
        let order = |number: &usize| {
            let backend = self.backends[*number];
            let is_down = backend.failed_checks >= FAILED_CHECKS_TO_MARK_DOWN;
            (is_down, backend.ejected_until > world.now, session.failed_on.contains(number), backend.last_call)
        };
        let Some(engine) = (0..world.engines.len()).filter(fits).min_by_key(order) else {
            return self.end(request, Ending::Failed("no engine".to_owned()));
        };
        let call = Call { engine, body, request: Some(request), source, ..Call::default() };
        session.call = world.send(if is_prefill { call.for_prefill() } else { call });
        self.backends[engine].last_call = Some(session.call);
    }

    fn end(&mut self, request: usize, ending: Ending) {
        self.sessions.remove(&request);
        self.responses.push((request, Response::Ended(ending)));
    }
}

impl Front for Proxy {
    fn arrive(&mut self, world: &mut World<'_>, request: usize, body: Request) {
        self.sessions.insert(request, Session { body, ..Session::default() });
        self.send(world, request, None);
    }

    fn leave(&mut self, world: &mut World<'_>, request: usize) {
        world.close(self.sessions.remove(&request).unwrap().call);
    }

    fn on_reply(&mut self, world: &mut World<'_>, call: CallId, reply: Reply) {
        let Call { engine, request: Some(request), .. } = world.calls[call] else { return };
        let session = self.sessions.get_mut(&request).unwrap();
        let backend = &mut self.backends[engine];
        let is_error = matches!(reply, Reply::Refused | Reply::Cut | Reply::Error { status: 429 | 500.., .. });
        backend.errors = if is_error { backend.errors + 1 } else { 0 };
        if backend.errors == ERRORS_TO_EJECT {
            backend.errors = 0;
            backend.ejected_until = world.now + EJECTION;
        }
        let retries = if world.incident.has(Setting::NoRetries) { 0 } else { RETRIES };
        match reply {
            Reply::Begun if world.engines[engine].is_prefill => {}
            Reply::Done if world.engines[engine].is_prefill => self.send(world, request, Some(call)),
            Reply::Begun => {
                session.has_begun = true;
                self.responses.push((request, Response::From(call)));
            }
            Reply::Done => self.end(request, Ending::Served),
            _ if is_error && !session.has_begun && session.failed_on.len() < retries => {
                session.failed_on.push(engine);
                self.send(world, request, None);
            }
            _ => self.end(request, Ending::Failed(format!("{reply:?}"))),
        }
    }

    fn on_timer(&mut self, world: &mut World<'_>, timer: usize) {
        for (backend, engine) in self.backends.iter_mut().zip(&world.engines) {
            backend.failed_checks = if engine.health() == Health::Well { 0 } else { backend.failed_checks + 1 };
        }
        world.at(world.now + CHECK_INTERVAL, Event::Timer(timer));
    }

    fn responses(&mut self) -> Vec<(usize, Response)> {
        std::mem::take(&mut self.responses)
    }
}
