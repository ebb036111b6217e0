//! Tests legs that stay open after their attempt has ended, and requests that give up on a hanging transfer without
//! starting a copy.

use super::*;

const LEG: u64 = 7;

fn leave(lab: &mut Lab, request: u64) {
    lab.gateway.send(Input::LegAbandoned { request, leg: LEG });
    lab.gateway.send(Input::Cancel(request));
}

fn sglang_lab<const N: usize>(engines: [(&str, EngineStatus); N]) -> Lab {
    let mut lab = Lab::new(Gateway::direct(engines.map(|(engine, status)| (engine, sglang(unlimited(status))))));
    lab.warm_up();
    lab
}

fn remedy(lab: &Lab, request: u64) -> Option<Remedy> {
    let Step::Concurrent { decode, .. } = lab.gateway.step(request) else { panic!("it has two legs") };
    lab.gateway.router.remedy(Some(request), decode, (lab.gateway.now, false))
}

#[test]
fn an_abandoned_leg_is_load_and_evidence_until_it_ends() {
    let mut lab = Lab::warm(by_cost());
    lab.set("p0>d0", HANGS);
    let request = lab.begin_over(("p0", "d0"), BATCH, true);
    leave(&mut lab, request);
    assert_eq!(lab.gateway.requests().iter().sum::<u32>(), 1);
    lab.run(8_000);
    assert_eq!(lab.findings(), ["KV transfers from p0 to d0 are hanging"]);
    assert!(!lab.gateway.fleet().is_idle());
    lab.gateway.send(Input::LegEnded(LEG, LegEnd::Cut));
    assert!(lab.gateway.fleet().is_idle());
}

#[test]
fn an_unstreamed_leg_may_close_once_the_polls_show_no_transfer() {
    for is_streamed in [false, true] {
        let mut lab = Lab::warm(by_cost());
        lab.runs_tests = false;
        lab.set("p0>d0", 3_000);
        let request = lab.begin_over(("p0", "d0"), BATCH, is_streamed);
        leave(&mut lab, request);
        for _ in 0..5 {
            assert_eq!(lab.gateway.fleet().early_end_of_leg(LEG), None);
            lab.run(700);
        }
        assert_eq!(lab.gateway.fleet().early_end_of_leg(LEG).is_some(), !is_streamed);
    }
}

#[test]
fn a_repeated_report_does_not_show_that_a_later_transfer_has_ended() {
    let mut lab = Lab::warm(by_cost());
    lab.set("p0>d0", HANGS);
    let request = lab.begin_over(("p0", "d0"), BATCH, false);
    leave(&mut lab, request);
    lab.gateway.after(4_000).repeat_reports(4_000);
    assert_eq!(lab.gateway.fleet().early_end_of_leg(LEG), None);
}

#[test]
fn legs_end_early_beyond_the_limit_of_an_sglang_prefill_rank_and_with_their_engine() {
    let mut lab = sglang_lab([("p0", prefill()), ("d0", decode())]);
    for leg in 0..17 {
        let request = lab.begin_over(("p0", "d0"), BATCH, true);
        lab.gateway.send(Input::LegAbandoned { request, leg });
    }
    assert_eq!([15, 16].map(|leg| lab.gateway.fleet().early_end_of_leg(leg)), [None, Some(LegEnd::Cut)]);
    lab.gateway.change("d0", |status| status.incarnation.start += 1);
    assert_eq!(lab.gateway.fleet().early_end_of_leg(0), Some(LegEnd::Over));
}

#[test]
fn sglang_keeps_a_slot_only_for_legs_that_were_cut() {
    for (end, slots) in [(LegEnd::Arrived, 0), (LegEnd::Over, 0), (LegEnd::Cut, 1)] {
        let mut lab = Lab::new(Gateway::direct([("p0", sglang(prefill())), ("d0", sglang(decode()))]));
        let request = lab.begin_over(("p0", "d0"), BATCH, true);
        leave(&mut lab, request);
        lab.gateway.send(Input::LegEnded(LEG, end));
        assert_eq!(lab.gateway.requests().iter().sum::<u32>(), slots, "{end:?}");
    }
}

#[test]
fn concurrent_legs_leave_a_hanging_pair_and_blame_neither_engine() {
    for (third, expected) in [(("p1", prefill()), "concurrent p1 and d0"), (("d1", decode()), "concurrent p0 and d1")] {
        let mut lab = sglang_lab([("p0", prefill()), ("d0", decode()), third]);
        lab.set("p0>d0", HANGS);
        let request = lab.begin_over(("p0", "d0"), BATCH, true);
        lab.run(4_000);
        assert_eq!(remedy(&lab, request), None);
        lab.run(4_000);
        assert_eq!(remedy(&lab, request), Some(Remedy::Reroute("the KV transfer hangs".to_owned())));
        assert_eq!(lab.gateway.next(request, failed(Cause::KvHangs)), expected);
        assert_eq!(lab.gateway.conditions(), ["up"; 3]);
    }
}

#[test]
fn concurrent_legs_stay_if_every_pair_hangs() {
    let mut lab = sglang_lab([("p0", prefill()), ("d0", decode()), ("d1", decode())]);
    lab.set("p0>", HANGS);
    let request = lab.begin_over(("p0", "d0"), BATCH, true);
    lab.run(20_000);
    assert_eq!(remedy(&lab, request), None);
}
