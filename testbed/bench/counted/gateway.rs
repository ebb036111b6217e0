//! A chat through the gateway's core, from its body to its end: read, a prefill host chosen, both legs written.

use std::hint::black_box;
use std::sync::Arc;

use seam::core::Mono;
use seam::engine::{Card, Load, Served, State};
use seam::gateway::{Ask, Errand, Fleet, Life, Place, Route, Rules, Step, Told};
use seam::model::{NodeName, Role};

use super::Work;

const NOW: Mono = Mono(1);
const RULES: Rules = Rules { local: true, local_below_tokens: 0, wait_ms: 30_000 };
/// Tokens of one of the blocks by which a short prompt is remembered.
const BLOCK_TOKENS: usize = 64;
const SENTENCE: &str = r#"Say in one \"short\" line what this page is about, and nothing else.\n"#;

pub struct Sizes {
    /// Half of them compute prompts.
    pub engines: usize,
    pub under_way: usize,
    pub prompt_bytes: usize,
    /// Those that each engine's cache holds; it is full.
    pub blocks: usize,
}

pub const USUAL: Sizes = Sizes { engines: 2, under_way: 0, prompt_bytes: 1_024, blocks: 0 };

pub fn requests(sizes: Sizes) -> Work {
    let mut fleet = Fleet::default();
    for number in 0..sizes.engines / 2 {
        for (role, name) in [(Role::Prefill, "prefill"), (Role::Decode, "decode")] {
            fleet.card(NOW, &format!("{name}-{number:04}").parse().unwrap(), card(role, sizes.blocks));
        }
    }
    let words = SENTENCE.repeat(sizes.prompt_bytes.div_ceil(SENTENCE.len()));
    let decode: NodeName = "decode-0000".parse().unwrap();
    let begin = move |fleet: &mut Fleet, name: String| {
        let body = [r#"{"model":"m","stream":true,"messages":[{"role":"user","content":""#, &name, &words, r#""}]}"#];
        answering(fleet, body.concat(), name, &decode)
    };
    for number in 0..sizes.blocks * BLOCK_TOKENS * 4 / sizes.prompt_bytes {
        begin(&mut fleet, format!("earlier-{number}")).leave(&mut fleet);
    }
    let under_way: Vec<Life> =
        (0..sizes.under_way).map(|number| begin(&mut fleet, format!("other-{number}"))).collect();
    Box::new(move |round| {
        black_box(&under_way);
        begin(&mut fleet, format!("request-{round}")).leave(&mut fleet);
    })
}

/// A request whose answer has begun.
fn answering(fleet: &mut Fleet, body: String, name: String, decode: &NodeName) -> Life {
    let mut life = Life::new(Arc::new(Ask::read(Route::Chat, body.into()).unwrap()), RULES, name);
    let Step::Prefill { prefill, .. } = life.begin(NOW, fleet) else { panic!("it is not split") };
    black_box((life.demand(NOW, fleet, &prefill.node), life.ask().body(Errand::Prefill)));
    let place = Place { node: decode.clone(), lease: None, decision: None, why: "admitted".to_owned() };
    let step = life.next(NOW, fleet, Told::Computed(Ok(()), Some(Ok(place))));
    assert!(matches!(step, Step::Decode { .. }), "{step:?}");
    black_box(life.ask().body(Errand::Decode { parameters: r#"{"remote_port":1}"#, tokens: None }));
    life.answered(fleet);
    life.forget_prompt();
    life
}

fn card(role: Role, blocks: usize) -> Card {
    let kv_tokens = (blocks * BLOCK_TOKENS) as u64;
    Card {
        url: "http://127.0.0.1:8000".to_owned(),
        roles: vec![role],
        state: State::Up,
        models: vec![Served { id: "m".to_owned(), ..Served::default() }],
        load: Load {
            max_sessions: 60_000,
            kv_tokens,
            kv_tokens_free: kv_tokens,
            bytes_per_token: 10,
            ..Load::default()
        },
        ..Card::default()
    }
}
