//! The minimum share that a reserve guarantees a class when it competes with more urgent classes.

use super::*;

/// Classes with their reserves.
const INTERACTIVE: (Class, f64) = (Class { urgency: 70, leaves: 0.0, ..Class::FIRST }, 0.2);
const BATCH: (Class, f64) = (Class { urgency: 20, leaves: 0.2, ..Class::FIRST }, 0.2);

fn with_sessions(sessions: u32) -> Gateway {
    let mut status = EngineStatus { is_pooled: true, ..worker() };
    status.load.max_sessions = sessions;
    Gateway::direct([("w0", status)])
}

fn begin(gateway: &mut Gateway, (class, share): (Class, f64), count: usize) -> Vec<u64> {
    gateway.terms.share = Some(share);
    (0..count).map(|_| gateway.begin_as(&short(), class, None).0).collect()
}

fn running(gateway: &Gateway, requests: &[u64]) -> Vec<u64> {
    requests.iter().copied().filter(|it| matches!(gateway.step(*it), Step::Aggregated { .. })).collect()
}

/// Ends the request that has run for longest, again and again. Returns the requests that have started meanwhile.
fn take_turns(gateway: &mut Gateway, mut running: Vec<u64>, turns: usize) -> Vec<u64> {
    let first = running.len();
    for turn in 0..turns {
        gateway.end(running[turn]);
        for request in gateway.hand_off() {
            gateway.send(Input::FirstByte(request));
            running.push(request);
        }
    }
    running.split_off(first)
}

#[test]
fn a_class_gets_its_reserve_and_no_more_under_a_backlog_of_a_more_urgent_one() {
    // A single session cannot be divided, so in that case the class gets a fifth of the turns.
    for (sessions, share, expected) in [(10, 0.2, 10), (1, 0.2, 10), (10, 0.0, 0)] {
        let mut gateway = with_sessions(sessions);
        let interactive = begin(&mut gateway, INTERACTIVE, 100);
        let batch = begin(&mut gateway, (BATCH.0, share), 100);
        let first = running(&gateway, &interactive);
        first.iter().for_each(|request| _ = gateway.send(Input::FirstByte(*request)));
        let started = take_turns(&mut gateway, first, 50);
        assert_eq!(started.len(), 50);
        assert_eq!(started.iter().filter(|it| batch.contains(it)).count(), expected, "{sessions} sessions");
    }
}

/// Builds a gateway whose one engine has no known session limit, and begins twelve interactive requests. The engine
/// reports that ten of them are waiting. Returns the gateway and the twelve requests.
fn with_engine_queue(rules: Rules) -> (Gateway, Vec<u64>) {
    let mut gateway = with_sessions(0).with_rules(rules);
    let requests = begin(&mut gateway, INTERACTIVE, 12);
    gateway.change("w0", |status| status.load = Load { is_read: true, running: 2, waiting: 10, ..status.load.clone() });
    (gateway, requests)
}

#[test]
fn a_class_gets_its_share_of_a_backlog_that_waits_in_the_engines() {
    let (mut gateway, _) = with_engine_queue(Rules { queue: QueueMode::Engine, ..Rules::default() });
    let batch = begin(&mut gateway, BATCH, 6);
    assert_eq!(running(&gateway, &batch), batch[..3]);
}

#[test]
fn a_class_gets_its_share_of_engines_that_show_no_limit_on_sessions() {
    let (mut gateway, first) = with_engine_queue(Rules::default());
    begin(&mut gateway, INTERACTIVE, 20);
    let batch = begin(&mut gateway, BATCH, 1);
    assert_eq!(running(&gateway, &batch), NOBODY);
    assert!(take_turns(&mut gateway, first, 12).contains(&batch[0]));
}

#[test]
fn a_class_need_not_leave_free_what_the_more_urgent_one_already_uses() {
    let mut gateway = with_sessions(10);
    begin(&mut gateway, INTERACTIVE, 9);
    let batch = begin(&mut gateway, BATCH, 2);
    assert_eq!(running(&gateway, &batch), batch[..1]);
}

#[test]
fn a_least_share_does_not_take_the_unused_reserve_of_another_class() {
    let mut gateway = with_sessions(10);
    // A third class is more urgent than these two. It sends nothing, but both must leave its reserve of 0.2 free.
    let interactive = begin(&mut gateway, (Class { leaves: 0.2, ..INTERACTIVE.0 }, 0.2), 20);
    let batch = begin(&mut gateway, (Class { leaves: 0.4, ..BATCH.0 }, 0.3), 20);
    let first = running(&gateway, &interactive);
    assert_eq!((first.len(), running(&gateway, &batch).len()), (8, 0));
    let started = take_turns(&mut gateway, first, 8);
    assert_eq!((started.len(), running(&gateway, &batch).len()), (8, 2));
}

/// Keeps a backlog of each class on one engine with eight sessions for ten minutes. A class is given as its urgency and the
/// seconds that its requests take. Returns each class's share of the engine's time.
fn shares_of_time<const N: usize>(classes: [(u8, u64); N]) -> [f64; N] {
    let mut gateway = with_sessions(8);
    let mut class_of = BTreeMap::new();
    let mut ends = BTreeMap::<u64, Vec<u64>>::new();
    let mut seconds = [0; N];
    let mut arriving = Vec::from_iter((0..N).flat_map(|class| [class; 20]));
    for now in 0..600 {
        let mut started = Vec::new();
        for class in arriving.drain(..) {
            let (request, step) =
                gateway.begin_as(&short(), Class { urgency: classes[class].0, leaves: 0.0, ..Class::FIRST }, None);
            class_of.insert(request, class);
            if step != "wait" {
                started.push(request);
            }
        }
        gateway.after(1_000);
        for request in ends.remove(&now).unwrap_or_default() {
            gateway.end(request);
            arriving.push(class_of[&request]);
            started.extend(gateway.hand_off());
        }
        for request in started {
            gateway.send(Input::FirstByte(request));
            let class = class_of[&request];
            ends.entry(now + classes[class].1).or_default().push(request);
            seconds[class] += classes[class].1;
        }
    }
    seconds.map(|own| own as f64 / seconds.iter().sum::<u64>() as f64)
}

#[test]
fn less_urgent_classes_share_a_tenth_of_the_time_by_default_however_long_their_requests_are() {
    for (urgent_s, other_s) in [(5, 5), (13, 1), (3, 30)] {
        let [_, other] = shares_of_time([(90, urgent_s), (70, other_s)]);
        assert!((0.09..0.13).contains(&other), "{other} with {urgent_s} and {other_s} s");
    }
    let [first, second, third] = shares_of_time([(90, 7), (70, 2), (20, 3)]);
    assert!(first > 0.85 && second > 0.045 && third > 0.045, "{first}, {second}, {third}");
}
