//! Prompt sizes, the engines' context lengths, and calibration from reported usage.

use super::*;

fn with_context(status: EngineStatus, tokens: u64) -> EngineStatus {
    EngineStatus { models: vec![Model { max_model_len: Some(tokens), ..model("m") }], ..status }
}

fn short_and_long() -> Gateway {
    Gateway::direct([("short", with_context(worker(), 2_000)), ("long", with_context(worker(), 8_000))])
}

fn report_usage(
    gateway: &mut Gateway,
    demand: &RequestProfile,
    prompt_tokens: u64,
    cached_tokens: Option<u64>,
) -> String {
    let (request, step) = gateway.stream(demand, 0);
    gateway.send(Input::Usage(request, Usage { prompt_tokens, cached_tokens }));
    gateway.end(request);
    step
}

#[test]
fn prompt_and_output_together_must_fit_the_context() {
    for (tokens, output, expected) in
        [(1_000, 1_000, "short"), (1_000, 1_001, "long"), (3_000, 1, "long"), (9_000, 1, "long"), (1, 9_000, "long")]
    {
        let demand = RequestProfile { max_output_tokens: Some(output), ..runs(&[('a', tokens)]) };
        assert_eq!(short_and_long().route(&demand), format!("aggregated {expected}"), "{tokens} + {output}");
    }
    assert_eq!(all_models(&short_and_long())[0].max_model_len, Some(8_000));
}

#[test]
fn a_prefill_engine_needs_context_only_for_the_prompt() {
    let [p0, p1, d0, d1] = two_pairs();
    let engines = [(p0, 2_000), (p1, 8_000), (d0, 2_000), (d1, 8_000)];
    let gateway = Gateway::direct(engines.map(|((engine, status), tokens)| (engine, with_context(status, tokens))));
    for (tokens, expected) in [(1_000, "decode d1 from p0"), (3_000, "decode d1 from p1")] {
        let mut gateway = gateway.clone();
        let demand = RequestProfile { max_output_tokens: Some(4_000), ..runs(&[('a', tokens)]) };
        let (request, _) = gateway.begin_as(&demand, Class::FIRST, None);
        assert_eq!(gateway.next(request, prefilled()), expected);
    }
}

#[test]
fn a_request_that_an_engine_finds_too_long_goes_to_a_longer_one() {
    let mut gateway = short_and_long().with_rules(Rules { retries: 0, ..Rules::default() });
    gateway.poll("also-short", with_context(worker(), 2_000));
    let request = gateway.begin(&long('a'), "aggregated short");
    assert_eq!(gateway.fleet().engines.longer_context(&long('a'), &gateway.target(request), false), Some(2_001));
    assert_eq!(gateway.next(request, failed(Cause::TooLong)), "aggregated long");
    assert_eq!(gateway.fleet().engines.longer_context(&long('a'), &gateway.target(request), false), None);
}

#[test]
fn sizes_follow_what_the_engines_of_that_model_count() {
    let mut gateway = short_and_long();
    report_usage(&mut gateway, &long('a'), 1_500, None);
    let size = |gateway: &Gateway, mut demand: RequestProfile| {
        gateway.fleet().engines.calibrate(&mut demand);
        gateway.fleet().engines.calibrate(&mut demand);
        demand.tokens
    };
    assert_eq!(size(&gateway, runs(&[('b', 1_600)])), 2_400);
    assert_eq!(gateway.route(&runs(&[('a', 1_600)])), "aggregated long");
    assert_eq!(size(&gateway, RequestProfile { model: Some("other".into()), ..long('b') }), 1_000);
    assert_eq!(size(&gateway, demand(Route::Completions, &json!({"model": "m", "prompt": vec![7; 1_000]}))), 1_000);
    report_usage(&mut gateway, &short(), 30, None);
    report_usage(&mut gateway, &long('c'), 500, None);
    assert_eq!(size(&gateway, long('b')), 1_375, "a moving average, of long prompts");
}

/// The cached tokens that the gateway expects for each prompt.
fn expected_cached(gateway: &Gateway, letters: [char; 3]) -> [u64; 3] {
    letters.map(|letter| {
        let mut gateway = gateway.clone();
        let (request, _) = gateway.begin_as(&long(letter), Class::FIRST, None);
        1_000 - gateway.target(request).uncached_tokens
    })
}

#[test]
fn several_misses_evict_all_that_is_older_from_the_index() {
    for (reports, expected) in [
        (&[('b', Some(0)), ('c', Some(0)), ('d', Some(0))][..], [0, 960, 960]),
        (&[('b', Some(0)), ('c', Some(0))], [960; 3]),
        (&[('b', Some(0)), ('c', Some(0)), ('A', Some(900)), ('d', Some(0))], [960; 3]),
        (&[('b', None), ('c', None), ('d', None)], [960; 3]),
    ] {
        let mut gateway = Gateway::direct([("w0", worker())]);
        "Aabcde".chars().for_each(|letter| _ = gateway.serve(&long(letter), 0));
        reports.iter().for_each(|(letter, cached)| _ = report_usage(&mut gateway, &long(*letter), 1_000, *cached));
        assert_eq!(expected_cached(&gateway, ['a', 'b', 'e']), expected, "{reports:?}");
    }
}

#[test]
fn a_prompt_that_was_not_computed_is_not_cached() {
    let mut gateway = Gateway::direct([("w0", worker())]);
    gateway.serve(&runs(&[('a', 512)]), 0);
    let invalid = gateway.begin(&long('a'), "aggregated w0");
    gateway.send(Input::Invalid(invalid));
    let failing = gateway.begin(&long('b'), "aggregated w0");
    while gateway.next(failing, failed(Cause::ServerError)) == "aggregated w0" {}
    assert_eq!(expected_cached(&gateway, ['a', 'b', 'c']), [512, 0, 0]);

    let mut gateway = Gateway::direct([("p0", prefill()), ("d0", decode())]);
    gateway.change("d0", |status| status.load.running = 4);
    gateway.begin(&long('a'), "wait");
    assert_eq!(gateway.fleet().engines.prefixes(&name("p0"), 0), []);
}

#[test]
fn a_prompt_that_only_seems_too_long_is_cached() {
    for (context, expected) in [(600, 960), (50, 0)] {
        let mut gateway = Gateway::direct([("w0", with_context(worker(), context))]);
        gateway.serve(&long('a'), 0);
        assert_eq!(expected_cached(&gateway, ['a', 'b', 'c']), [expected, 0, 0]);
    }
}

#[test]
fn a_prefix_that_is_still_being_computed_is_no_miss() {
    let mut gateway = Gateway::direct([("w0", worker())]);
    gateway.serve(&long('a'), 0);
    gateway.start(&long('b'));
    (0..3).for_each(|_| _ = report_usage(&mut gateway, &long('b'), 1_000, Some(0)));
    assert_eq!(expected_cached(&gateway, ['a', 'b', 'c']), [960, 960, 0]);
}

/// The prefill rate in the explanation of a new request.
fn rate(gateway: &mut Gateway) -> String {
    let (request, _) = gateway.after(250).begin_as(&short(), Class::FIRST, None);
    let why = gateway.end(request).attempts.remove(0).decode_why;
    why.split(" queued at ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
}

#[test]
fn the_fixed_time_of_a_request_is_no_part_of_the_prefill_rate() {
    let mut gateway = Gateway::direct([("w0", unlimited(worker()))]);
    gateway.serve(&long('a'), 80);
    assert_eq!(rate(&mut gateway), "12500");
    gateway.serve(&short(), 30);
    assert_eq!(rate(&mut gateway), "20000");
    gateway.serve(&short(), 5_000);
    assert_eq!(rate(&mut gateway), "20000", "one late response does not count");
}

#[test]
fn the_engines_totals_give_the_prefill_rate_until_the_gateway_times_prompts_itself() {
    let mut gateway = Gateway::direct([("w0", ranked(unlimited(worker()), 0..1))]);
    let report = |gateway: &mut Gateway, prompts, tokens, ms| {
        gateway.change("w0", |it| it.ranks[0].prefills = Some(seam_engines::Prefills { prompts, tokens, ms }));
        rate(gateway)
    };
    assert_eq!(report(&mut gateway, 100, 1_000, 900_000), "10000", "earlier requests do not count");
    assert_eq!(report(&mut gateway, 102, 5_000, 900_100), "40000");
    assert_eq!(report(&mut gateway, 1, 1_000, 1_000), "40000", "the counters were reset");
    gateway.serve(&long('a'), 25);
    assert_eq!(report(&mut gateway, 2, 2_000, 9_000), "40000");
}

#[test]
fn a_decode_engines_totals_give_no_prefill_rate_because_they_include_its_fetches() {
    let mut gateway = Gateway::direct([("d0", ranked(unlimited(decode()), 0..1))]);
    for (prompts, tokens, ms) in [(100, 1_000, 900), (102, 9_000, 1_000)] {
        gateway.change("d0", |it| it.ranks[0].prefills = Some(seam_engines::Prefills { prompts, tokens, ms }));
    }
    assert_eq!(rate(&mut gateway), "10000");
}
