//! Tests the half-open permit. If test transfers cannot check a gray (degraded) part of the network, the permit lets
//! one client request try that part.

use super::*;

fn without_tests() -> Lab {
    Lab::warm(Rules { transfer_tests: TestMode::Off, local: false, ..by_cost() })
}

/// Sends requests over the faulty `pairs` so that the fault is detected, interleaved with requests over healthy pairs.
fn find_fault(lab: &mut Lab, pairs: [(&str, &str); 2]) {
    for pair in pairs.repeat(3) {
        for pair in [pair, ("p1", "d1"), ("p1", "d2")] {
            lab.transfer_over(pair);
            lab.run(500);
        }
    }
}

/// Begins this many batch requests at once, and returns their first steps.
fn begin_at_once(lab: &mut Lab, count: usize) -> Vec<String> {
    let mut begin = |_| {
        let demand = lab.new_prompt();
        let (request, _) = lab.gateway.begin_as(&demand, BATCH, None);
        describe(lab.gateway.step(request))
    };
    (0..count).map(&mut begin).collect()
}

#[test]
fn only_one_request_takes_the_permit_while_its_prompt_is_computed() {
    let mut lab = without_tests();
    lab.failing.extend(["d0", "d1", "d2"].map(|decode| names(("p0", decode))));
    find_fault(&mut lab, [("p0", "d1"), ("p0", "d2")]);
    assert_eq!(lab.findings(), ["KV transfers from p0 are failing"]);
    lab.run(11_000);
    let steps = begin_at_once(&mut lab, 6);
    assert_eq!(steps.iter().filter(|it| *it == "prefill p0").count(), 1, "{steps:?}");
}

#[test]
fn the_permit_of_a_receiver_does_not_waive_the_fault_of_a_sender() {
    let mut lab = without_tests();
    lab.set(">d0", SLOW_MS);
    find_fault(&mut lab, [("p0", "d0"), ("p1", "d0")]);
    find_fault(&mut lab, [("p0", "d1"), ("p0", "d2")]);
    lab.failing.extend(["d0", "d1", "d2"].map(|decode| names(("p0", decode))));
    find_fault(&mut lab, [("p0", "d1"), ("p0", "d2")]);
    assert_eq!(lab.findings(), ["KV transfers from p0 are failing", "KV transfers to d0 are slow"]);
    assert_eq!(begin_at_once(&mut lab, 3), ["prefill p1"; 3]);
}
