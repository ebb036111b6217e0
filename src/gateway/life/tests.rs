mod classes;
mod together;

use super::super::fleet::tests::{NOW, ask, card, fleet, node};
use super::*;
use crate::engine::State;
use crate::model::Role;

const RULES: Rules = Rules { local: true, local_below_tokens: 256, wait_ms: 30_000 };

fn life(text: &str, rules: Rules) -> Life {
    Life::new(Arc::new(ask(text)), rules, "g.1.7".to_owned())
}

fn long() -> Life {
    life(&"a".repeat(4_000), RULES)
}

fn place(name: &str) -> Place {
    Place {
        node: node(name),
        lease: format!("{name}.1.1").parse().ok(),
        decision: "p0.1.1".parse().ok(),
        why: String::new(),
    }
}

fn broken() -> Failure {
    Failure::Broken("connection refused".to_owned())
}

/// The host of a step, and the kind of it.
fn shown(step: &Step) -> String {
    match step {
        Step::Place { prefill } => format!("place {}", prefill.node),
        Step::Prefill { prefill, is_placed } => format!("prefill {} {is_placed}", prefill.node),
        Step::Decode { prefill, place, .. } => format!("decode {} from {}", place.node, prefill.node),
        Step::Together { prefill, place, .. } => format!("both {} and {}", prefill.node, place.node),
        Step::Alone { host } => format!("alone {}", host.node),
        Step::Wait(_) => "wait".to_owned(),
        Step::Refuse(refusal) => format!("{} {}", refusal.status, refusal.code),
    }
}

#[test]
fn a_long_prompt_is_computed_while_its_place_is_asked_for_and_then_decoded_there() {
    let (mut life, mut fleet) = (long(), fleet());
    assert_eq!(shown(&life.begin(NOW, &mut fleet)), "prefill p0 false");
    assert_eq!(life.try_name(), "g.1.7.1");
    let step = life.next(NOW, &mut fleet, Told::Computed(Ok(()), Some(Ok(place("d1")))));
    assert_eq!(shown(&step), "decode d1 from p0");
    assert_eq!(life.way(), (Way::Split, None));
    life.leave(&mut fleet);
    let [this] = life.tries() else { panic!("{:?}", life.tries()) };
    assert_eq!((this.decode.clone(), this.decision.clone()), (Some(node("d1")), place("d1").decision));
}

#[test]
fn where_all_are_full_a_place_comes_before_anything_is_computed() {
    let (mut life, mut fleet) = (long(), fleet());
    for name in ["d0", "d1"] {
        let mut full = card(Role::Decode);
        full.load.running = 4;
        fleet.card(NOW, &node(name), full);
    }
    assert_eq!(shown(&life.begin(NOW, &mut fleet)), "place p0");
    assert_eq!(shown(&life.next(NOW, &mut fleet, Told::Placed(Ok(place("d0"))))), "prefill p0 true");
    let step = life.next(NOW, &mut fleet, Told::Computed(Ok(()), None));
    assert_eq!(shown(&step), "decode d0 from p0");
}

#[test]
fn short_prompts_and_what_cannot_be_split_are_one_engines() {
    let mut fleet = fleet();
    let mut short = life("a", RULES);
    assert_eq!(shown(&short.begin(NOW, &mut fleet)), "alone d0");
    assert_eq!(short.way(), (Way::Local, Some(Why::Short)));
    let mut split = life("a", Rules { local: false, ..RULES });
    assert_eq!(shown(&split.begin(NOW, &mut fleet)), "prefill p0 false");
    let several =
        Ask::read(super::super::Route::Completions, r#"{"prompt": ["a", "b"], "model": "m"}"#.into()).unwrap();
    let mut refused = Life::new(Arc::new(several), Rules { local: false, ..RULES }, String::new());
    assert_eq!(shown(&refused.begin(NOW, &mut fleet)), "400 cannot_split");
}

#[test]
fn every_failure_before_the_first_byte_leads_elsewhere_with_a_new_prompt() {
    let (mut life, mut fleet) = (long(), fleet());
    life.begin(NOW, &mut fleet);
    let step = life.next(NOW, &mut fleet, Told::Computed(Err(broken()), Some(Ok(place("d0")))));
    assert_eq!(shown(&step), "prefill p1 false", "another one computes");
    let step = life.next(NOW, &mut fleet, Told::Computed(Ok(()), Some(Ok(place("d0")))));
    assert_eq!(shown(&step), "decode d0 from p1");
    let step = life.next(NOW.plus_ms(2_000), &mut fleet, Told::Failed(broken()));
    assert_eq!(shown(&step), "prefill p1 false", "computed anew; p0 has failed this request");
    assert_eq!(life.demand(NOW.plus_ms(9_000), &fleet, &node("p1")).1, [node("d0")]);
    assert_eq!(life.try_name(), "g.1.7.3");
    let step = life.next(NOW, &mut fleet, Told::Computed(Err(broken()), None));
    assert_eq!(shown(&step), "502 engines_failed", "three are enough");
}

#[test]
fn without_a_path_or_a_prefill_engine_a_decode_engine_does_it_all() {
    let (mut life, mut fleet) = (long(), fleet());
    life.begin(NOW, &mut fleet);
    let no_path = Told::Computed(Ok(()), Some(Err(NoPlace::Refused("no_admissible_pool".to_owned()))));
    assert_eq!(shown(&life.next(NOW, &mut fleet, no_path)), "alone d0");
    assert_eq!(life.way(), (Way::Local, Some(Why::NoPath)));
    let (mut life, mut fleet) = (long(), Fleet::default());
    fleet.card(NOW, &node("d0"), card(Role::Decode));
    assert_eq!(shown(&life.begin(NOW, &mut fleet)), "alone d0");
    assert_eq!(life.way(), (Way::Local, Some(Why::NoPrefill)));
}

#[test]
fn an_engine_that_hands_over_nothing_is_not_asked_again_for_a_while() {
    let (mut life, mut fleet) = (long(), fleet());
    life.begin(NOW, &mut fleet);
    let step = life.next(NOW, &mut fleet, Told::Computed(Err(Failure::NoKv), Some(Ok(place("d0")))));
    assert_eq!(shown(&step), "prefill p1 false");
    assert!(life.tries()[0].failed.as_ref().unwrap().contains("--kv-transfer-config"));
    let mut next = long();
    assert_eq!(shown(&next.begin(NOW.plus_ms(9_000), &mut fleet)), "prefill p1 false");
}

#[test]
fn kv_that_no_other_host_can_fetch_is_the_prefill_engines_affair() {
    let (mut life, mut fleet) = (long(), fleet());
    life.begin(NOW, &mut fleet);
    life.next(NOW, &mut fleet, Told::Computed(Ok(()), Some(Ok(place("d1")))));
    let hidden = Failure::Hidden("p0: set VLLM_NIXL_SIDE_CHANNEL_HOST".to_owned());
    assert_eq!(shown(&life.next(NOW, &mut fleet, Told::Failed(hidden.clone()))), "prefill p1 false");
    assert_eq!(life.tries()[0].failed.as_deref(), Some("p0: set VLLM_NIXL_SIDE_CHANNEL_HOST"));
    life.next(NOW, &mut fleet, Told::Computed(Ok(()), Some(Ok(place("d1")))));
    assert_eq!(shown(&life.next(NOW, &mut fleet, Told::Failed(hidden))), "alone d0", "neither decode host is to blame");
    assert_eq!(life.way(), (Way::Local, Some(Why::NoPrefill)));
}

#[test]
fn who_finds_no_room_waits_and_is_sent_away_in_the_end() {
    let (mut life, mut fleet) = (life("a", RULES), fleet());
    assert_eq!(shown(&life.begin(NOW, &mut fleet)), "alone d0");
    let full = || Told::NoRoom("sessions".to_owned());
    assert_eq!(shown(&life.next(NOW, &mut fleet, full())), "alone d1");
    assert_eq!(life.next(NOW, &mut fleet, full()), Step::Wait(NOW.plus_ms(30_000)));
    assert_eq!(shown(&life.next(NOW.plus_ms(250), &mut fleet, Told::Waited)), "alone d0", "they take turns");
    let step = life.next(NOW.plus_ms(31_000), &mut fleet, full());
    let Step::Refuse(refusal) = step else { panic!("{step:?}") };
    assert_eq!((refusal.status, refusal.code, refusal.retry_after_s), (503, "engines_full", Some(5)));
}

#[test]
fn an_unknown_model_and_a_mesh_without_engines_are_told_apart() {
    let mut fleet = fleet();
    let other = Ask::read(super::super::Route::Completions, r#"{"prompt": "a", "model": "x"}"#.into()).unwrap();
    let mut life = Life::new(Arc::new(other), RULES, String::new());
    let Step::Refuse(refusal) = life.begin(NOW, &mut fleet) else { panic!() };
    assert_eq!(refusal.message, "the model `x` does not exist here; known are m");
    assert_eq!(shown(&long().begin(NOW, &mut Fleet::default())), "503 no_engine");
}

#[test]
fn whenever_a_request_is_left_nothing_counts_for_it_any_more() {
    // Up to four steps, and left after each; what stays is what is cached and who was used last.
    for steps in 0..4 {
        let (mut life, mut fleet) = (long(), fleet());
        life.begin(NOW, &mut fleet);
        let script = [
            Told::Computed(Ok(()), Some(Ok(place("d0")))),
            Told::Failed(Failure::Unable("500".to_owned())),
            Told::Computed(Ok(()), Some(Err(NoPlace::Refused("full".to_owned())))),
        ];
        for told in script.into_iter().take(steps) {
            life.next(NOW, &mut fleet, told);
        }
        life.leave(&mut fleet);
        life.leave(&mut fleet);
        assert!(fleet.is_idle(), "after {steps} steps: {fleet:?}");
    }
}

#[test]
fn a_sick_fleet_is_said_to_be_so() {
    let (mut life, mut fleet) = (long(), fleet());
    for name in ["p0", "p1", "d0", "d1"] {
        let mut dead = card(Role::Decode);
        dead.state = State::Dead;
        fleet.card(NOW, &node(name), dead);
    }
    assert_eq!(shown(&life.begin(NOW, &mut fleet)), "503 no_engine");
}

#[test]
fn a_decode_engine_that_died_meanwhile_is_replaced_and_the_prompt_stays_computed() {
    let (mut life, mut fleet) = (long(), fleet());
    life.begin(NOW, &mut fleet);
    fleet.card(NOW, &node("d1"), crate::engine::Card { state: State::Dead, ..card(Role::Decode) });
    let step = life.next(NOW, &mut fleet, Told::Computed(Ok(()), Some(Ok(place("d1")))));
    assert_eq!(shown(&step), "decode d0 from p0");
    assert!(life.tries()[0].decode_why.starts_with("d1 was decided on, and is not up any more"));
}

#[test]
fn kv_that_a_decode_engine_has_not_heard_of_goes_to_another_one() {
    let mut fleet = fleet();
    for _ in 0..20 {
        let mut life = long();
        life.begin(NOW, &mut fleet);
        life.next(NOW, &mut fleet, Told::Computed(Ok(()), Some(Ok(place("d1")))));
        let refused = Failure::Unreached("connection refused".to_owned());
        assert_eq!(
            shown(&life.next(NOW, &mut fleet, Told::Failed(refused))).split_once(" from").unwrap().0,
            "decode d0"
        );
        assert_eq!(life.tries().len(), 2);
        life.leave(&mut fleet);
    }
    assert!(fleet.is_idle());
}

#[test]
fn with_no_time_to_wait_every_engine_is_asked_once() {
    let (mut life, mut fleet) = (life("a", Rules { wait_ms: 0, ..RULES }), fleet());
    assert_eq!(shown(&life.begin(NOW, &mut fleet)), "alone d0");
    let busy = || Told::Failed(Failure::Busy("429".to_owned()));
    assert_eq!(shown(&life.next(NOW, &mut fleet, busy())), "alone d1");
    assert_eq!(shown(&life.next(NOW, &mut fleet, busy())), "503 engines_full");
}

#[test]
fn what_no_engine_may_serve_alone_asks_again_for_a_place_before_it_is_refused() {
    let (mut life, mut fleet) = (life("a", Rules { local: false, ..RULES }), fleet());
    let refused = || Err(NoPlace::Refused("late".to_owned()));
    life.begin(NOW, &mut fleet);
    let mut step = life.next(NOW, &mut fleet, Told::Computed(Ok(()), Some(refused())));
    for _ in 0..MAX_UNPLACED {
        assert_eq!(shown(&step), "wait");
        assert!(shown(&life.next(NOW, &mut fleet, Told::Waited)).starts_with("place"), "nothing is computed in vain");
        step = life.next(NOW, &mut fleet, Told::Placed(refused()));
    }
    assert_eq!((shown(&step).as_str(), fleet.is_idle()), ("503 no_way", true));
}
