//! What the agents' probes of the KV network add to a pair's record.

use seam_engines::LinkFault;

use super::*;

impl Gateway {
    fn report_links(&mut self, prefill: &str, decodes: &[&str], is_severe: bool) {
        let fault = |to: &&str| LinkFault { to: name(to), text: "loses packets".to_owned(), is_severe };
        self.change(prefill, |status| status.link_faults = decodes.iter().map(fault).collect());
        self.after(500).send(Input::Tick);
    }

    fn first_step(&self, class: Class) -> String {
        self.clone().begin_as(&long('a'), class, None).1
    }
}

#[test]
fn a_prefill_engine_behind_a_lossy_link_is_avoided_by_class_before_any_handover() {
    for (is_severe, of_batch) in [(false, "prefill p0"), (true, "prefill p1")] {
        let mut gateway = mesh();
        gateway.report_links("p0", &["d0", "d1"], is_severe);
        assert_eq!([gateway.first_step(Class::FIRST), gateway.first_step(BATCH)], ["prefill p1", of_batch]);
        gateway.report_links("p0", &[], false);
        assert_eq!(gateway.first_step(Class::FIRST), "prefill p0");
    }
}

#[test]
fn the_router_keeps_a_strict_request_off_a_lossy_pair_that_its_agent_chose() {
    let mut gateway = mesh();
    gateway.report_links("p0", &["d0"], false);
    let request = gateway.begin(&long('a'), "prefill p0");
    assert_eq!(gateway.next(request, prefilled_for("d0")), "decode d1 from p0");
}

#[test]
fn a_fault_that_all_pairs_share_changes_nothing() {
    let mut gateway = mesh();
    ["p0", "p1"].into_iter().for_each(|prefill| gateway.report_links(prefill, &["d0", "d1"], true));
    assert!(gateway.fleet().paths.is_all_clear());
}
