//! Plays an incident's clients against one router, and records what clients and engines have seen.

use crate::incident::{Incident, TRAFFIC_S};
use crate::observer::Observer;
use crate::traffic::Request;
use crate::world::{CallId, Event, MS, Reply, SECOND, Time, World};

pub(crate) const SAMPLE_INTERVAL: Time = 500 * MS;
/// The clients give up when none has had a token for this long after the traffic and the last fault's end.
const PATIENCE: Time = 100 * SECOND;

/// What stands between the clients and the engines: Seam, or the plain proxy.
pub(crate) trait Front {
    fn arrive(&mut self, world: &mut World<'_>, request: usize, body: Request);
    fn leave(&mut self, world: &mut World<'_>, request: usize);
    fn on_reply(&mut self, world: &mut World<'_>, call: CallId, reply: Reply);
    fn on_timer(&mut self, world: &mut World<'_>, timer: usize);
    fn on_message(&mut self, _: &mut World<'_>, _message: usize) {}
    /// Ends what has outlived the last client.
    fn stop(&mut self, _: &mut World<'_>) {}
    /// Takes what has been sent to clients since the last call.
    fn responses(&mut self) -> Vec<(usize, Response)>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    /// The client gets this call's output from now on.
    From(CallId),
    Ended(Ending),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Served,
    Failed(String),
    Left,
    Unanswered,
}

/// What became of one request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) sent_at: Option<Time>,
    pub(crate) first_byte_at: Option<Time>,
    pub(crate) ended_at: Time,
    pub(crate) ending: Option<Ending>,
    /// All calls that were made for it, and those whose output the client has got.
    pub(crate) calls: Vec<CallId>,
    pub(crate) relayed: Vec<CallId>,
}

impl Outcome {
    pub(crate) fn is_in_flight(&self) -> bool {
        self.sent_at.is_some() && self.ending.is_none()
    }
}

pub(crate) struct Play<'a> {
    pub(crate) world: World<'a>,
    pub(crate) requests: &'a [Request],
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) observer: Observer,
    /// The requests that are planned or in flight.
    unfinished: usize,
    /// No turn begins after this time.
    pub(crate) last_turn_at: Time,
}

impl<'a> Play<'a> {
    pub(crate) fn new(incident: &'a Incident, requests: &'a [Request]) -> Self {
        let mut world = World::new(incident);
        world.at(0, Event::Sample);
        let first_turns = || requests.iter().enumerate().filter(|(_, request)| !request.is_later_turn);
        first_turns().for_each(|(number, request)| world.at(request.at_us, Event::Arrive(number)));
        let outcomes = vec![Outcome::default(); requests.len()];
        let observer = Observer::new(incident, requests.len());
        Self {
            world,
            requests,
            outcomes,
            observer,
            unfinished: first_turns().count(),
            last_turn_at: 2 * TRAFFIC_S * SECOND,
        }
    }

    pub(crate) fn run(&mut self, front: &mut impl Front) {
        let last_change = self.world.faults.iter().filter_map(|fault| fault.to_s).fold(TRAFFIC_S, u64::max) * SECOND;
        let mut known_calls = 0;
        while self.unfinished > 0
            && self.world.now < self.world.progress_at.max(last_change) + PATIENCE
            && let Some(event) = self.world.next_event()
        {
            self.handle(front, event);
            for id in std::mem::replace(&mut known_calls, self.world.calls.len())..known_calls {
                if let Some(request) = self.world.calls[id].request {
                    self.outcomes[request].calls.push(id);
                }
            }
            for (request, response) in front.responses() {
                match response {
                    Response::From(call) => {
                        self.outcomes[request].first_byte_at.get_or_insert(self.world.now);
                        self.outcomes[request].relayed.push(call);
                    }
                    Response::Ended(ending) => self.end(request, ending),
                }
            }
        }
        (0..self.requests.len()).for_each(|request| self.leave(front, request, Ending::Unanswered));
        front.stop(&mut self.world);
    }

    fn handle(&mut self, front: &mut impl Front, event: Event) {
        let world = &mut self.world;
        match event {
            Event::Arrive(request) => {
                self.outcomes[request].sent_at = Some(world.now);
                self.observer.in_flight.push(request);
                if let Some(after) = self.requests[request].leaves_after_us {
                    world.at(world.now + after, Event::Leave(request));
                }
                front.arrive(world, request, self.requests[request]);
            }
            Event::Leave(request) => self.leave(front, request, Ending::Left),
            Event::Reply(call, reply) if world.calls[call].is_open => {
                world.calls[call].is_open = reply == Reply::Begun;
                front.on_reply(world, call, reply);
            }
            Event::Reply(..) => {}
            Event::Timer(timer) => front.on_timer(world, timer),
            Event::Message(message) => front.on_message(world, message),
            Event::Sample => {
                self.observer.sample(world, self.requests, &self.outcomes);
                world.at(world.now + SAMPLE_INTERVAL, Event::Sample);
            }
            Event::Engine(event) => world.handle(event),
        }
    }

    fn leave(&mut self, front: &mut impl Front, request: usize, ending: Ending) {
        if self.outcomes[request].is_in_flight() {
            front.leave(&mut self.world, request);
            self.end(request, ending);
        }
    }

    fn end(&mut self, request: usize, ending: Ending) {
        let outcome = &mut self.outcomes[request];
        assert!(outcome.is_in_flight(), "request {request} has ended twice");
        outcome.ending = Some(ending);
        outcome.ended_at = self.world.now;
        match self.requests.get(request + 1).filter(|next| next.is_later_turn && self.world.now < self.last_turn_at) {
            Some(next) => self.world.at(self.world.now + next.at_us, Event::Arrive(request + 1)),
            None => self.unfinished -= 1,
        }
    }
}
