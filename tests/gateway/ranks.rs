//! Data-parallel ranks: each leg names one, and each has its own cache and health.

use seam_router::EngineRole::{Both, Decode, Prefill};
use serde_json::{Value, json};

use crate::direct::{aggregated, serves};
use crate::engines::{Connector, Engine, Engines, Kind, Options, Role, options};
use crate::mesh::{Host, Mesh, NO_CHECKS, NO_CHECKS_TOML, end, long, plain};
use crate::support::common::until;

const CONVERSATIONS: usize = 8;

fn ranked(options: Options) -> Options {
    Options { ranks: 4, prefix_cache: true, ..options }
}

fn turn(conversation: usize, number: usize) -> Value {
    let message = |at| json!({"role": (["user", "assistant"][at % 2]), "content": long(conversation * 10 + at)});
    json!({"model": "tiny", "max_tokens": 4, "messages": Vec::from_iter((0..=2 * number).map(message))})
}

/// Second turns arrive in a different order from the first, so round robin over the ranks would miss the cache.
/// The output check must be off, because the ranks' counters would include its requests and cache hits.
async fn second_turns_hit_the_cache(gateway: &Host, engine: &Engine) {
    for conversation in 0..CONVERSATIONS {
        serves(gateway, &turn(conversation, 0)).await;
        // A poll during the request would count it as load, and break the next tie.
        gateway.await_idle().await;
    }
    assert!(engine.counters().iter().all(|rank| rank.requests == 2), "{:?}", engine.counters());
    let cached = || engine.counters().iter().map(|rank| rank.cached_tokens).sum::<u64>();
    for conversation in (0..CONVERSATIONS).rev() {
        let before = cached();
        serves(gateway, &turn(conversation, 1)).await;
        assert!(cached() - before > 400, "conversation {conversation}: {:?}", engine.counters());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversations_stay_on_their_rank_in_a_pool() {
    // The ranks of a second node of a hybrid deployment have global numbers, and are selected by local ones.
    for (kind, first_rank) in [(Kind::Vllm, 0), (Kind::Vllm, 4), (Kind::Sglang, 0)] {
        let engine = Engines::default().start(Options { kind, first_rank, ..ranked(aggregated()) });
        let gateway = Host::direct(&[(&engine, Both)], &[NO_CHECKS]).await;
        assert_eq!(gateway.engines().await[0].ranks[0].rank as usize, first_rank);
        second_turns_hit_the_cache(&gateway, &engine).await;
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rust_frontend_gets_global_ranks_and_no_advice_that_would_stop_it() {
    let engine = Engines::default().start(Options { rust_frontend: true, first_rank: 4, ..ranked(aggregated()) });
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    until("its limit is named", async || gateway.engines().await[0].detail.ends_with("with the default frontend"))
        .await;
    for number in 0..4 {
        serves(&gateway, &plain(number)).await;
    }
    let named =
        engine.newest().into_iter().map(|seen| seen.headers["x-data-parallel-rank"].to_str().unwrap().to_owned());
    let named = Vec::from_iter(named);
    assert!(named.len() == 4 && named.iter().all(|rank| ("4"..="7").contains(&rank.as_str())), "{named:?}");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversations_stay_on_their_prefill_rank_with_every_connector() {
    for (kind, connector, setting) in [
        (Kind::Vllm, Connector::Nixl, "engine.connector=nixl"),
        (Kind::Vllm, Connector::Mooncake, "engine.connector=mooncake"),
        (Kind::Sglang, Connector::Nixl, "engine.kind=sglang"),
    ] {
        let engines = Engines::default();
        let start = |role| engines.start(Options { kind, connector, role, ..ranked(options()) });
        let (p0, d0) = (start(Role::Prefill), start(Role::Decode));
        let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode)], &[setting, NO_CHECKS]).await;
        second_turns_hit_the_cache(&gateway, &p0).await;
        assert!(d0.counters().iter().all(|rank| rank.requests > 0), "{setting}: {:?}", d0.counters());
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_report_ranks_and_divide_the_session_limit() {
    let mut mesh = Mesh::new();
    let p0 = mesh.host_with("p0", "prefill", ranked(options()), "").await;
    let d0 = mesh.host_with("d0", "decode", ranked(options()), "[decode]\nmax_sessions = 10").await;
    let gateway = mesh.gateway_with("g0", NO_CHECKS_TOML).await;
    gateway.knows(2).await;
    let decode = gateway.engines().await.into_iter().find(|engine| engine.name.as_str() == "d0").unwrap();
    assert_eq!(Vec::from_iter(decode.ranks.iter().map(|rank| rank.max_sessions)), [3, 3, 2, 2]);
    second_turns_hit_the_cache(&gateway, p0.engine()).await;
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_and_a_stuck_rank_are_avoided_while_their_siblings_serve() {
    let engine = Engines::default().start(ranked(aggregated()));
    let gateway = Host::direct(&[(&engine, Both)], &["engine.stuck_after=2s"]).await;
    engine.set_rank_faults(1, |faults| faults.error_status = Some(500));
    engine.set_rank_faults(2, |faults| faults.stall = true);
    for number in 0..16 {
        serves(&gateway, &plain(number)).await;
    }
    let conditions = async || Vec::from_iter(gateway.engines().await[0].ranks.iter().map(|rank| rank.condition()));
    until("the healthy ranks are up", async || matches!(conditions().await[..], ["up", _, _, "up"])).await;
    let ranks = Vec::from_iter(engine.newest().iter().filter_map(|seen| seen.rank));
    assert_eq!(ranks.iter().filter(|rank| [0, 3].contains(rank)).count(), 16, "{ranks:?}");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_gateway_selects_ranks_and_only_where_the_engine_obeys() {
    let engine = Engines::default().start(ranked(aggregated()));
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    assert_eq!(gateway.ask_with(&[("x-data-parallel-rank", "9")], &plain(0)).await.status, 200);
    assert_eq!(engine.newest().last().unwrap().headers["x-data-parallel-rank"], "0");
    let reply = gateway.ask("/v1/responses", &json!({"model": "tiny", "input": long(1)})).await;
    assert!(reply.status == 200 && !engine.newest().last().unwrap().headers.contains_key("x-data-parallel-rank"));
    assert!(gateway.record(&reply).await.tries[0].decode_why.contains("the engine picks the rank"));
    gateway.ends().await;
}
