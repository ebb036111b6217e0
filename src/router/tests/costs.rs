//! The terms of the cost, and the choice between splitting and serving locally.

use super::*;

/// Builds a pool whose two engines have computed four prompts each. w0 took 100 microseconds per token, and w1 took
/// `w1_us`.
fn measured_pool(w1_us: u64) -> Gateway {
    let mut gateway = pool();
    for letter in "abcdefgh".chars() {
        // Only the engine whose turn it is accepts requests.
        let (engine, other, us) = if letter as u8 % 2 == 1 { ("w0", "w1", 100) } else { ("w1", "w0", w1_us) };
        gateway.change(other, |status| status.draining = true);
        assert_eq!(gateway.serve(&runs(&[(letter, 4_000)]), 4 * us), format!("aggregated {engine}"));
        gateway.change(other, |status| status.draining = false);
    }
    gateway
}

fn why(gateway: &mut Gateway, demand: &RequestProfile) -> String {
    let (request, _) = gateway.begin_as(demand, Class::FIRST, None);
    gateway.end(request).attempts[0].decode_why.clone()
}

#[test]
fn an_explanation_names_the_terms_and_what_they_came_from() {
    let mut gateway = measured_pool(100);
    gateway.start(&runs(&[('a', 6_000)]));
    let expected = "lowest cost of 2: 765 ms = queue 203 + compute 103 + cache 413 + stall 6 + batch 40, \
        with a batch of 1, \
                    2032 tokens queued at 10000 a second, 3968 of 5000 cached";
    assert_eq!(why(&mut gateway, &runs(&[('a', 4_000), ('z', 1_000)])), expected);
}

#[test]
fn a_prompt_that_is_almost_computed_counts_less_than_a_shorter_one_just_begun() {
    let mut gateway = measured_pool(100);
    gateway.begin(&runs(&[('x', 20_000)]), "aggregated w0");
    gateway.after(1_900).begin(&runs(&[('y', 5_000)]), "aggregated w1");
    assert_eq!(gateway.clone().route(&long('z')), "aggregated w0");
    assert_eq!(gateway.after(400).route(&long('z')), "aggregated w1", "w0 is overdue by more than w1 has left");
}

#[test]
fn an_endpoint_that_computes_slowly_gets_prompts_only_when_the_others_have_a_queue() {
    let mut gateway = measured_pool(400);
    // With two engines, the median time per token is that of the faster one.
    let steps = ['s', 't', 'u', 'v'].map(|letter| gateway.start(&long(letter)));
    assert_eq!(steps, ["aggregated w0", "aggregated w0", "aggregated w0", "aggregated w1"]);
    let mut gateway = measured_pool(400);
    assert_eq!(['s', 't'].map(|letter| gateway.after(15_000).route(&long(letter))), ["aggregated w0", "aggregated w1"]);
}

#[test]
fn a_small_difference_in_prefill_speed_is_ignored() {
    let mut gateway = measured_pool(140);
    assert_eq!(['s', 't'].map(|letter| gateway.route(&long(letter))), ["aggregated w0", "aggregated w1"]);
}

#[test]
fn a_rejected_prompt_is_not_a_sample_of_prefill_speed() {
    let mut gateway = Gateway::direct([("w0", unlimited(worker()))]);
    let request = gateway.begin(&runs(&[('a', 50_000)]), "aggregated w0");
    gateway.after(5).send(Input::Invalid(request));
    gateway.send(Input::FirstByte(request));
    assert!(why(gateway.after(250), &long('b')).contains(" 0 tokens queued at 10000 a second"));
}

#[test]
fn a_moderate_slowdown_counts_only_once_it_has_lasted() {
    let mut gateway = pool();
    gateway.change_speed("w1", |it| it.load.token_time_ms = Some(10.0));
    let conditions = [25.0, 26.0, 12.0, 25.0, 26.0, 25.0, 26.0].map(|ms| {
        gateway.after(750).change_speed("w0", |it| it.load.token_time_ms = Some(ms));
        gateway.conditions()[0]
    });
    assert_eq!(conditions, ["up", "up", "up", "up", "up", "up", "slow"]);
}

#[test]
fn a_steady_token_time_is_compared_at_its_first_load_or_a_higher_current_one() {
    for (peers_load, own_load, expected) in [(32, 32, "slow"), (1, 32, "up"), (1, 1, "up")] {
        let mut status = ranked(unlimited(worker()), 0..1);
        (status.ranks[0].load.is_read, status.ranks[0].is_generating) = (true, true);
        let mut gateway = Gateway::direct(["w0", "w1"].map(|it| (it, status.clone())));
        let peer = [1, peers_load].map(|it| ("w1", 10.0, it));
        let own = [32, own_load, own_load].map(|it| ("w0", 25.0, it));
        for (engine, ms, running) in peer.into_iter().chain(own) {
            gateway.after(3_000).change_speed(engine, |it| {
                (it.ranks[0].load.token_time_ms, it.ranks[0].load.running) = (Some(ms), running);
            });
        }
        assert_eq!(gateway.conditions()[0], expected, "{own_load} requests beside {peers_load}");
    }
}

fn by_cost(engines: [(&str, EngineStatus); 4]) -> Gateway {
    let engines = engines.map(|(engine, status)| (engine, unlimited(status)));
    Gateway::direct(engines).with_rules(Rules { splits_by_cost: true, ..Rules::default() })
}

/// Serves the first turn of a conversation, of 10,000 tokens.
fn first_turn(gateway: &mut Gateway) {
    let request = gateway.begin(&runs(&[('a', 10_000)]), "prefill p0");
    assert_eq!(gateway.after(1_000).next(request, prefilled()), "decode d0 from p0");
    gateway.end(request);
}

#[test]
fn a_turn_that_adds_little_to_what_a_decode_engine_has_needs_no_prefill_leg() {
    let mut gateway = by_cost(two_pairs());
    first_turn(&mut gateway);
    assert_eq!(gateway.clone().route(&runs(&[('a', 10_000), ('b', 5_000)])), "prefill p0");
    let request = gateway.begin(&runs(&[('a', 10_000), ('b', 300)]), "aggregated d0");
    let trace = gateway.end(request);
    assert_eq!(trace.not_split, Some(NotSplit::Short));
    assert_eq!(
        trace.attempts[0].prefill_why,
        "most of the prompt is cached on a decode engine: cost 184 ms there, 200 ms if split"
    );
}

#[test]
fn a_conversation_stays_on_its_decode_engine_however_busy_its_prefill_engine_is() {
    let mut gateway = by_cost(two_pairs());
    first_turn(&mut gateway);
    gateway.change("p1", |status| status.draining = true);
    gateway.begin(&runs(&[('z', 30_000)]), "prefill p0");
    gateway.change("p1", |status| status.draining = false);
    for turn in 1..8 {
        assert_eq!(gateway.serve(&runs(&[('a', 10_000), ('b', 300 * turn)]), 30), "aggregated d0", "turn {turn}");
    }
}

#[test]
fn a_mostly_cached_turn_is_split_if_it_would_stall_many_streams() {
    let mut gateway = by_cost(two_pairs());
    first_turn(&mut gateway);
    ["d0", "d1"].into_iter().for_each(|engine| gateway.change(engine, |status| status.load.running = 30));
    assert_eq!(gateway.route(&runs(&[('a', 10_000), ('b', 300)])), "prefill p0");
}

#[test]
fn a_mostly_cached_turn_is_split_after_its_decode_engine_has_failed_it() {
    let mut gateway = by_cost(two_pairs());
    first_turn(&mut gateway);
    let request = gateway.begin(&runs(&[('a', 10_100)]), "aggregated d0");
    assert_eq!(gateway.next(request, failed(Cause::ServerError)), "prefill p0");
}

#[test]
fn a_repeated_prompt_is_split_with_a_fixed_threshold_or_without_a_prefix_cache() {
    let uncached = by_cost(two_pairs().map(|(engine, it)| (engine, EngineStatus { lacks_prefix_cache: true, ..it })));
    for mut gateway in [by_cost(two_pairs()).with_rules(Rules::default()), uncached] {
        first_turn(&mut gateway);
        assert_eq!(gateway.route(&runs(&[('a', 10_100)])), "prefill p0");
    }
}

#[test]
fn a_cold_prompt_is_split_however_busy_the_prefill_engines_are() {
    let mut gateway = by_cost(two_pairs());
    assert!(('a'..='z').all(|letter| gateway.start(&long(letter)).starts_with("prefill")));
}

#[test]
fn a_decode_leg_goes_where_less_has_to_be_transferred() {
    let mut gateway = by_cost(two_pairs()).with_rules(Rules::default());
    first_turn(&mut gateway);
    for (running, expected) in [(3, "decode d0 from p0"), (5, "decode d1 from p0")] {
        let mut gateway = gateway.clone();
        gateway.change("d0", |status| status.load.running = running);
        let request = gateway.begin(&runs(&[('a', 10_100)]), "prefill p0");
        assert_eq!(gateway.next(request, prefilled()), expected);
    }
}

#[test]
fn a_placement_query_has_the_cost_of_each_decode_host() {
    let mut gateway = mesh();
    let first = gateway.begin(&runs(&[('a', 10_000)]), "prefill p0");
    assert_eq!(gateway.offered_costs(first), [(name("d0"), 100), (name("d1"), 100)]);
    gateway.next(first, prefilled_for("d1"));
    let second = gateway.begin(&runs(&[('a', 10_000)]), "prefill p0");
    assert_eq!(gateway.offered_costs(second), [(name("d0"), 100), (name("d1"), 90)], "d1 pays for its context");
}

#[test]
fn a_stream_that_is_overtaken_measures_nothing_and_stops_counting() {
    let mut gateway = Gateway::direct([("w0", unlimited(worker()))]);
    let downloading = gateway.begin(&long('a'), "aggregated w0");
    for letter in ['b', 'c', 'd'] {
        gateway.after(5_000).serve(&runs(&[(letter, 3_000)]), 300);
    }
    gateway.after(5_000).send(Input::FirstByte(downloading));
    assert!(why(gateway.after(250), &long('z')).contains(" 0 tokens queued at 10000 a second"));
}

#[test]
fn a_shared_prefix_spreads_to_an_idle_prefill_engine_despite_decode_cache_hits() {
    let mut gateway = by_cost(two_pairs());
    first_turn(&mut gateway);
    gateway.send(peer_input(json!({"work": {"p0": {"tokens": 4_000}}})));
    let steps = ['b', 'c', 'd', 'e'].map(|letter| gateway.route(&runs(&[('a', 10_000), (letter, 1_000)])));
    assert_eq!(steps, ["aggregated d0", "aggregated d0", "aggregated d0", "prefill p1"]);
}

#[test]
fn an_engine_that_reports_no_token_time_is_slow_if_all_its_recent_streams_were() {
    let mut gateway = pool();
    let [w0, w1] = ["w0", "w1"]
        .map(|engine| EndpointId { engine: gateway.fleet().engines.id_of(&name(engine)).unwrap(), rank: 0 });
    let mut time_streams = |wait_ms, times: &[(EndpointId, f64)]| {
        times.iter().for_each(|(endpoint, ms)| _ = gateway.send(Input::TokenTime(*endpoint, *ms)));
        ["w0", "w1"].into_iter().for_each(|engine| gateway.after(wait_ms).change_speed(engine, |_| {}));
        gateway.conditions()
    };
    assert_eq!(time_streams(0, &[(w0, 10.0), (w0, 90.0), (w0, 90.0), (w1, 10.0), (w1, 10.0)]), ["up", "up"]);
    assert_eq!(time_streams(0, &[(w0, 90.0)]), ["slow", "up"]);
    assert_eq!(time_streams(30_000, &[]), ["up", "up"]);
}
