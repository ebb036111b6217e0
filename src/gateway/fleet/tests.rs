use super::*;
use crate::engine::{Load, Secret};
use crate::gateway::Route;

pub(in crate::gateway) const NOW: Mono = Mono(1_000_000_000);

pub(in crate::gateway) fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

pub(in crate::gateway) fn card(role: Role) -> Card {
    let model = Served { id: "m".to_owned(), ..Served::default() };
    let load =
        Load { max_sessions: 4, kv_tokens: 100_000, kv_tokens_free: 100_000, bytes_per_token: 10, ..Load::default() };
    Card {
        url: "http://h:1".to_owned(),
        roles: vec![role],
        state: State::Up,
        models: vec![model],
        load,
        ..Card::default()
    }
}

/// p0 and p1 compute, d0 and d1 decode.
pub(in crate::gateway) fn fleet() -> Fleet {
    let mut fleet = Fleet::default();
    for (name, role) in [("p0", Role::Prefill), ("p1", Role::Prefill), ("d0", Role::Decode), ("d1", Role::Decode)] {
        fleet.card(NOW, &node(name), card(role));
    }
    fleet
}

pub(in crate::gateway) fn ask(text: &str) -> Ask {
    let body = serde_json::json!({"model": "m", "prompt": text}).to_string();
    Ask::read(Route::Completions, body.into()).unwrap()
}

fn change(fleet: &mut Fleet, name: &str, change: impl FnOnce(&mut Card)) {
    let mut card = fleet.hosts[&node(name)].card.clone();
    change(&mut card);
    fleet.card(NOW, &node(name), card);
}

fn prefill(fleet: &mut Fleet, ask: &Ask) -> String {
    fleet.prefill(NOW, ask, &BTreeSet::new()).map_or_else(|_| String::new(), |chosen| chosen.node.to_string())
}

#[test]
fn hosts_are_in_the_order_of_their_names_however_they_came_and_went() {
    let mut fleet = fleet();
    fleet.member(&node("a"), &[Role::Decode]);
    fleet.member(&node("e"), &[Role::Decode]);
    fleet.gone(NOW, &node("a"));
    assert_eq!(Vec::from_iter(fleet.cards().map(|(node, _)| node.as_str())), ["d0", "d1", "e", "p0", "p1"]);
}

#[test]
fn a_prompt_goes_where_it_is_cached_unless_too_much_waits_there() {
    let mut fleet = fleet();
    let (one, other) = (ask(&"a".repeat(4_000)), ask(&"b".repeat(4_000)));
    assert_eq!(prefill(&mut fleet, &one), "p0");
    assert_eq!(prefill(&mut fleet, &other), "p1", "1,000 tokens wait at p0");
    for _ in 0..3 {
        assert_eq!(prefill(&mut fleet, &one), "p0", "cached there");
    }
    for _ in 0..9 {
        let _ = fleet.hosts.get_mut(&node("p0")).map(|host| host.waiting_tokens += 1_000);
    }
    assert_eq!(prefill(&mut fleet, &one), "p1", "five times its tokens wait at p0");
}

#[test]
fn equal_hosts_take_turns_and_a_blamed_one_comes_last() {
    let mut fleet = fleet();
    let short = ask("a");
    let turns: Vec<String> = (0..4).map(|_| prefill(&mut fleet, &short)).collect();
    assert_eq!(turns, ["p0", "p1", "p0", "p1"]);
    fleet.blamed(&[node("p0")]);
    assert_eq!([prefill(&mut fleet, &short), prefill(&mut fleet, &short)], ["p1", "p1"]);
    fleet.blamed(&[node("p0"), node("p1")]);
    assert!(!prefill(&mut fleet, &short).is_empty(), "somebody must");
}

#[test]
fn who_is_dead_or_has_another_model_or_failed_just_now_computes_nothing() {
    let mut fleet = fleet();
    let ask = ask("a");
    change(&mut fleet, "p0", |card| card.state = State::Dead);
    fleet.failed(NOW, &node("p1"));
    assert_eq!(prefill(&mut fleet, &ask), "");
    assert!(fleet.prefill(NOW.plus_ms(1_000), &ask, &BTreeSet::new()).is_ok(), "tried again after a second");
    change(&mut fleet, "d0", |card| card.models.clear());
    fleet.failed(NOW, &node("d1"));
    assert_eq!(fleet.unfit(NOW, &ask, &node("p0"), &BTreeSet::new()), [node("d0"), node("d1")]);
}

#[test]
fn the_decode_hosts_are_full_when_none_has_room() {
    let mut fleet = fleet();
    let ask = ask(&"a".repeat(4_000));
    change(&mut fleet, "d0", |card| card.load.running = 4);
    assert!(!fleet.is_full(NOW, &ask));
    change(&mut fleet, "d1", |card| card.load.kv_tokens_free = 999);
    assert!(!fleet.is_full(NOW, &ask), "it does nothing: more will not become free");
    change(&mut fleet, "d1", |card| card.load.running = 1);
    assert!(fleet.is_full(NOW, &ask));
    assert!(!fleet.is_full(NOW, &self::ask(&"a".repeat(500_000))), "the engine says that it never fits");
    assert_eq!(fleet.kv_bytes(&ask), 10_000);
}

#[test]
fn alone_it_goes_to_few_requests_and_quick_tokens_and_long_prompts_are_two_at_once() {
    let mut fleet = fleet();
    let ask = ask("a");
    let nobody = BTreeSet::new();
    change(&mut fleet, "d0", |card| card.load.token_time_ms = Some(30.0));
    change(&mut fleet, "d1", |card| (card.load.running, card.load.token_time_ms) = (1, Some(10.0)));
    assert_eq!(fleet.alone(NOW, &ask, false, &nobody).unwrap().node, node("d1"));
    for _ in 0..4 {
        fleet.alone(NOW, &ask, true, &nobody).unwrap();
    }
    assert_eq!(fleet.alone(NOW, &ask, true, &nobody), Err(NoHost::Busy));
    fleet.answered(&node("d0"), true);
    assert_eq!(fleet.alone(NOW, &ask, true, &nobody).unwrap().node, node("d0"));
    for name in ["d0", "d1"] {
        change(&mut fleet, name, |card| card.state = State::Stuck);
    }
    assert_eq!(fleet.alone(NOW, &ask, false, &nobody).unwrap().node, node("p0"), "before nobody does");
}

#[test]
fn models_are_listed_once_and_stay_while_an_engine_is_away() {
    let mut fleet = fleet();
    assert_eq!(fleet.models().len(), 1);
    for name in ["p0", "p1", "d0", "d1"] {
        change(&mut fleet, name, |card| card.state = State::Dead);
    }
    assert_eq!((fleet.models().len(), fleet.can_serve()), (1, false));
}

#[test]
fn the_list_of_models_begins_with_a_model_and_keeps_those_of_an_engine_that_starts() {
    let mut fleet = fleet();
    change(&mut fleet, "d0", |card| {
        let adapter = Served { id: "adapter".to_owned(), parent: Some("m".to_owned()), ..Served::default() };
        card.models.insert(0, adapter);
    });
    let ids = |fleet: &Fleet| fleet.models().into_iter().map(|model| model.id).collect::<Vec<_>>();
    assert_eq!(ids(&fleet), ["m", "adapter"]);
    change(&mut fleet, "d0", |card| (card.state, card.models) = (State::Dead, Vec::new()));
    assert_eq!(ids(&fleet), ["m", "adapter"]);
    assert!(fleet.tells_models());
    for name in ["p0", "p1", "d0", "d1"] {
        change(&mut fleet, name, |card| card.key = Some(Secret("k".to_owned())));
    }
    assert!(!fleet.tells_models());
}

#[test]
fn an_engine_that_is_late_keeps_its_requests_for_a_while_and_one_that_refuses_has_lost_them() {
    let mut fleet = fleet();
    let dead = |is_late| move |card: &mut Card| (card.state, card.is_late) = (State::Dead, is_late);
    change(&mut fleet, "d0", dead(true));
    change(&mut fleet, "d1", dead(false));
    let lost = |ms, name: &str| fleet.has_lost(NOW.plus_ms(ms), &node(name), NOW).is_some();
    assert!(lost(0, "d1") && !lost(9_999, "d0") && lost(10_000, "d0"));
}

#[test]
fn who_is_busy_again_and_again_is_left_alone_for_longer() {
    let mut fleet = fleet();
    let (mut now, d0) = (NOW, node("d0"));
    for ms in [250, 500, 1_000, 2_000, 4_000, 4_000] {
        fleet.is_busy(now, &d0);
        fleet.is_busy(now, &d0);
        assert!(!fleet.hosts[&d0].is_up(now.plus_ms(ms - 1)) && fleet.hosts[&d0].is_up(now.plus_ms(ms)), "{ms}");
        now = now.plus_ms(ms);
    }
    fleet.worked(&d0, None);
    fleet.is_busy(now, &d0);
    assert!(fleet.hosts[&d0].is_up(now.plus_ms(250)));
}

#[test]
fn a_host_that_reboots_has_its_models_still_and_one_that_stays_away_does_not() {
    let mut fleet = fleet();
    change(&mut fleet, "d0", |card| {
        card.models = vec![Served { id: "rare".to_owned(), ..Served::default() }];
        card.state = State::Dead;
    });
    let body = r#"{"model": "rare", "prompt": "a"}"#;
    let rare = Ask::read(Route::Completions, body.into()).unwrap();
    let d0 = node("d0");
    fleet.gone(NOW, &d0);
    assert!(fleet.knows(&rare) && fleet.models().iter().all(|model| model.id != "rare"));
    fleet.gone(NOW.plus_ms(599_999), &d0);
    assert!(fleet.knows(&rare));
    fleet.gone(NOW.plus_ms(600_000), &d0);
    assert!(!fleet.knows(&rare));
}

#[test]
fn as_many_prompts_are_computed_as_can_be_taken() {
    let mut fleet = fleet();
    let ask = ask(&"a".repeat(4_000));
    change(&mut fleet, "d0", |card| card.load.running = 4);
    change(&mut fleet, "d1", |card| card.load.running = 2);
    let first = fleet.prefill(NOW, &ask, &BTreeSet::new()).unwrap();
    assert!(!fleet.is_full(NOW, &ask));
    fleet.prefill(NOW, &ask, &BTreeSet::new()).unwrap();
    assert!(fleet.is_full(NOW, &ask), "both places are spoken for");
    fleet.computed(&first);
    assert!(!fleet.is_full(NOW, &ask));
}

#[test]
fn another_gateways_work_counts_until_it_is_gone_and_its_prompts_for_good() {
    let (mut there, mut here, mut told) = (fleet(), fleet(), Some(0));
    let (one, other) = (ask(&"a".repeat(4_000)), ask(&"b".repeat(4_000)));
    assert_eq!(prefill(&mut there, &one), "p0");
    here.hear(&node("g1"), &there.news(&mut told).0);
    assert_eq!(prefill(&mut here.clone(), &other), "p1", "1,000 tokens wait at p0");
    here.hear(&node("g1"), &News::default());
    assert_eq!(prefill(&mut here, &other), "p0");
    assert_eq!(prefill(&mut here, &one), "p0", "cached there");
    (0..5_000).for_each(|_| _ = prefill(&mut there, &one));
    assert_eq!((there.news(&mut told).1, there.news(&mut told).1), (5_000 - 4_096, 0));
}
