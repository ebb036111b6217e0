//! The KV memory of endpoints: what is in use, and what is offloaded.

use super::*;

/// An engine whose GPU holds about two [`long`] prompts.
fn offloading(offload_tokens: Option<u64>) -> EngineStatus {
    let mut status = worker();
    status.load.max_sessions = 0;
    status.load.kv_tokens = 2_000;
    status.load.kv_tokens_free = 2_000;
    let mut status = ranked(status, 0..1);
    status.ranks[0].offload_tokens = offload_tokens;
    status
}

/// Serves a prompt for which the engine reports `cached_tokens` cache hits. Returns the router's explanation of why it
/// chose that engine.
fn serve(gateway: &mut Gateway, letter: char, cached_tokens: u64) -> String {
    let (request, _) = gateway.stream(&long(letter), 0);
    gateway.send(Input::Usage(request, Usage { prompt_tokens: 1_000, cached_tokens: Some(cached_tokens) }));
    gateway.end(request).attempts.remove(0).decode_why
}

fn is_listed(gateway: &Gateway, letter: char) -> bool {
    serve(&mut gateway.clone(), letter, 0).contains("960 of 1000 cached")
}

#[test]
fn an_offloaded_prefix_is_cheaper_than_computing_and_dearer_than_one_in_the_gpu() {
    let mut gateway = Gateway::direct([("w0", offloading(Some(10_000)))]);
    let cold = serve(&mut gateway, 'a', 0);
    ('b'..='f').for_each(|letter| _ = serve(&mut gateway, letter, 0));
    let offloaded = serve(&mut gateway, 'a', 960);
    let in_gpu = serve(&mut gateway, 'a', 960);
    assert!(cold.contains(": 523 ms = compute 100 + cache 400 + stall 3 + batch 20,"), "{cold}");
    assert!(offloaded.contains(": 64 ms = compute 4 + cache 16 + offload 24 + batch 20,"), "{offloaded}");
    assert!(in_gpu.contains(": 40 ms = compute 4 + cache 16 + batch 20,"), "{in_gpu}");
}

#[test]
fn a_conversation_returns_to_the_engine_that_has_offloaded_it() {
    for (offload_tokens, expected) in [(Some(10_000), "aggregated w0"), (None, "aggregated w1")] {
        let mut gateway = Gateway::direct([("w0", offloading(offload_tokens))]);
        ('a'..='f').for_each(|letter| _ = serve(&mut gateway, letter, 0));
        gateway.poll("w1", offloading(offload_tokens));
        gateway.begin(&long('a'), expected);
    }
}

#[test]
fn the_size_of_an_unreported_cache_follows_the_engines_hits() {
    for (offload_tokens, grows) in [(Some(0), true), (Some(2_000), false), (None, false)] {
        let mut gateway = Gateway::direct([("w0", offloading(offload_tokens))]);
        ('a'..='e').for_each(|letter| _ = serve(&mut gateway, letter, 0));
        ('a'..='c').for_each(|letter| _ = serve(&mut gateway, letter, 960));
        ('f'..='i').for_each(|letter| _ = serve(&mut gateway, letter, 0));
        assert_eq!(is_listed(&gateway, 'f'), grows, "{offload_tokens:?}");
    }
}

#[test]
fn misses_shrink_a_cache_that_was_assumed_too_large() {
    let mut gateway = Gateway::direct([("w0", offloading(Some(0)))]);
    ('a'..='k').for_each(|letter| _ = serve(&mut gateway, letter, 960));
    ('l'..='s').for_each(|letter| _ = serve(&mut gateway, letter, 0));
    assert!(is_listed(&gateway, 'l'));
    ['q', 'p', 'o'].into_iter().for_each(|letter| _ = serve(&mut gateway, letter, 0));
    assert!(!is_listed(&gateway, 'n') && is_listed(&gateway, 'r'));
    ('t'..='z').for_each(|letter| _ = serve(&mut gateway, letter, 0));
    assert!(!is_listed(&gateway, 't'));
}

#[test]
fn a_few_long_contexts_cost_more_than_more_short_ones() {
    let busy = |running, used_tokens: u64| {
        let mut status = unlimited(worker());
        status.load.running = running;
        status.load.kv_tokens_free = status.load.kv_tokens - used_tokens;
        status
    };
    let mut gateway = Gateway::direct([("w0", busy(2, 200_000)), ("w1", busy(12, 12_000))]);
    assert_eq!(gateway.route(&short()), "aggregated w1");
}

#[test]
fn a_prefix_that_is_shorter_than_the_engines_blocks_is_no_miss() {
    for (block_size, hit_alignment, is_kept) in [("784", None, true), ("16", Some(1_536), true), ("16", None, false)] {
        let mut status = offloading(None);
        status.pairing.facts.insert("block_size".to_owned(), block_size.to_owned());
        status.ranks[0].hit_alignment = hit_alignment;
        let mut gateway = Gateway::direct([("w0", status)]);
        "abbbb".chars().for_each(|letter| _ = serve(&mut gateway, letter, 0));
        assert_eq!(is_listed(&gateway, 'a'), is_kept, "{block_size}, {hit_alignment:?}");
    }
}
