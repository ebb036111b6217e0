//! What a gateway is told about the hosts that a decision has passed over.

use seam_types::model::DEFAULT_RAIL;

use super::lease_requests::{asks, harness};
use super::offers::{on_rail, serve};
use super::*;
use crate::policy::objections::{Objection, has_objections, objections};
use crate::policy::overrides::{Override, OverrideTarget};

const COSTS: [(&str, u32); 2] = [("d0", 10), ("d1", 20)];

/// Returns the objection to d0, the cheaper host, when d0 responds to its lease request with `refusal` and d1 grants a
/// lease.
fn objection(mut harness: Harness, refusal: Option<LeaseRefusal>) -> Option<Objection> {
    let mut out = serve(&mut harness, "a", "interactive", &COSTS);
    if let Some(refusal) = refusal {
        out = harness.refuse_ask(&asks(&out)[0].1, refusal);
    }
    if !asks(&out).is_empty() {
        out = harness.grant(&out);
    }
    let record = answer(&out, 1).unwrap();
    let costs = COSTS.map(|(host, ms)| (name(host), ms));
    let found = objections(&harness.policy, &record, &costs);
    assert!(has_objections(&record, &costs) || found.is_empty());
    found.first().map(|(_, objection)| *objection)
}

#[test]
fn a_refusal_is_an_objection_of_its_own_kind_and_a_timeout_is_none() {
    for (refusal, expected) in [
        (None, None),
        (Some(LeaseRefusal::Unreachable), None),
        (Some(LeaseRefusal::Recovering), None),
        (Some(LeaseRefusal::KvBytes), None),
        (Some(LeaseRefusal::Sessions), Some(Objection::Full)),
        (Some(LeaseRefusal::Draining), Some(Objection::Draining)),
        (Some(LeaseRefusal::Model), Some(Objection::Forbidden)),
    ] {
        assert_eq!(objection(harness(&["d0", "d1"]), refusal), expected, "{refusal:?}");
    }
}

#[test]
fn an_override_holds_for_a_host_that_the_agent_does_not_know() {
    let mut harness = harness(&["d1"]);
    let said = Override { target: OverrideTarget::Node(name("d0")), state: PathState::Quarantined, reason: "r".into() };
    harness.step(Input::Override { key: 9, said, ttl_ms: 1_000 });
    assert_eq!(objection(harness, None), Some(Objection::Forbidden));
    assert_eq!(objection(super::lease_requests::harness(&["d1"]), None), Some(Objection::Unconfirmed));
}

#[test]
fn only_probes_of_a_kv_rail_make_a_path_gray() {
    for (rail_name, expected) in [("r0", Some(Objection::Gray)), (DEFAULT_RAIL, None)] {
        assert_eq!(objection(on_rail(rail_name, PathState::Quarantined), None), expected, "{rail_name}");
    }
}
