//! How long drains last, and how the faults of drained hosts are shown.

use proptest::test_runner::RngSeed;

use super::*;
use crate::local_drains::LocalDrains;

#[test]
fn faults_of_a_drained_host_and_its_paths_are_notices() {
    let nics = json!({"d1": [{"name": "eno1", "fault": "flaps"}]});
    let link = Fault::note(Topic::KvNetwork, "the link is lossy", "").blaming([&node("p1"), &node("d1")]);
    let faults = vec![Fault { is_critical: true, ..link.with_alert("SeamPathQuarantined") }];
    let evidence = Evidence { nics: serde_json::from_value(nics).unwrap(), faults, ..Evidence::default() };
    let engine = json!({"state": "dead", "url": "", "detail": "", "models": [], "requests": 0});
    let d1 = json!({"draining_since_ms": A_MINUTE_AGO, "engine": engine, "frozen": true});
    for blame in ["source", "destination", "between"] {
        let members = [("p0", gray("d1", blame)), ("p1", json!({})), ("d0", json!({})), ("d1", d1.clone())];
        let findings = mesh_with(members, &evidence).findings;
        assert!(findings.iter().all(|it| it.level == Level::Notice && it.alert.is_none()), "{findings:?}");
        for fault in ["the link is lossy", "eno1 on d1 flaps", "d1: engine dead", "d1: the agent stalls"] {
            assert!(findings.iter().any(|it| it.text.contains(fault)), "{fault}: {findings:?}");
        }
    }
}

#[test]
fn a_local_drain_covers_one_absence_and_pairs_with_one_undrain() {
    let mut drains = LocalDrains::default();
    drains.record(at(0).mono, node("d1"), 1);
    let steps = [(1, Some(1), 1), (60, Some(1), 0), (70, None, 1), (80, Some(2), 0), (90, None, 0)];
    for (seconds, alive, expected) in steps {
        assert_eq!(drains.in_effect(at(seconds).mono, |_| alive).len(), expected, "at {seconds} s");
    }
    assert_eq!([100, 101].map(|seconds| drains.end(at(seconds).mono, &node("d1"))), [true, false]);
    drains.record(at(200).mono, node("d1"), 2);
    assert_eq!(drains.in_effect(at(3_800).mono, |_| None), []);
}

#[derive(Clone, Debug)]
enum Event {
    Drain {
        for_s: u64,
    },
    Undrain,
    RestartHost,
    RestartWithoutDisk,
    /// A member returns with the orders that it had stored at an earlier step.
    RestartFromDisk(prop::sample::Index),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        (1..600_u64).prop_map(|for_s| Event::Drain { for_s }),
        Just(Event::Undrain),
        Just(Event::RestartHost),
        Just(Event::RestartWithoutDisk),
        any::<prop::sample::Index>().prop_map(Event::RestartFromDisk),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_member_obeys_the_last_drain_until_it_expires(
        steps in prop::collection::vec((0..2_usize, 1..90_u64, event()), 1..30),
    ) {
        let mut books = [Book::default(), Book::default()];
        let mut disks = vec![Book::default()];
        let mut seconds = 0;
        let mut generation = 1;
        let mut drained_until = 0;
        for (member, pause_s, event) in steps {
            seconds += pause_s;
            let now = at(seconds);
            let book = &mut books[member];
            match event {
                Event::Drain { for_s } => {
                    let request = json!({"action": "drain", "host": "d1", "reason": "r"});
                    let mut order = give(&mut book.clone(), seconds, request, Some(for_s)).unwrap();
                    order.life = Some(EVERY_INCARNATION);
                    book.take(now.mono, &order, order.for_ms);
                    drained_until = seconds + for_s;
                }
                Event::Undrain => {
                    give(book, seconds, json!({"action": "undrain", "host": "d1"}), None).unwrap();
                    drained_until = 0;
                }
                Event::RestartHost => generation += 1,
                Event::RestartWithoutDisk => *book = Book::default(),
                Event::RestartFromDisk(index) => book.clone_from(index.get(&disks)),
            }
            disks.push(book.clone());
            for (peer, book) in books.clone().iter().rev().zip(&mut books) {
                peer.current(now).for_each(|(order, left_ms)| _ = book.take(now.mono, order, left_ms));
                prop_assert_eq!(book.drains(now.mono, &node("d1"), generation), seconds < drained_until);
                prop_assert_eq!(book.drained(now.mono, |_| Some(generation)).is_empty(), seconds >= drained_until);
            }
        }
    }
}
