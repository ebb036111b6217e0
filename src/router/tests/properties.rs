//! Invariants over seeded random sequences of inputs.

use std::collections::BTreeSet;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::sweep::sweep;

use super::orphans::PROCESS;

use super::*;

const SEEDS: u64 = 18;
const INPUTS: usize = 500;
const ENGINES: [&str; 5] = ["p0", "p1", "d0", "d1", "w0"];
const CAUSES: [Cause; 9] = [
    Cause::Connect,
    Cause::Disconnected,
    Cause::ServerError,
    Cause::Overloaded,
    Cause::Unsupported,
    Cause::Lost,
    Cause::Aborted,
    Cause::NoKv,
    Cause::KvUnreachable,
];

/// Simulates clients, engines and agents, and logs each input with its time and outputs.
struct Simulation {
    gateway: Gateway,
    rng: ChaCha8Rng,
    connector: Connector,
    /// Whether engines restart with other numbers of ranks.
    resizes: bool,
    demands: Vec<RequestProfile>,
    in_flight: BTreeSet<u64>,
    /// The concurrent requests whose prefill leg is done.
    prefilled: BTreeSet<u64>,
    log: Vec<(Mono, Input, Vec<Output>)>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let responses = demand(Route::Responses, &json!({"input": "a".repeat(4_000)}));
        let embeddings = demand(Route::Auxiliary("/v1/embeddings"), &json!({"input": "a"}));
        let native = demand(Route::Generate, &json!({"text": "a".repeat(2_000)}));
        let mut simulation = Self {
            gateway: Gateway { router: Router::new(seed), ..Gateway::empty() },
            rng: ChaCha8Rng::seed_from_u64(seed),
            connector: [Connector::Nixl, Connector::Sglang, Connector::Mooncake][seed as usize % 3],
            resizes: seed % 2 == 1,
            demands: vec![
                short(),
                long('a'),
                long('b'),
                long('c'),
                runs(&[('d', 9_000)]),
                responses,
                embeddings,
                native,
            ],
            in_flight: BTreeSet::new(),
            prefilled: BTreeSet::new(),
            log: Vec::new(),
        };
        for engine in ENGINES {
            let input = simulation.status(engine);
            simulation.send(input);
        }
        simulation
    }

    fn below(&mut self, limit: usize) -> usize {
        self.rng.next_u32() as usize % limit
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }

    fn send(&mut self, input: Input) {
        let outputs = self.gateway.send(input.clone());
        self.log.push((self.gateway.now, input, outputs));
    }

    fn advance(&mut self) {
        let pause_ms = self.pick(&[0, 0, 1, 20, 100, 1_000]);
        self.gateway.now = self.gateway.now.plus_ms(pause_ms);
        let input = match self.below(10) {
            0 | 1 => self.fleet_event(),
            2..5 => self.arrival(),
            _ if self.in_flight.is_empty() => Input::Tick,
            _ => self.progress(),
        };
        self.send(input);
    }

    fn status(&mut self, engine: &str) -> Input {
        let mut status = match engine {
            "p0" | "p1" => prefill(),
            "d0" | "d1" => decode(),
            _ => worker(),
        };
        status.pairing.connector = self.connector;
        let mut status = if self.connector == Connector::Sglang { sglang(status) } else { status };
        let states = [State::Up, State::Up, State::Up, State::Up, State::Up, State::Up, State::Dead, State::Unknown];
        status.state = self.pick(&states);
        status.draining = self.below(20) == 0;
        let count = if self.resizes { self.below(4) as u32 } else { 2 };
        let mut status = ranked(status, 2..2 + count);
        for rank in status.ranks.iter_mut().filter(|rank| rank.state == State::Up) {
            rank.state = if self.below(10) == 0 { State::Stuck } else { State::Up };
            rank.load.running = self.pick(&[0, 0, 1, 4]);
            rank.load.is_read = true;
            rank.load.token_time_ms = self.pick(&[None, Some(10.0), Some(11.3), Some(70.0)]);
        }
        status.incarnation = PROCESS;
        match self.below(2) {
            0 => status_input(Some(engine), engine, engine, status),
            _ => status_input(None, &format!("{engine}-direct"), engine, status),
        }
    }

    fn fleet_event(&mut self) -> Input {
        let engine = self.pick(&ENGINES);
        match self.below(16) {
            0 => Input::AgentGone(name(engine)),
            1 => Input::EngineRemoved(name(&format!("{engine}-direct"))),
            2 => Input::Blamed(vec![name(engine)]),
            3 => Input::DecodeHosts([name("d0"), name(engine)].into()),
            4 => Input::Peer(name("g1"), self.gateway.fleet().peer_update(&mut Some(self.log.len() / 8)).0),
            5 => Input::PeerPrefixes(name(engine), 0, self.gateway.fleet().engines.prefixes(&name("p0"), 1)),
            6 => {
                let due = self.gateway.fleet().due_tests(self.gateway.now, &[]).pop();
                let began = due.map(|test| TestEvent::Began(test.legs.ids(), test.tokens));
                let ended = self.pick(&[TestEvent::Arrived, TestEvent::Failed]);
                Input::Test(self.below(2) as u64, began.unwrap_or(ended))
            }
            7 => {
                let policies = [Policy::Seam, Policy::Seam, Policy::RoundRobin, Policy::Random];
                let [policy, prefill_policy, decode_policy] = [(); 3].map(|()| self.pick(&policies));
                let local = self.below(4) > 0;
                let wait_ms = self.pick(&[0, 2_000, 30_000]);
                let rules = Rules { local, wait_ms, policy, prefill_policy, decode_policy, ..Rules::default() };
                Input::Configure(rules, Box::default())
            }
            8 => Input::AgentLeft(name(engine)),
            9 => {
                let poll = self.pick(&[None, Some(Box::new(decode()))]);
                let shown = Proof::Shown { incarnation: PROCESS, models: vec!["m".to_owned()], poll };
                let proof = self.pick(&[shown.clone(), shown, Proof::Missing, Proof::Refuted(String::new())]);
                Input::Proof(self.gateway.fleet().engines_to_check(&name("g")).next().unwrap_or_default(), proof)
            }
            _ => self.status(engine),
        }
    }

    fn arrival(&mut self) -> Input {
        let demand = self.pick(&self.demands.clone());
        self.gateway.terms.targets =
            self.pick(&[Targets::NONE, Targets { ttft_us: Some(450_000), tpot_us: Some(40_000) }]);
        let class = self.pick(&[Class::FIRST, Class::FIRST, Class { urgency: 20, leaves: 0.25, ..Class::FIRST }]);
        let deadline = (self.below(5) == 0).then(|| self.gateway.now.plus_ms(1_500));
        let (request, input) = self.gateway.begin_input(&demand, class, deadline);
        self.in_flight.insert(request);
        input
    }

    /// One of the inputs that can follow the step of a request in flight.
    fn progress(&mut self) -> Input {
        let request = self.pick(&Vec::from_iter(self.in_flight.clone()));
        let step = self.gateway.step(request).clone();
        if self.gateway.traces.contains_key(&request) || matches!(step, Step::Reject(_)) || self.below(12) == 0 {
            self.in_flight.remove(&request);
            return self.pick(&[Input::End(request), Input::Cancel(request)]);
        }
        let cause = self.pick(&CAUSES);
        let fails = self.below(4) == 0;
        let agent = self.pick(&[Ok(placement("d0")), Ok(placement("d1")), refusal(), Err(NoPlacement::Silent)]);
        let is_prefilled = self.prefilled.contains(&request);
        let result = match step {
            Step::Place { .. } => StepResult::Placed(agent),
            Step::Prefill { .. } if fails => prefill_failed(cause),
            Step::Prefill { query, .. } => StepResult::Prefilled(query.map(|_| agent)),
            Step::Concurrent { .. } if !is_prefilled && fails => self.pick(&[prefill_failed(cause), failed(cause)]),
            Step::Concurrent { .. } if !is_prefilled => {
                self.prefilled.insert(request);
                return Input::PrefillDone(request);
            }
            Step::Aggregated { .. } if self.below(10) == 0 => StepResult::LeaseRefused("sessions".to_owned()),
            Step::Decode { .. } | Step::Concurrent { .. } | Step::Aggregated { .. } if fails => failed(cause),
            Step::Decode { .. } | Step::Concurrent { .. } | Step::Aggregated { .. } => {
                return Input::FirstByte(request);
            }
            Step::Slice(_) if fails => StepResult::Sliced(Err(cause.because("test failure"))),
            Step::Slice(_) => {
                let cached_tokens = self.pick(&[None, Some(0), Some(9_000)]);
                StepResult::Sliced(Ok(SliceReport { prompt_tokens: self.pick(&[9_000, 9_000, 900]), cached_tokens }))
            }
            Step::Wait(_) | Step::Reject(_) => StepResult::Waited,
        };
        self.prefilled.remove(&request);
        Input::Result(request, result)
    }

    /// The prefill legs and the responses in flight, according to the requests' steps.
    fn expected_work(&self) -> [u64; 2] {
        let steps = || self.in_flight.iter().map(|request| self.gateway.step(*request));
        let prefills = steps().filter(|step| matches!(step, Step::Place { .. } | Step::Prefill { .. }));
        let responses = steps()
            .filter(|step| matches!(step, Step::Decode { .. } | Step::Concurrent { .. } | Step::Aggregated { .. }));
        let mut work = [prefills.count() as u64, responses.count() as u64];
        for request in &self.in_flight {
            if matches!(self.gateway.step(*request), Step::Slice(_)) {
                work[usize::from(self.gateway.router.is_slice_aggregated(*request))] += 1;
            }
        }
        work
    }

    /// The prefill legs and the responses in flight, according to the router.
    fn counted_work(&self) -> [u64; 2] {
        let update = serde_json::to_value(self.gateway.fleet().peer_update(&mut None).0).unwrap();
        let engines = update["work"].as_object().unwrap();
        ["computing", "answering"].map(|field| engines.values().map(|work| work[field].as_u64().unwrap()).sum())
    }

    fn steps(&self) -> impl Iterator<Item = &Step> {
        self.log.iter().flat_map(|(.., outputs)| outputs).filter_map(|output| match output {
            Output::Step { step, .. } => Some(step),
            Output::Routed(..) | Output::Reviewed(..) => None,
        })
    }
}

#[test]
fn each_request_counts_once_and_nothing_stays_reserved() {
    let mut kinds = BTreeSet::new();
    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed);
        for input in 0..INPUTS {
            simulation.advance();
            // The requests of a rank that has disappeared count nowhere.
            let counted = simulation.counted_work();
            let expected = simulation.expected_work();
            let is_bounded = counted[0] <= expected[0] && counted[1] <= expected[1];
            let is_right = if simulation.resizes { is_bounded } else { counted == expected };
            assert!(is_right, "seed {seed}, input {input}: counted {counted:?}, expected {expected:?}");
        }
        simulation.in_flight.clone().into_iter().for_each(|request| simulation.send(Input::Cancel(request)));
        for step in simulation.steps() {
            assert_ne!(describe(step), "500 gateway_error", "seed {seed}: {step:?}");
            kinds.extend(describe(step).split(' ').next().map(str::to_owned));
        }
        let gateway = &mut simulation.gateway;
        assert!(gateway.fleet().is_idle(), "seed {seed}");
        assert_eq!(gateway.traces.len(), gateway.steps.len(), "seed {seed}: every request has one trace");
        gateway.after(30_000);
        let work = &serde_json::to_value(gateway.fleet().peer_update(&mut None).0).unwrap()["work"];
        assert_eq!(*work, json!({}), "seed {seed}: cancelled requests hold no slots any more");
    }
    for kind in ["place", "prefill", "decode", "concurrent", "aggregated", "slice", "wait", "502", "503", "504"] {
        assert!(kinds.contains(kind), "no sequence reached the step {kind}");
    }
}

#[test]
fn recorded_inputs_and_restored_snapshots_give_the_same_outputs() {
    for seed in 0..sweep(4, SEEDS) {
        let mut simulation = Simulation::new(seed);
        (0..INPUTS).for_each(|_| simulation.advance());
        let mut router = Router::new(seed);
        for (index, (mono, input, expected)) in simulation.log.iter().enumerate() {
            if index % 100 == 50 {
                let snapshot = rmp_serde::to_vec_named(&router.snapshot()).unwrap();
                router = Router::restore(rmp_serde::from_slice(&snapshot).unwrap());
            }
            let recorded = rmp_serde::to_vec_named(input).unwrap();
            let mut outputs = Vec::new();
            router.step(Now { mono: *mono, wall_ms: 0 }, rmp_serde::from_slice(&recorded).unwrap(), &mut outputs);
            assert_eq!(&outputs, expected, "seed {seed}, input {index}: {input:?}");
        }
    }
}

#[test]
fn recordings_hold_neither_prompts_nor_keys() {
    let mut gateway = mesh();
    let mut update = gateway.reports[&name("p0")].clone();
    update.credentials.key = Some(seam_engines::Secret("confidential".to_owned()));
    let (_, begin) = gateway.begin_input(&prompt(&"confidential ".repeat(400)), Class::FIRST, None);
    for input in [Input::Status(Box::new(update)), begin] {
        let mut recorded = rmp_serde::to_vec_named(&input).unwrap();
        gateway.send(input);
        recorded.extend(rmp_serde::to_vec_named(&gateway.router.snapshot()).unwrap());
        assert!(!String::from_utf8_lossy(&recorded).contains("confidential"));
    }
}
