//! `seamctl check` on engines that have no gateway.

use std::process::Command;
use std::sync::Arc;

use seam_io::net::certs;
use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::engines::{Engine, Engines, Kind, Options, Role, options};
use crate::support::tls_proxy::start_tls_proxy;

/// Returns the status, standard output and standard error.
async fn check(flags: &str) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.arg("check").args(flags.split(' '));
    let done = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    (done.status.code().unwrap(), String::from_utf8(done.stdout).unwrap(), String::from_utf8(done.stderr).unwrap())
}

pub(crate) async fn examine(flags: &str, expected_status: i32) -> Value {
    let (status, out, err) = check(&format!("--json {flags}")).await;
    assert_eq!(status, expected_status, "{out}{err}");
    serde_json::from_str(&out).unwrap()
}

fn urls(engines: &[Arc<Engine>]) -> String {
    Vec::from_iter(engines.iter().map(|engine| engine.url())).join(" ")
}

fn name(engine: &Engine) -> String {
    format!("127.0.0.1-{}", engine.address().port())
}

fn column(report: &Value, pointer: &str) -> Value {
    report["engines"].as_array().unwrap().iter().map(|it| it.pointer(pointer).cloned().unwrap_or_default()).collect()
}

#[track_caller]
fn assert_problem(report: &Value, text: &str) {
    assert!(report["problems"].as_array().unwrap().iter().any(|it| it.as_str().unwrap().contains(text)), "{report:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_slow_failing_and_loading_engines_are_named() {
    let mocks = Engines::default();
    let engines = [1, 1, 2, 1, 1].map(|ranks| mocks.start(Options { ranks, ..aggregated() }));
    let [_, wrong, slow, failing, loading] = &engines;
    wrong.set_faults(|faults| faults.garble = true);
    slow.set_rank_faults(1, |faults| faults.slow = 100.0);
    failing.set_faults(|faults| faults.error_status = Some(500));
    loading.set_faults(|faults| faults.loading = true);
    let report = examine(&format!("--worker-urls {}", urls(&engines)), 1).await;
    assert_eq!(column(&report, "/is_at_fault"), json!([false, true, true, true, true]), "{report:#}");
    assert_problem(&report, &format!("{} gives wrong output: expected", name(wrong)));
    assert_problem(&report, &format!("{} rank 1 is slow", name(slow)));
    assert_problem(&report, &format!("{} is loading", name(loading)));
    assert_eq!(report["gateway_command"], format!("seam-agent --worker-urls {}", engines[0].url()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engines_are_compared_only_within_a_model_and_every_prompt_is_counted() {
    let mocks = Engines::default();
    let usual = Options { max_model_len: Some(8_192), ..aggregated() };
    let odd = Options { max_model_len: Some(4_096), version: Some("0.36.0".to_owned()), ..aggregated() };
    let large = Options { models: vec!["large".to_owned()], kv_tokens: 16_384, ..aggregated().scale_time(40.0) };
    let engines = [usual.clone(), usual, odd, large].map(|options| mocks.start(options));
    let flags = format!("--worker-urls {}", urls(&engines));
    let report = examine(&flags, 0).await;
    let differences = ["context_length 4096 (peers: 8192)", "version 0.36.0 (peers: 0.32.0)"];
    assert_eq!(column(&report, "/differences"), json!([[], [], differences, []]));
    assert_eq!(column(&report, "/output"), json!(["right", "right", "right", "right"]));
    assert_eq!(report["prompts"], engines.iter().map(|engine| engine.trials()).sum::<u64>());
    assert!(report["flags"].to_string().contains("--enable-prompt-token-ids"), "{report:#}");
    assert_eq!(report["gateway_command"], format!("seam-agent {flags}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_is_listed_again_is_examined_once_with_a_note() {
    let engine = Engine::start(aggregated()).unwrap();
    let (url, alias) = (engine.url(), engine.url().replace("127.0.0.1", "localhost"));
    let report = examine(&format!("--worker-urls {url} {url} {alias}"), 0).await;
    assert_eq!(column(&report, "/name"), json!([name(&engine)]));
    for repeated in [url, alias] {
        assert!(report["notes"].to_string().contains(&format!("duplicate engine {repeated}")), "{report:#}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_from_other_clients_is_not_a_fault() {
    let mocks = Engines::default();
    let engines = [(); 2].map(|()| mocks.start(aggregated().scale_time(10.0)));
    engines[1].set_faults(|faults| (faults.slow, faults.extra_running) = (3.0, 200));
    let report = examine(&format!("--worker-urls {}", urls(&engines)), 0).await;
    assert_eq!(column(&report, "/is_busy"), json!([false, true]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_and_a_corrupting_pair_are_told_from_their_engines() {
    for kind in [Kind::Vllm, Kind::Sglang] {
        let mocks = Engines::default();
        let [prefills, decodes] = [Role::Prefill, Role::Decode]
            .map(|role| [(); 2].map(|()| mocks.start(Options { kind, role, ..options() })));
        decodes[0].set_faults(|faults| faults.slow_fetch_ms = [(prefills[0].name().to_owned(), 600)].into());
        decodes[1].set_faults(|faults| faults.corrupt_fetch = [prefills[1].name().to_owned()].into());
        let report = examine(&format!("--prefill {} --decode {}", urls(&prefills), urls(&decodes)), 1).await;
        assert_eq!(column(&report, "/is_at_fault"), json!([false, false, false, false]), "{report:#}");
        assert_eq!(report["pairs"].as_array().unwrap().len(), 4);
        assert_problem(&report, &format!("transfers from {} to {} are slow", name(&prefills[0]), name(&decodes[0])));
        assert_problem(&report, &format!("from {} to {} give wrong output", name(&prefills[1]), name(&decodes[1])));
        mocks.assert_all_kv_is_fetched().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_engine_with_a_key_and_a_ca_is_examined_and_its_key_is_not_printed() {
    let engine = Engine::start(Options { api_key: Some("sesame".to_owned()), ..aggregated() }).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let proxy = start_tls_proxy(dir.path(), engine.address()).await;
    let flags = format!("--worker-urls https://{}", proxy.address);
    assert_problem(&examine(&flags, 1).await, "--set engine.ca=FILE");
    let flags = format!("{flags} --set engine.ca={}", dir.path().join(certs::CA_CERT).display());
    assert_problem(&examine(&flags, 1).await, "--set engine.token_file=FILE");
    let flags = format!("{flags} --api-key sesame");
    let (status, out, err) = check(&flags).await;
    assert!(status == 0 && out.contains("found no problem") && out.contains("Without a peer"), "{out}{err}");
    assert!(out.ends_with("add --set gateway.output_check=observe.\n"), "{out}");
    assert!(err.contains("Checking their output") && !(out + &err).contains("sesame"));

    engine.set_faults(|faults| faults.garble = true);
    assert_eq!(column(&examine(&flags, 1).await, "/output"), json!(["doubtful"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engines_that_cannot_pair_do_not_pass() {
    let [prefill, decode] = [16, 64].map(|block_tokens| Engine::start(Options { block_tokens, ..options() }).unwrap());
    let report = examine(&format!("--prefill {} --decode {}", prefill.url(), decode.url()), 1).await;
    assert_problem(&report, "no compatible partner");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_too_slow_to_be_timed_in_full_is_found_by_its_metrics() {
    let mocks = Engines::default();
    let engines = [(); 2].map(|()| mocks.start(aggregated()));
    engines[1].set_faults(|faults| faults.slow = 400.0);
    let report = examine(&format!("--within 10s --worker-urls {}", urls(&engines)), 1).await;
    assert_problem(&report, &format!("{} is slow", name(&engines[1])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_never_answers_does_not_pass_at_the_time_limit() {
    let engine = Engine::start(aggregated()).unwrap();
    engine.set_faults(|faults| faults.stall = true);
    examine(&format!("--within 10s --worker-urls {}", engine.url()), 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_flags_are_refused_before_any_request() {
    let engine = Engine::start(aggregated()).unwrap();
    for (flags, expected) in [
        ("--worker-urls URL 8000", "in place of a URL"),
        ("--worker-urls URL --quick", "--quick is for a running gateway"),
        ("--worker-urls URL --ca ca.pem", "--set engine.ca=FILE"),
        ("--worker-urls URL --within 1s", "allowed 10s to 1h"),
        ("--worker-urls URL --kv-connector pigeon", "pigeon"),
        ("--worker-urls URL --set engine.token_file=missing.key", "token_file"),
        ("--within 1m", "no engines are given"),
    ] {
        let (status, _, err) = check(&flags.replace("URL", &engine.url())).await;
        assert!(status == 2 && err.contains(expected), "{flags}: {status} {err}");
    }
    assert_eq!(engine.requests("/version"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_pair_is_compared_with_computing_and_its_connector_is_noted_if_it_is_listed_as_aggregated() {
    let mocks = Engines::default();
    let engines = [(); 2].map(|()| mocks.start(options()));
    let [prefill, decode] = &engines;
    decode.set_faults(|faults| faults.slow_fetch_ms = [(prefill.name().to_owned(), 1_500)].into());
    let report = examine(&format!("--prefill {} --decode {}", prefill.url(), decode.url()), 1).await;
    assert_problem(&report, "are slower than computing the prompt");
    assert!(report["pairs"][0]["gigabytes_per_s"].as_f64().is_some_and(|rate| rate > 0.0), "{report:#}");
    let report = examine(&format!("--worker-urls {}", urls(&engines)), 0).await;
    assert!(report["notes"].to_string().contains("--prefill and --decode"), "{report:#}");
}
