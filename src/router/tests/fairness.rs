//! The order of the queue within a class.

use super::*;

/// One engine with one session, which is in use. Returns the request that has it.
fn full() -> (Gateway, u64) {
    let mut status = EngineStatus { is_pooled: true, ..worker() };
    status.load.max_sessions = 1;
    let mut gateway = Gateway::direct([("w0", status)]);
    let running = gateway.begin(&short(), "aggregated w0");
    (gateway, running)
}

fn of_client(client: char, tokens: usize) -> RequestProfile {
    RequestProfile { client: client.into(), max_output_tokens: Some(100), ..runs(&[(client, tokens - 100)]) }
}

/// Frees the session, and returns the request that got it.
fn next_served(gateway: &mut Gateway, running: u64, waiting: &mut Vec<u64>) -> u64 {
    gateway.end(running);
    let served = gateway.hand_off();
    assert_eq!(served.len(), 1);
    waiting.retain(|request| *request != served[0]);
    served[0]
}

#[test]
fn clients_take_turns_by_tokens_and_each_is_served_in_order_of_arrival() {
    let (mut gateway, mut running) = full();
    let clients = "HHHLLLLLLL";
    let enqueue = |client| gateway.begin(&of_client(client, if client == 'H' { 900 } else { 300 }), "wait");
    let mut waiting = Vec::from_iter(clients.chars().map(enqueue));
    let order = [(); 10].map(|()| {
        running = next_served(&mut gateway, running, &mut waiting);
        running
    });
    assert_eq!(order, [4, 5, 1, 6, 7, 8, 2, 9, 10, 3]);
}

#[test]
fn a_newcomer_does_not_take_the_session_that_was_freed_for_a_waiting_request() {
    let (mut gateway, running) = full();
    let waiting = gateway.begin(&short(), "wait");
    gateway.end(running);
    assert_eq!(gateway.start(&short()), "wait");
    assert_eq!(gateway.next(waiting, StepResult::Waited), "aggregated w0");
}

#[test]
fn a_client_cannot_save_up_turns() {
    let (mut gateway, mut running) = full();
    let mut waiting = Vec::from_iter((0..8).map(|_| gateway.begin(&of_client('A', 300), "wait")));
    for _ in 0..4 {
        running = next_served(&mut gateway, running, &mut waiting);
    }
    waiting.extend((0..3).map(|_| gateway.begin(&of_client('B', 300), "wait")));
    let order = [(); 5].map(|()| {
        running = next_served(&mut gateway, running, &mut waiting);
        running
    });
    assert_eq!(order, [5, 9, 6, 10, 7]);
}

#[test]
fn a_queue_for_one_model_does_not_hold_up_another() {
    let (mut gateway, _) = full();
    gateway.poll("w1", EngineStatus { models: vec![model("other")], ..worker() });
    (0..10).for_each(|_| _ = gateway.begin(&short(), "wait"));
    assert_eq!(gateway.route(&RequestProfile { model: Some("other".into()), ..short() }), "aggregated w1");
}

#[test]
fn a_session_is_free_when_its_response_ends_without_waiting_for_a_poll() {
    let (mut gateway, running) = full();
    gateway.change("w0", |status| status.load.running = 1);
    let waiting = gateway.begin(&short(), "wait");
    gateway.at(70).end(running);
    assert_eq!(gateway.next(waiting, StepResult::Waited), "aggregated w0");
    assert_eq!(gateway.start(&short()), "wait");
    assert!(
        gateway.end(waiting).attempts[0]
            .decode_why
            .ends_with("after a wait in the gateway's queue, because its engines were full")
    );
}

#[test]
fn requests_that_wait_for_the_longer_context_do_not_hold_up_the_shorter() {
    let with_context =
        |tokens| EngineStatus { models: vec![Model { max_model_len: Some(tokens), ..model("m") }], ..worker() };
    let mut gateway = Gateway::direct([("short", with_context(500)), ("long", with_context(8_000))]);
    assert_eq!(('a'..='z').filter(|letter| gateway.start(&long(*letter)) == "wait").count(), 22);
    assert_eq!(gateway.route(&short()), "aggregated short");
}

#[test]
fn a_full_queue_sheds_from_the_largest_backlog() {
    let (mut gateway, _) = full();
    let heavy = of_client('H', 101);
    let newest = (0..13_107).map(|_| gateway.begin(&heavy, "wait")).last().unwrap();
    assert_eq!(gateway.hand_off(), NOBODY);
    gateway.begin(&of_client('L', 101), "wait");
    assert_eq!(gateway.hand_off(), [newest]);
}

#[test]
fn a_stream_of_new_clients_does_not_starve_one_that_has_been_served() {
    let (mut gateway, mut running) = full();
    let mut waiting = Vec::from_iter((0..2).map(|_| gateway.begin(&of_client('A', 300), "wait")));
    for client in 'a'..='f' {
        waiting.push(gateway.begin(&of_client(client, 300), "wait"));
        running = next_served(&mut gateway, running, &mut waiting);
    }
    assert!(!waiting.contains(&2), "{waiting:?}");
}

/// Simulates two clients on an engine with four sessions, each of which generates one token per step. Each client is
/// given as its number of requests in flight and their real output length. All requests have the same token limit.
/// Returns the tokens that each client received.
fn generate(clients: [(usize, u64); 2], steps: u64) -> [u64; 2] {
    let mut gateway = Gateway::direct([("w0", EngineStatus { is_pooled: true, ..worker() })]);
    let mut tokens = [0; 2];
    let mut in_flight = BTreeMap::<u64, (usize, u64)>::new();
    for _ in 0..steps {
        for (client, (requests, output)) in clients.into_iter().enumerate() {
            while in_flight.values().filter(|(owner, _)| *owner == client).count() < requests {
                let demand = RequestProfile { client: client as u64, max_output_tokens: Some(4_096), ..short() };
                in_flight.insert(gateway.begin_as(&demand, Class::FIRST, None).0, (client, output));
            }
        }
        gateway.hand_off();
        in_flight.retain(|request, (client, left)| {
            if matches!(gateway.step(*request), Step::Aggregated { .. }) {
                tokens[*client] += 1;
                *left -= 1;
            }
            if *left == 0 {
                gateway.send(Input::Generated(*request, clients[*client].1));
                gateway.end(*request);
            }
            *left > 0
        });
    }
    tokens
}

#[test]
fn clients_with_a_backlog_get_equal_output_whatever_its_length() {
    // The case with four requests is special: while that client holds all four sessions, it has no request waiting.
    for long_requests in [8, 4] {
        let [long, short] = generate([(long_requests, 200), (8, 20)], 6_000);
        assert!(long.abs_diff(short) < (long + short) / 10, "{long} and {short} with {long_requests} requests");
    }
}

#[test]
fn a_newcomer_with_a_high_limit_is_expected_to_be_like_the_others() {
    let (mut gateway, mut running) = full();
    let unlimited = |client| RequestProfile { client, max_output_tokens: None, ..short() };
    let mut waiting = Vec::from_iter((0..60).map(|_| gateway.begin(&unlimited(1), "wait")));
    for _ in 0..55 {
        running = next_served(&mut gateway, running, &mut waiting);
        gateway.send(Input::Generated(running, 20));
    }
    let newcomer = gateway.begin(&unlimited(2), "wait");
    let order = [(); 2].map(|()| {
        running = next_served(&mut gateway, running, &mut waiting);
        running
    });
    assert!(order.contains(&newcomer), "{order:?}");
}
