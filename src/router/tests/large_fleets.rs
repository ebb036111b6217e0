//! Tests that a large fleet, which is searched through shortlists, keeps what a search of all ranks would find.

use super::*;

const ENGINES: usize = 40;
const RANKS: usize = 8;

fn names(prefix: char) -> Vec<String> {
    (0..ENGINES).map(|number| format!("{prefix}{number}")).collect()
}

fn fleet_of(status: &EngineStatus) -> Gateway {
    let mut gateway = Gateway::empty();
    add_engines(&mut gateway, 'w', status);
    gateway
}

fn add_engines(gateway: &mut Gateway, prefix: char, status: &EngineStatus) {
    names(prefix).iter().for_each(|name| gateway.poll(name, ranked(status.clone(), 0..RANKS as u32)));
    gateway.after(250);
}

/// A turn of a conversation. All conversations begin with the same system prompt.
fn turn(conversation: usize, turns: usize) -> RequestProfile {
    prompt(&("s".repeat(1_024) + &format!("{conversation:08}").repeat(512 * turns)))
}

fn compared_ranks(trace: &Trace) -> usize {
    let (_, rest) = trace.attempts[0].decode_why.split_once("lowest cost of ").unwrap();
    rest.split_once(':').unwrap().0.parse().unwrap()
}

#[test]
fn a_choice_compares_a_part_of_the_ranks_and_the_load_stays_even() {
    let mut gateway = fleet_of(&unlimited(worker()));
    (0..2 * ENGINES * RANKS).for_each(|_| _ = gateway.start(&short()));
    let requests = gateway.requests();
    assert!(requests.iter().all(|count| (1..=3).contains(count)), "{requests:?}");
    assert_eq!(compared_ranks(&gateway.end(0)), 48);
}

#[test]
fn each_conversation_returns_to_the_rank_that_has_it_cached() {
    let mut gateway = fleet_of(&unlimited(worker()));
    let first = Vec::from_iter((0..100).map(|conversation| gateway.stream(&turn(conversation, 1), 1)));
    first.iter().for_each(|(request, _)| _ = gateway.end(*request));
    for (conversation, (_, step)) in first.iter().enumerate() {
        let (request, _) = gateway.stream(&turn(conversation, 2), 1);
        assert_eq!(describe(gateway.step(request)), *step);
        assert!(compared_ranks(&gateway.end(request)) <= 56);
    }
}

#[test]
fn both_legs_of_a_split_conversation_return_to_their_caches() {
    let mut gateway = Gateway::empty().with_rules(always_split());
    add_engines(&mut gateway, 'p', &unlimited(prefill()));
    add_engines(&mut gateway, 'd', &unlimited(decode()));
    let mut serve = |demand: &RequestProfile| {
        let (request, _) = gateway.begin_as(demand, Class::FIRST, None);
        let legs = gateway.next(request, prefilled());
        gateway.send(Input::FirstByte(request));
        gateway.end(request);
        legs
    };
    let conversation = |letter, tokens| runs(&[(letter, tokens)]);
    let first = Vec::from_iter(('a'..='t').map(|letter| serve(&conversation(letter, 1_000))));
    let second = Vec::from_iter(('a'..='t').map(|letter| serve(&conversation(letter, 1_500))));
    assert_eq!(second, first);
}

#[test]
fn a_prompt_that_another_gateway_has_sent_or_handed_down_is_found() {
    let mut gateway = fleet_of(&unlimited(worker()));
    let update = json!({
        "sent": [["w17", &long('a').blocks[..]]],
        "sent_ranks": [3],
        "hash_version": cache::PREFIX_HASH_VERSION,
        "work": {},
    });
    gateway.send(peer_input(update));
    let inherited = long('b').blocks.iter().rev().map(|block| (*block, 64)).collect();
    gateway.send(Input::PeerPrefixes(name("w31"), 5, inherited));
    assert_eq!(gateway.route(&long('a')), "aggregated w17 rank 3");
    assert_eq!(gateway.route(&long('b')), "aggregated w31 rank 5");
}

#[test]
fn a_session_stays_on_its_rank() {
    let mut gateway = fleet_of(&unlimited(worker()));
    let mut demand = short();
    demand.identify(0, Some(b"session"));
    let first = gateway.route(&demand);
    assert!((0..20).all(|_| gateway.route(&demand) == first));
}

#[test]
fn a_request_waits_only_while_every_rank_is_full() {
    let mut status = worker();
    status.load.max_sessions = 1;
    let mut gateway = fleet_of(&status);
    for _ in 0..ENGINES * RANKS {
        assert!(gateway.start(&short()).starts_with("aggregated"));
    }
    for freed in [7, 150, 299] {
        let waiting = gateway.begin(&short(), "wait");
        gateway.end(freed);
        assert_eq!(gateway.hand_off(), [waiting]);
        assert_eq!(gateway.target(waiting).endpoint, gateway.target(freed).endpoint);
    }
}

#[test]
fn the_only_healthy_engine_is_found_and_a_last_resort_still_serves() {
    let mut gateway = fleet_of(&unlimited(worker()));
    names('w').iter().filter(|name| *name != "w23").for_each(|name| gateway.change(name, be_late));
    assert!((0..20).all(|_| gateway.route(&short()).starts_with("aggregated w23 ")));
    gateway.change("w23", be_late);
    assert!(gateway.route(&short()).starts_with("aggregated"));
}

#[test]
fn a_rank_with_a_penalty_is_taken_only_after_a_search_of_the_whole_fleet() {
    let mut gateway = fleet_of(&unlimited(worker()));
    let set_token_time = |status: &mut EngineStatus, ms| {
        status.ranks.iter_mut().for_each(|rank| rank.load.token_time_ms = Some(ms));
    };
    for (number, name) in names('w').iter().enumerate() {
        gateway.change(name, |status| set_token_time(status, if number < 19 { 400.0 } else { 20.0 }));
    }
    gateway.after(250);
    for _ in 0..300 {
        let (request, _) = gateway.begin_as(&short(), Class::FIRST, None);
        let engine = gateway.target(request).engine.name.to_string();
        assert!(engine[1..].parse::<usize>().unwrap() >= 19, "{engine}");
        gateway.end(request);
    }
}

#[test]
fn prompts_that_were_cached_while_the_fleet_was_small_are_found() {
    let mut gateway = Gateway::empty();
    gateway.poll("first", ranked(unlimited(worker()), 0..RANKS as u32));
    gateway.after(250);
    let rank = gateway.route(&long('a'));
    add_engines(&mut gateway, 'w', &unlimited(worker()));
    assert!((0..10).all(|_| gateway.route(&long('a')) == rank));
}
