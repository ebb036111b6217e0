//! The budgets and switches of the remedies.

use super::*;

/// The percentage of strict requests that are served unsplit while transfers on the only pair take `ms`.
fn unsplit_percent(ms: u64) -> usize {
    let engines = [("p0", metered(prefill())), ("d0", metered(decode()))];
    let mut lab = Lab::new(Gateway::direct(engines).with_rules(by_cost()));
    lab.warm_up();
    lab.break_pairs("p0>d0", ms);
    lab.run(2_000);
    lab.gateway.change("d0", |status| status.ranks[0].load.running = 4);
    let is_unsplit = |_: &u32| {
        lab.run(1_000);
        let demand = lab.new_prompt();
        lab.gateway.route(&demand) == "aggregated d0"
    };
    (0..100).filter(is_unsplit).count()
}

#[test]
fn unsplit_prompts_keep_their_budget_unless_the_path_is_worse() {
    let percent = unsplit_percent(SLOW_MS);
    assert!((25..=30).contains(&percent), "each of {percent} has stalled all streams for 0.4 s in 100 s");
    assert_eq!(unsplit_percent(HANGS), 100);
}

#[test]
fn an_unsplit_prompt_pays_for_the_streams_of_sibling_ranks_behind_other_urls() {
    for (rank, expected) in [(0, "aggregated d0"), (1, "prefill p0")] {
        let mut other = metered(decode());
        other.ranks[0].id = rank;
        let engines = [("p0", metered(prefill())), ("d0", metered(decode())), ("d1", other)];
        let mut lab = Lab::new(Gateway::direct(engines).with_rules(by_cost()));
        lab.warm_up();
        lab.break_pairs("p0>", SLOW_MS);
        lab.gateway.change("d1", |status| status.ranks[0].load.running = 100);
        let demand = lab.new_prompt();
        assert_eq!(lab.gateway.route(&demand), expected);
    }
}

#[test]
fn a_prefill_engine_without_a_prefix_cache_gets_a_third_of_the_tests() {
    let [cached, uncached] = [false, true].map(|lacks_prefix_cache| {
        let mut lab = Lab::warm(by_cost());
        lab.gateway.change("p0", |status| status.lacks_prefix_cache = lacks_prefix_cache);
        lab.break_pairs("p0>d0", SLOW_MS);
        let before = lab.tests.len();
        (0..400).for_each(|_| _ = lab.serve(Class::FIRST));
        lab.tests.len() - before
    });
    assert!(uncached > 0 && uncached.abs_diff(cached / 3) <= 2, "{uncached} against {cached}");
}

#[test]
fn without_tests_a_trickle_of_requests_restores_a_gray_pair() {
    for (class, most_hit) in [(BATCH, 12), (Class::FIRST, 4)] {
        let engines = [("p0", metered(prefill())), ("d0", metered(decode())), ("d1", metered(decode()))];
        // Disable unsplit serving. The lab never finishes an unsplit prompt, so the router would blame that prompt,
        // rather than the path, for every slow transfer to the same engine.
        let rules = Rules { transfer_tests: TestMode::Off, local: false, ..by_cost() };
        let mut lab = Lab::new(Gateway::direct(engines).with_rules(rules));
        lab.warm_up();
        lab.set("p0>d0", SLOW_MS);
        (0..3).for_each(|_| lab.transfer_over(("p0", "d0")));
        let hit = (0..200).filter(|_| lab.serve(class) == "decode d0 from p0").count();
        assert!((1..=most_hit).contains(&hit) && lab.findings().len() == 1, "{hit} in two minutes");
        lab.set("p0>d0", USUAL_MS);
        (0..70).for_each(|_| _ = lab.serve(class));
        assert!(lab.is_all_clear() && lab.tests.is_empty());
    }
}

#[test]
fn without_tests_the_only_pair_is_tried_although_an_idle_decode_engine_is_cheaper() {
    let engines = [("p0", metered(prefill())), ("d0", metered(decode()))];
    let mut lab = Lab::new(Gateway::direct(engines).with_rules(Rules { transfer_tests: TestMode::Off, ..by_cost() }));
    lab.warm_up();
    lab.set("p0>d0", SLOW_MS);
    (0..3).for_each(|_| lab.transfer_over(("p0", "d0")));
    assert_eq!(lab.gateway.route(&long('a')), "aggregated d0");
    lab.run(30_000);
    assert_eq!(lab.gateway.route(&long('b')), "prefill p0");
}

#[test]
fn tests_pause_after_they_have_crashed_an_engine_twice() {
    let mut lab = Lab::warm(by_cost());
    lab.gateway.change("d0", |status| status.incarnation.start = 1);
    lab.break_pairs("p0>d0", SLOW_MS);
    lab.runs_tests = false;
    let due = [(); 3].map(|()| {
        (0..20).for_each(|_| _ = lab.serve(Class::FIRST));
        let Some(TransferTest { legs, .. }) = lab.gateway.fleet().due_tests(lab.gateway.now, &[]).pop() else {
            return false;
        };
        let process = |leg: &Target| (leg.endpoint.engine, leg.engine.process);
        let processes = CheckTarget { prefill: legs.prefill.as_ref().map(process), target: process(&legs.target) };
        lab.gateway.send(Input::Test(0, TestEvent::Broken(processes)));
        lab.gateway.change("d0", |status| status.incarnation.start += 1);
        true
    });
    assert_eq!(due, [true, true, false]);
    assert_eq!(lab.gateway.fleet().checker().models_without_tests(), ["m"].into());
}
