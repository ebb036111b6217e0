//! Tests of the router, driven through its inputs and outputs. This file has the fixture.

mod adapters;
mod affinity;
mod agents;
mod blame;
mod calibration;
mod checks;
mod choice;
mod classes;
mod concurrent;
mod costs;
mod fairness;
mod fullness;
mod large_fleets;
mod last_resorts;
mod least_shares;
mod membership;
mod memory;
mod models;
mod moves;
mod native_routes;
mod nics;
mod orphans;
mod outages;
mod paths;
mod peers;
mod poison;
mod policies;
mod preemption;
mod properties;
mod protection;
mod ranks;
mod readiness;
mod requests;
mod retries;
mod rollouts;
mod scaling;
mod silence;
mod splitting;
mod stalls;
mod takeover;
mod turns;
mod waiting;
mod wrong_reports;

use std::collections::BTreeMap;

use seam_engines::{Connector, Credentials, EngineStatus, Load, Model, RankStatus, State};
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{NodeName, Role};
use serde_json::{Value, json};

use super::*;

pub(super) const NOW: Mono = Mono(1_000_000_000);

const NOBODY: [u64; 0] = [];

impl Fleet {
    /// The faults that the gateway `g0` would report, in words.
    fn diagnoses(&self) -> Vec<seam_types::diagnosis::Diagnosis> {
        let faults = self.faults(&name("g0"), &[], |_| None, |finding| finding.fault.clone());
        faults.into_iter().map(Into::into).collect()
    }
}

pub(super) fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

/// The models that clients are shown.
fn all_models(gateway: &Gateway) -> Vec<Model> {
    let Fleet { engines, now, .. } = gateway.fleet();
    let mut all = ModelList::default();
    for engine in engines.advertised_ids(*now) {
        all.add(engines.models_of(engine));
    }
    all.into_sorted()
}

/// A router with a clock, and the last output of each request.
#[derive(Clone)]
struct Gateway {
    router: Router,
    now: Mono,
    /// The last report under each engine name.
    reports: BTreeMap<NodeName, StatusUpdate>,
    /// The current attempt and step of each request.
    steps: BTreeMap<u64, (String, Step)>,
    traces: BTreeMap<u64, Trace>,
    /// The limits that new requests get.
    limits: Option<seam_cores::policy::limits::Limits>,
    /// New requests get the share and the timeouts of this class.
    terms: Class,
}

impl Gateway {
    fn empty() -> Self {
        let (reports, steps, traces) = Default::default();
        Self { router: Router::new(1), now: NOW, reports, steps, traces, limits: None, terms: Class::FIRST }
    }

    /// Each engine is reported by an agent with the same name.
    fn with_agents<const N: usize>(engines: [(&str, EngineStatus); N]) -> Self {
        let mut gateway = Self::empty();
        engines.into_iter().for_each(|(engine, status)| gateway.report(engine, status));
        gateway
    }

    /// The gateway watches each engine itself.
    fn direct<'a>(engines: impl IntoIterator<Item = (&'a str, EngineStatus)>) -> Self {
        let mut gateway = Self::empty();
        engines.into_iter().for_each(|(engine, status)| gateway.poll(engine, status));
        gateway
    }

    fn with_rules(mut self, rules: Rules) -> Self {
        self.send(Input::Configure(rules, Box::default()));
        self
    }

    fn fleet(&self) -> &Fleet {
        self.router.fleet()
    }

    fn send(&mut self, input: Input) -> Vec<Output> {
        if let Input::Status(update) = &input {
            self.reports.insert(update.name.clone(), (**update).clone());
        }
        let mut outputs = Vec::new();
        self.router.step(Now { mono: self.now, wall_ms: 0 }, input, &mut outputs);
        for output in outputs.clone() {
            match output {
                Output::Step { request, attempt, step } => _ = self.steps.insert(request, (attempt, step)),
                Output::Routed(request, trace) => assert_eq!(self.traces.insert(request, trace), None),
                Output::Reviewed(..) => {}
            }
        }
        outputs
    }

    /// Sets the clock to `ms` after [`NOW`].
    fn at(&mut self, ms: u64) -> &mut Self {
        assert!(NOW.plus_ms(ms) >= self.now, "the clock is monotonic");
        self.now = NOW.plus_ms(ms);
        self.send(Input::Tick);
        self
    }

    fn report(&mut self, engine: &str, status: EngineStatus) {
        self.send(status_input(Some(engine), engine, engine, status));
    }

    fn poll(&mut self, engine: &str, status: EngineStatus) {
        self.send(status_input(None, engine, engine, status));
    }

    /// Like `change`, but then advances the clock, because the router compares token times only at its next upkeep.
    fn change_speed(&mut self, engine: &str, change: impl FnOnce(&mut EngineStatus)) {
        self.change(engine, change);
        self.after(250);
    }

    /// Repeats an engine's last report with a change.
    fn change(&mut self, engine: &str, change: impl FnOnce(&mut EngineStatus)) {
        let mut update = self.reports[&name(engine)].clone();
        change(&mut update.status);
        self.send(Input::Status(Box::new(StatusUpdate { age_ms: 0, ..update })));
    }

    /// Repeats each engine's last report, as agents do between polls.
    fn repeat_reports(&mut self, age_ms: u64) {
        for update in self.reports.clone().into_values() {
            self.send(Input::Status(Box::new(StatusUpdate { age_ms, ..update })));
        }
    }

    fn begin_input(&self, demand: &RequestProfile, class: Class, deadline: Option<Mono>) -> (u64, Input) {
        let request = self.steps.len() as u64;
        (
            request,
            Input::Begin {
                request,
                name: format!("g.{request}"),
                demand: demand.clone(),
                class: Class { urgency: class.urgency, leaves: class.leaves, ..self.terms },
                workload: None,
                limits: self.limits,
                deadline,
            },
        )
    }

    fn begin_as(&mut self, demand: &RequestProfile, class: Class, deadline: Option<Mono>) -> (u64, String) {
        let (request, input) = self.begin_input(demand, class, deadline);
        self.send(input);
        (request, describe(self.step(request)))
    }

    /// Begins a request, and checks its first step.
    #[track_caller]
    fn begin(&mut self, demand: &RequestProfile, expected: &str) -> u64 {
        let (request, step) = self.begin_as(demand, Class::FIRST, None);
        assert_eq!(step, expected);
        request
    }

    /// The first step of a request that then stays in flight.
    fn start(&mut self, demand: &RequestProfile) -> String {
        self.begin_as(demand, Class::FIRST, None).1
    }

    /// The first step of a request that ends at once.
    fn route(&mut self, demand: &RequestProfile) -> String {
        let (request, step) = self.begin_as(demand, Class::FIRST, None);
        self.end(request);
        step
    }

    /// Reports the result of a request's step, and describes the next.
    fn next(&mut self, request: u64, result: StepResult) -> String {
        self.send(Input::Result(request, result));
        describe(self.step(request))
    }

    /// Offers freed capacity to the waiting requests, as the gateway does. Returns those that have stopped waiting.
    fn hand_off(&mut self) -> Vec<u64> {
        let mut woken = Vec::new();
        while let Some(request) = self.router.next_waiter() {
            woken.extend((self.next(request, StepResult::Waited) != "wait").then_some(request));
        }
        woken
    }

    fn end(&mut self, request: u64) -> Trace {
        self.send(Input::End(request));
        self.traces[&request].clone()
    }

    /// Serves an aggregated request whose first token takes `ms`, and returns its step. Its response stays in flight.
    fn stream(&mut self, demand: &RequestProfile, ms: u64) -> (u64, String) {
        let begun = self.begin_as(demand, Class::FIRST, None);
        self.after(ms).send(Input::FirstByte(begun.0));
        begun
    }

    /// Like `stream`, but also ends the response.
    fn serve(&mut self, demand: &RequestProfile, ms: u64) -> String {
        let (request, step) = self.stream(demand, ms);
        self.end(request);
        step
    }

    fn after(&mut self, ms: u64) -> &mut Self {
        self.at(self.now.ms_since(NOW) + ms)
    }

    fn step(&self, request: u64) -> &Step {
        &self.steps[&request].1
    }

    /// The endpoint of an aggregated request or of a decode leg.
    fn target(&self, request: u64) -> Target {
        match self.step(request) {
            Step::Aggregated { target } | Step::Decode { decode: target, .. } => target.clone(),
            step => panic!("{step:?} has no responding endpoint"),
        }
    }

    /// The cost on each available host of the request's query, in milliseconds, if its path is admissible.
    fn offered_costs(&self, request: u64) -> Vec<(NodeName, u32)> {
        let mut costs = Vec::new();
        for (host, estimate) in &self.query(request).unwrap().estimates {
            if estimate.unavailable.is_none() {
                costs.push((host.clone(), estimate.cost_ms.unwrap()));
            }
        }
        costs
    }

    /// The placement query in a request's current step.
    fn query(&self, request: u64) -> Option<&PlacementQuery> {
        match self.step(request) {
            Step::Place { query, .. } => Some(query),
            Step::Prefill { query, .. } => query.as_ref(),
            step => panic!("{step:?} cannot have a query"),
        }
    }

    /// The decode hosts that a new request would tell its agent to avoid.
    fn excluded_hosts(&self) -> Vec<NodeName> {
        let mut copy = self.clone();
        let (request, _) = copy.begin_as(&long('x'), Class::FIRST, None);
        copy.query(request).unwrap().exclude.clone()
    }

    fn is_decode_full(&self, demand: &RequestProfile) -> bool {
        self.fleet().placer().is_decode_full(demand, engines::Admission::Normal)
    }

    fn message(&self, request: u64) -> &str {
        let Step::Reject(rejection) = self.step(request) else { panic!("{:?} is no rejection", self.step(request)) };
        &rejection.message
    }

    fn views(&self) -> Vec<EngineView> {
        self.fleet().views(self.now)
    }

    fn engine_names(&self) -> Vec<String> {
        self.views().iter().map(|view| view.name.to_string()).collect()
    }

    /// The requests of each rank of each engine.
    fn requests(&self) -> Vec<u32> {
        self.views().iter().flat_map(|view| &view.ranks).map(|rank| rank.requests).collect()
    }

    /// The condition of each rank of each engine.
    fn conditions(&self) -> Vec<&'static str> {
        self.views().iter().flat_map(|view| &view.ranks).map(RankView::condition).collect()
    }
}

fn describe(step: &Step) -> String {
    match step {
        Step::Place { prefill, .. } => format!("place {prefill}"),
        Step::Prefill { prefill, .. } => format!("prefill {prefill}"),
        Step::Decode { prefill, decode, .. } => format!("decode {decode} from {prefill}"),
        Step::Concurrent { prefill, decode, .. } => format!("concurrent {prefill} and {decode}"),
        Step::Aggregated { target } => format!("aggregated {target}"),
        Step::Slice(slice) => format!("slice {} to {}", slice.target, slice.end),
        Step::Wait(_) => "wait".to_owned(),
        Step::Reject(rejection) => {
            let (status, code, _) = rejection.reason.response();
            format!("{status} {code}")
        }
    }
}

/// A report on the engine that listens on `host`, by `agent` or by the gateway itself.
fn status_input(agent: Option<&str>, engine: &str, host: &str, status: EngineStatus) -> Input {
    Input::Status(Box::new(StatusUpdate {
        name: name(engine),
        agent: agent.map(name),
        address: Address { host: host.to_owned(), port: 8000, ..Address::default() },
        status: EngineStatus { url: format!("http://{host}:8000"), ..status },
        poll_began: None,
        age_ms: 0,
        credentials: Credentials::default(),
    }))
}

/// Two prefill engines, p0 and p1, and two decode engines, d0 and d1, with four sessions each.
fn two_pairs() -> [(&'static str, EngineStatus); 4] {
    [("p0", prefill()), ("p1", prefill()), ("d0", decode()), ("d1", decode())]
}

/// [`two_pairs`], each engine with its agent.
fn mesh() -> Gateway {
    Gateway::with_agents(two_pairs())
}

fn model(id: &str) -> Model {
    Model { id: id.to_owned(), ..Model::default() }
}

/// An idle vLLM with the model `m` and the NIXL connector.
fn decode() -> EngineStatus {
    let load =
        Load { max_sessions: 4, kv_tokens: 100_000, kv_tokens_free: 100_000, bytes_per_token: 10, ..Load::default() };
    let kind = "vllm".to_owned();
    let roles = vec![Role::Decode];
    let models = vec![model("m")];
    EngineStatus { kind, roles, state: State::Up, models, load, ..EngineStatus::default() }
}

fn prefill() -> EngineStatus {
    EngineStatus { roles: vec![Role::Prefill], ..decode() }
}

/// An engine without a connector.
fn worker() -> EngineStatus {
    EngineStatus { aggregated_only: true, ..decode() }
}

/// The engine's polls time out, although it accepts their connections.
fn be_late(status: &mut EngineStatus) {
    status.state = State::Dead;
    status.is_late = true;
    status.accepts_connections = true;
}

fn unlimited(mut status: EngineStatus) -> EngineStatus {
    status.load.max_sessions = 0;
    status.load.kv_tokens = 10_000_000;
    status.load.kv_tokens_free = 10_000_000;
    status
}

/// Two engines without a connector or limits, w0 and w1.
fn pool() -> Gateway {
    Gateway::direct([("w0", unlimited(worker())), ("w1", unlimited(worker()))])
}

/// Like `pool`, with three engines.
fn pool_of_three() -> Gateway {
    Gateway::direct(["w0", "w1", "w2"].map(|engine| (engine, unlimited(worker()))))
}

fn sglang(mut status: EngineStatus) -> EngineStatus {
    status.kind = "sglang".to_owned();
    status.pairing.connector = Connector::Sglang;
    status
}

/// Gives an engine ranks with these global ids, each with the engine's load.
fn ranked(status: EngineStatus, ids: std::ops::Range<u32>) -> EngineStatus {
    let ranks = ids
        .map(|id| RankStatus { id, state: status.state, load: status.load.clone(), ..RankStatus::default() })
        .collect();
    EngineStatus { ranks, ..status }
}

fn demand(route: Route, body: &Value) -> RequestProfile {
    Request::parse(route, body.to_string().into()).unwrap().demand
}

fn prompt(text: &str) -> RequestProfile {
    demand(Route::Completions, &json!({"model": "m", "prompt": text, "stream": true}))
}

/// A prompt made of runs of repeated letters. Each run is given as its letter and its length in tokens.
fn runs(runs: &[(char, usize)]) -> RequestProfile {
    prompt(&String::from_iter(runs.iter().map(|(letter, tokens)| letter.to_string().repeat(4 * tokens))))
}

fn short() -> RequestProfile {
    prompt("a")
}

/// A prompt of 1,000 tokens that shares no prefix with that of another letter.
fn long(letter: char) -> RequestProfile {
    prompt(&letter.to_string().repeat(4_000))
}

fn always_split() -> Rules {
    Rules { local: false, ..Rules::default() }
}

fn placement(host: &str) -> Placement {
    let lease = format!("{host}.1.1").parse().ok();
    let decision = "p0.1.1".parse().ok();
    Placement { node: name(host), lease, decision, why: "admitted".to_owned() }
}

fn placed(host: &str) -> StepResult {
    StepResult::Placed(Ok(placement(host)))
}

/// The result of a prefill leg during which the agent has chosen `host` as the decode host.
fn prefilled_for(host: &str) -> StepResult {
    StepResult::Prefilled(Some(Ok(placement(host))))
}

/// The prompt is computed, and no agent was asked meanwhile.
fn prefilled() -> StepResult {
    StepResult::Prefilled(None)
}

fn refusal() -> Result<Placement, NoPlacement> {
    Err(NoPlacement::Refused("no_admissible_pool".to_owned()))
}

fn failed(cause: Cause) -> StepResult {
    StepResult::Failed(cause.because("test failure"))
}

/// A 500 whose text has this signature.
fn server_error(signature: u64) -> StepResult {
    StepResult::Failed(Failure { signature: Some(signature), ..Cause::ServerError.because("test failure") })
}

fn prefill_failed(cause: Cause) -> StepResult {
    StepResult::PrefillFailed(cause.because("test failure"))
}

/// An update of the gateway g1, from its JSON form.
fn peer_input(update: Value) -> Input {
    Input::Peer(name("g1"), serde_json::from_value(update).unwrap())
}
