//! One chat request through the gateway: parse the body, choose both endpoints, and write both legs.

use std::hint::black_box;

use seam_engines::{EngineStatus, Load, Model, RankStatus, State};
use seam_router::{
    Additions, Class, Input, Leg, Output, Placement, Request, Route, Router, Rules, StatusUpdate, Step, StepResult,
};
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{NodeName, Role};

use super::Work;

const NOW: Now = Now { mono: Mono(1), wall_ms: 1 };
/// Tokens per prefix-index block, for a short prompt.
const BLOCK_TOKENS: usize = 64;
const SENTENCE: &str = r#"Say in one \"short\" line what this page is about, and nothing else.\n"#;

pub struct Sizes {
    /// Number of engines; half are prefill engines.
    pub engines: usize,
    /// Ranks per engine.
    pub ranks: u32,
    /// Without agents, the gateway also chooses the decode endpoint.
    pub has_agents: bool,
    pub in_flight: usize,
    pub prompt_bytes: usize,
    /// Blocks in each engine's cache, which is full.
    pub blocks: usize,
}

pub const USUAL: Sizes = Sizes { engines: 2, ranks: 1, has_agents: true, in_flight: 0, prompt_bytes: 1_024, blocks: 0 };

pub fn requests(sizes: Sizes) -> Work {
    let mut router = Router::new(0);
    step(&mut router, Input::Configure(Rules { local_below_tokens: 0, ..Rules::default() }, Box::default()));
    for number in 0..sizes.engines / 2 {
        for (role, name) in [(Role::Prefill, "prefill"), (Role::Decode, "decode")] {
            let name: NodeName = format!("{name}-{number:04}").parse().unwrap();
            let (agent, status) = (sizes.has_agents.then(|| name.clone()), status(role, &sizes));
            step(&mut router, Input::Status(Box::new(update(name, agent, status))));
        }
    }
    let words = SENTENCE.repeat(sizes.prompt_bytes.div_ceil(SENTENCE.len()));
    let decode: NodeName = "decode-0000".parse().unwrap();
    let mut requests = 0;
    let mut begin = move |router: &mut Router| {
        requests += 1;
        let name = format!("request-{requests}");
        let body = [r#"{"model":"m","stream":true,"messages":[{"role":"user","content":""#, &name, &words, r#""}]}"#];
        let body = body.concat();
        start_response(router, (requests, name), body, &decode);
        requests
    };
    for _ in 0..sizes.blocks * BLOCK_TOKENS * 4 / sizes.prompt_bytes {
        let request = begin(&mut router);
        step(&mut router, Input::End(request));
    }
    for _ in 0..sizes.in_flight {
        begin(&mut router);
    }
    Box::new(move |_| {
        let request = begin(&mut router);
        step(&mut router, Input::End(request));
    })
}

fn step(router: &mut Router, input: Input) -> Option<Output> {
    let mut outputs = Vec::new();
    router.step(NOW, input, &mut outputs);
    outputs.pop()
}

fn start_response(router: &mut Router, (request, name): (u64, String), body: String, decode: &NodeName) {
    let parsed = Request::parse(Route::Chat, body.into()).unwrap();
    let begin = Input::Begin {
        request,
        name,
        demand: parsed.demand.clone(),
        class: Class::FIRST,
        workload: None,
        limits: None,
        deadline: None,
    };
    let Some(Output::Step { step: Step::Prefill { query, .. }, .. }) = step(router, begin) else { panic!("not split") };
    black_box(parsed.body(Leg::Prefill, Additions::default()));
    let placed =
        query.map(|_| Ok(Placement { node: decode.clone(), lease: None, decision: None, why: "admitted".into() }));
    let next = step(router, Input::Result(request, StepResult::Prefilled(placed)));
    assert!(matches!(next, Some(Output::Step { step: Step::Decode { .. }, .. })), "{next:?}");
    black_box(parsed.body(Leg::Decode { parameters: r#"{"remote_port":1}"#, tokens: None }, Additions::default()));
    black_box(step(router, Input::FirstByte(request)));
}

pub fn update(name: NodeName, agent: Option<NodeName>, status: EngineStatus) -> StatusUpdate {
    StatusUpdate {
        name,
        agent,
        address: Default::default(),
        status,
        poll_began: None,
        age_ms: 0,
        credentials: Default::default(),
    }
}

pub fn status(role: Role, sizes: &Sizes) -> EngineStatus {
    let kv_tokens = (sizes.blocks * BLOCK_TOKENS) as u64;
    let load =
        Load { max_sessions: 60_000, kv_tokens, kv_tokens_free: kv_tokens, bytes_per_token: 10, ..Load::default() };
    EngineStatus {
        kind: "vllm".to_owned(),
        url: "http://127.0.0.1:8000".to_owned(),
        roles: vec![role],
        state: State::Up,
        models: vec![Model { id: "m".to_owned(), ..Model::default() }],
        ranks: (0..sizes.ranks)
            .map(|id| RankStatus { id, state: State::Up, load: load.clone(), ..RankStatus::default() })
            .collect(),
        load,
        ..EngineStatus::default()
    }
}
