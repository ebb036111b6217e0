use std::sync::Arc;

use serde_json::{Value, json};

use super::*;
use crate::base::core::{Mono, Now};
use crate::base::model::{NodeName, Role};
use crate::compat::engine::{Card, Health, Judge, Reading, Served, State, Terms, vllm};

const NOW: Mono = Mono(1);

fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

/// The status of an engine with two ranks, each running one request.
fn card(name: &str, role: Role) -> Card {
    let metrics = "vllm:num_requests_running{engine=\"0\"} 1\nvllm:num_requests_running{engine=\"1\"} 1\n";
    let models = Some(vec![Served { id: "m".to_owned(), ..Served::default() }]);
    let mut judge = Judge::new(Card { url: format!("http://{name}"), roles: vec![role], ..Card::default() });
    let terms = Terms { stuck_after_ms: 1_000, bytes_per_token: 10, max_sessions: 8 };
    let reading = Reading { health: Health::Well, figures: vllm::figures(metrics), models };
    judge.read(Now { mono: NOW, wall_ms: 5 }, terms, reading).clone()
}

#[test]
fn a_card_adds_up_the_ranks() {
    let card = card("d0", Role::Decode);
    assert_eq!((card.state, card.since_ms, card.load.running, card.load.max_sessions), (State::Up, 5, 2, 8));
}

#[test]
fn a_program_written_for_0_2_routes_and_retries_a_split_request() {
    let mut fleet = Fleet::default();
    for (name, role) in [("p0", Role::Prefill), ("d0", Role::Decode), ("d1", Role::Decode)] {
        fleet.card(NOW, &node(name), card(name, role));
    }
    let body = json!({"model": "m", "prompt": "word ".repeat(400)}).to_string();
    let ask = Arc::new(Ask::read(Route::Completions, body.into()).unwrap());
    assert_eq!(serde_json::from_slice::<Value>(&ask.prefill_leg()).unwrap()["max_tokens"], 1);
    let mut life = Life::new(ask.clone(), Rules { local: true, local_below_tokens: 256, wait_ms: 0 }, "r".to_owned());
    let mut step = life.begin(NOW, &mut fleet);
    for (decode, excluded) in [("d0", vec![]), ("d1", vec![node("d0")])] {
        assert!(matches!(&step, Step::Prefill { prefill, is_placed: false } if prefill.url == "http://p0"), "{step:?}");
        assert_eq!(life.demand(NOW, &fleet, &node("p0")), (ask.tokens * 10, excluded));
        let chosen = Place { node: node(decode), lease: None, decision: None, why: "chosen".to_owned() };
        step = life.next(NOW, &mut fleet, Told::Computed(Ok(()), Some(Ok(chosen.clone()))));
        assert!(
            matches!(&step, Step::Decode { place, url, .. } if *place == chosen && url.ends_with(decode)),
            "{step:?}"
        );
        if decode == "d0" {
            step = life.next(NOW, &mut fleet, Told::Failed(Failure::Broken("reset".to_owned())));
        }
    }
    life.answered(&mut fleet);
    assert_eq!((life.answers(), life.way(), life.try_name()), (Some(&node("d1")), (Way::Split, None), "r.2"));
    life.leave(&mut fleet);
    assert!(fleet.is_idle());
    fleet.gone(NOW, &node("d1"));
    assert!(fleet.has_left(&node("d1")) && fleet.cards().count() == 3);
}
