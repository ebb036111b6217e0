//! Tests the choice of SGLang's send queues, and the evidence of transfers that wait in them.

use std::collections::BTreeSet;

use super::*;

const VERY_SLOW_MS: u64 = 20_000;

/// Builds a lab with the prefill engine `p0`, in which every pair has a baseline. It runs no tests.
fn lab_with(backend: &str, decodes: &[&'static str]) -> Lab {
    let mut engines = vec![("p0", prefill())];
    engines.extend(decodes.iter().map(|name| (*name, decode())));
    for (_, status) in &mut engines {
        *status = sglang(unlimited(status.clone()));
        status.pairing.facts.insert("transfer_backend".to_owned(), backend.to_owned());
    }
    let mut lab = Lab::new(Gateway::direct(engines));
    lab.warm_up();
    lab.runs_tests = false;
    lab
}

/// Begins a transfer to this decode engine, and returns its send queue.
fn begin_to(lab: &mut Lab, decode: &str) -> u8 {
    let request = lab.begin_over(("p0", decode), BATCH, true);
    lab.gateway.fleet().send_queue_of_request(request).unwrap()
}

/// The send queues of eight transfers to this decode engine, which begin one after the other.
fn queues_to(lab: &mut Lab, decode: &str) -> Vec<u8> {
    let mut queues = BTreeSet::new();
    for _ in 0..8 {
        queues.insert(begin_to(lab, decode));
        lab.run(PREFILL_MS + USUAL_MS);
    }
    Vec::from_iter(queues)
}

/// Makes the link to this decode engine very slow, and lets one transfer on it become late. Returns its send queue.
fn slow_down(lab: &mut Lab, decode: &str) -> u8 {
    lab.set(decode, VERY_SLOW_MS);
    let queue = begin_to(lab, decode);
    lab.run(3_000);
    queue
}

fn has_been_late(lab: &Lab, decode: &str) -> bool {
    let fleet = lab.gateway.fleet();
    let pair = (fleet.engines.id_of(&name("p0")).unwrap(), fleet.engines.id_of(&name(decode)).unwrap());
    fleet.paths.last_late(pair).is_some()
}

#[test]
fn a_healthy_path_uses_all_queues() {
    assert_eq!(queues_to(&mut lab_with("mooncake", &["d0", "d1"]), "d1"), [0, 1, 2, 3]);
}

#[test]
fn a_burst_to_one_receiver_leaves_a_queue_to_the_others() {
    let mut lab = lab_with("mooncake", &["d0", "d1"]);
    let taken = BTreeSet::from([(); 8].map(|()| begin_to(&mut lab, "d0")));
    assert_eq!(taken.len(), 3);
    assert!(!taken.contains(&begin_to(&mut lab, "d1")));
}

#[test]
fn other_backends_get_no_queue() {
    let mut lab = lab_with("nixl", &["d0", "d1"]);
    let request = lab.begin_over(("p0", "d0"), BATCH, true);
    assert_eq!(lab.gateway.fleet().send_queue_of_request(request), None);
}

#[test]
fn a_slow_path_gets_one_queue_and_the_others_avoid_its_transfers() {
    let mut lab = lab_with("mooncake", &["d0", "d1"]);
    let held = slow_down(&mut lab, "d0");
    assert_ne!(held, 0);
    assert_eq!(queues_to(&mut lab, "d0"), [0]);
    assert_eq!(queues_to(&mut lab, "d1"), Vec::from_iter((1..4).filter(|queue| *queue != held)));
    lab.run(VERY_SLOW_MS);
    assert_eq!(queues_to(&mut lab, "d1"), [1, 2, 3]);
}

#[test]
fn a_repaired_path_returns_to_all_queues() {
    let mut lab = lab_with("mooncake", &["d0", "d1"]);
    slow_down(&mut lab, "d0");
    lab.set("d0", USUAL_MS);
    lab.run(VERY_SLOW_MS);
    queues_to(&mut lab, "d0");
    assert_eq!(queues_to(&mut lab, "d0"), [0, 1, 2, 3]);
}

#[test]
fn two_slow_paths_get_a_queue_each() {
    let mut lab = lab_with("mooncake", &["d0", "d1", "d2"]);
    for decode in ["d0", "d1"] {
        slow_down(&mut lab, decode);
        queues_to(&mut lab, "d2");
    }
    lab.run(VERY_SLOW_MS);
    assert_eq!(["d0", "d1"].map(|decode| begin_to(&mut lab, decode)), [0, 1]);
    assert_eq!(queues_to(&mut lab, "d2"), [2, 3]);
}

#[test]
fn the_only_path_of_a_sender_keeps_all_queues() {
    let mut lab = lab_with("mooncake", &["d0"]);
    slow_down(&mut lab, "d0");
    assert_eq!(queues_to(&mut lab, "d0"), [0, 1, 2, 3]);
}

#[test]
fn a_wait_behind_a_slow_transfer_is_no_evidence_but_a_delay_after_it_is() {
    for (own_ms, is_late) in [(USUAL_MS, false), (100_000, true)] {
        let mut lab = lab_with("mooncake", &["d0", "d1"]);
        begin_to(&mut lab, "d1");
        lab.set("d0", 40_000);
        let held = [(); 3].map(|()| begin_to(&mut lab, "d0"));
        begin_to(&mut lab, "d1");
        lab.set("d1", 40_000 + own_ms);
        assert!(held.contains(&begin_to(&mut lab, "d1")));
        lab.run(40_000);
        assert!(has_been_late(&lab, "d0") && !has_been_late(&lab, "d1"));
        lab.run(40_000);
        assert_eq!(has_been_late(&lab, "d1"), is_late);
    }
}

#[test]
fn a_sender_has_one_overdue_test_which_uses_the_queue_of_its_path() {
    let mut lab = lab_with("mooncake", &["d0", "d1"]);
    slow_down(&mut lab, "d0");
    lab.runs_tests = true;
    for _ in 0..90 {
        begin_to(&mut lab, "d1");
        lab.run(1_000);
        let tests = Vec::from_iter(lab.fetches.iter().filter(|it| it.pair.1 == "d0").filter_map(|it| it.owner.err()));
        assert!(tests.len() <= 1);
        for (number, legs) in tests {
            assert_eq!(lab.gateway.fleet().send_queue_of_test(Some(number), legs), Some(0));
            assert_eq!(lab.gateway.fleet().send_queue_of_test(None, legs), Some(0));
        }
    }
    let findings = lab.findings();
    assert!(matches!(&findings[..], [only] if only.contains("to d0")), "{findings:?}");
}
