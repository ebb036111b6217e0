//! A gateway's journal, read with `seamctl`: replay, other rules, the exported trace, and what it must not hold.

mod agreement;
mod incident;
mod post_mortem;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use seam_router::EngineRole::{Both, Decode, Prefill};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::direct::aggregated;
use crate::engines::{Engine, Options, options};
use crate::mesh::{Host, Mesh, PLAIN, end, long, plain, with};
use crate::streams::{OUTPUT_TOKENS, Stream};

/// Runs `seamctl` on a journal, and returns its status, standard output and standard error.
pub(crate) fn seamctl(journal: &Path, words: &str) -> (i32, String, String) {
    let done = Command::new(env!("CARGO_BIN_EXE_seamctl")).args(words.split(' ')).arg(journal).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (done.status.code().unwrap(), text(done.stdout), text(done.stderr))
}

/// The lines of JSON that a successful `seamctl` prints.
fn lines(journal: &Path, words: &str) -> Vec<Value> {
    let (status, out, error) = seamctl(journal, words);
    assert_eq!(status, 0, "{out}{error}");
    out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn setting(journal: &TempDir) -> String {
    format!("journal.dir={}", journal.path().display())
}

fn log_files(journal: &Path) -> Vec<PathBuf> {
    let paths = journal.read_dir().unwrap().map(|entry| entry.unwrap().path());
    BTreeSet::from_iter(paths.filter(|path| path.extension().is_some_and(|it| it == "routing"))).into_iter().collect()
}

/// Checks that every step replays as recorded, also in a shadow router whose rules are the same. Returns the kinds of
/// the recorded decisions.
fn assert_replays(journal: &Path, requests: usize) -> BTreeSet<String> {
    let report = lines(journal, "replay --verify --json").remove(0);
    let gateway = &report["routing"]["gateways"][0];
    assert_eq!((&report["identical"], &gateway["verified"]), (&json!(true), &gateway["steps"]), "{report}");
    assert_eq!((&gateway["requests"], &gateway["lost"]), (&json!(requests), &json!(0)));
    let same = &lines(journal, "replay --json --set gateway.retries=2")[0]["routing"];
    assert_eq!((&same["requests"], &same["outcomes"][1]["differ"]), (&json!(requests), &json!(0)), "{same}");
    let kind = |line: &Value| match &line["entry"]["decision"] {
        Value::Object(named) => named.keys().next().unwrap().clone(),
        unit => unit.as_str().unwrap().to_owned(),
    };
    lines(journal, "journal cat --part routing --said").iter().map(kind).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_moves_and_rejections_replay_as_recorded_across_files() {
    let journal = TempDir::new().unwrap();
    let slow = Options { token_time: Duration::from_millis(20), output_tokens: OUTPUT_TOKENS, ..options() };
    let [p0, d0, d1] = [(); 3].map(|()| Engine::start(slow.clone()).unwrap());
    let settings = [&setting(&journal), "journal.max_age=1s"];
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &settings).await;
    let mut requests = 0;
    // Go on until a later file begins with a snapshot of a router that has served requests.
    while requests < 4 || log_files(journal.path()).len() < 3 {
        d0.set_faults(|faults| faults.error_status = (requests < 2).then_some(500));
        assert_eq!(gateway.ask_with(&[("x-session-id", "s")], &plain(requests)).await.status, 200);
        requests += 1;
    }
    assert_eq!(gateway.ask(PLAIN, &json!({"model": "tiny", "prompt": "a", "max_tokens": 2})).await.status, 200);
    assert_eq!(gateway.ask("/generate", &json!({"text": "only SGLang has this route"})).await.status, 404);
    let body = with(plain(requests), &json!({"stream": true, "max_tokens": OUTPUT_TOKENS}));
    let mut stream = Stream::begin(&gateway, &body).await;
    let is_on_d0 = stream.events()[0]["system_fingerprint"].as_str().unwrap().ends_with(d0.name());
    let (origin, other) = if is_on_d0 { (&d0, &d1) } else { (&d1, &d0) };
    origin.kill().await;
    other.set_faults(|faults| faults.slow = 0.0);
    stream.assert_unbroken().await;
    gateway.ends().await;

    let kinds = assert_replays(journal.path(), requests + 3);
    for kind in ["prefill", "decode", "aggregated", "reject", "move"] {
        assert!(kinds.contains(kind), "{kind}: {kinds:?}");
    }
    let last = lines(journal.path(), "journal export --model tiny").pop().unwrap();
    assert_eq!(last["output_length"], OUTPUT_TOKENS, "a moved stream counts once, with all its tokens");

    let files = log_files(journal.path());
    assert_eq!(seamctl(&files[1], "replay --verify").0, 0, "a file replays alone");
    let newest = std::fs::read(files.last().unwrap()).unwrap();
    std::fs::write(files.last().unwrap(), &newest[..newest.len() - 3]).unwrap();
    let (status, out, _) = seamctl(journal.path(), "replay --verify");
    assert!(status == 0 && out.contains("torn at byte"), "{out}");
    std::fs::remove_file(&files[1]).unwrap();
    let mut first = std::fs::read(&files[0]).unwrap();
    *first.last_mut().unwrap() ^= 1;
    std::fs::write(&files[0], first).unwrap();
    for command in ["replay --verify", "journal verify", "journal cat", "journal export"] {
        let (status, out, error) = seamctl(journal.path(), command);
        assert!(status == 1 && (out + &error).contains("000000.routing"), "{command}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_tries_other_weights_from_a_file_or_a_flag() {
    let (journal, folder) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let [first, second] = [(); 2].map(|()| Engine::start(aggregated()).unwrap());
    let settings = [&setting(&journal), "gateway.cost.session=1h"];
    let gateway = Host::direct(&[(&first, Both), (&second, Both)], &settings).await;
    for _ in 0..4 {
        let body = json!({"model": "tiny", "messages": [{"role": "user", "content": "a"}], "max_tokens": 2});
        assert_eq!(gateway.ask_with(&[("x-session-id", "s")], &body).await.status, 200);
    }
    gateway.ends().await;
    let file = folder.path().join("cost.toml");
    std::fs::write(&file, "[gateway.cost]\nsession = '0s'").unwrap();
    for flags in [format!("--config {}", file.display()), "--set gateway.cost.session=0s".to_owned()] {
        let outcomes = &lines(journal.path(), &format!("replay --json {flags}"))[0]["routing"]["outcomes"];
        let engines = |outcome: usize| outcomes[outcome]["responses"].as_object().unwrap().len();
        assert_eq!((engines(0), engines(1)), (1, 2), "{outcomes}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_with_agents_replays_and_is_routed_again_by_other_rules() {
    let (mut mesh, journal) = (Mesh::new(), TempDir::new().unwrap());
    let hosts = [mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await, mesh.host("d1", "decode").await];
    let gateway = mesh.gateway_with("g0", &format!("[journal]\ndir = {:?}", journal.path())).await;
    gateway.knows(3).await;
    for number in 0..10 {
        assert_eq!(gateway.ask(PLAIN, &plain(number)).await.status, 200);
    }
    end(hosts.into_iter().chain([gateway])).await;
    assert_replays(journal.path(), 10);
    let outcomes = |flags: &str| {
        let outcomes = &lines(journal.path(), &format!("replay --json {flags}"))[0]["routing"]["outcomes"];
        (outcomes[0]["split"].clone(), outcomes[1].clone())
    };
    let (recorded_split, unsplit) = outcomes("--set gateway.local_below_tokens=100000");
    assert_eq!([&recorded_split, &unsplit["split"], &unsplit["differ"]], [10, 0, 10]);
    let (_, in_turn) = outcomes("--policy round_robin");
    assert_eq!((&in_turn["split"], &in_turn["responses"]), (&json!(10), &json!({"d0": 5, "d1": 5})));
    let (status, out, _) = seamctl(journal.path(), "replay --set gateway.local_below_tokens=100000");
    assert!(status == 0 && out.contains("10 requests routed again") && out.contains("instead of p0 > d"), "{out}");
    let (status, _, error) = seamctl(journal.path(), "replay --set gateway.polcy=random");
    assert!(status == 2 && error.contains("allowed one of gateway.policy"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_journal_has_no_text_no_key_and_no_hash_that_another_run_repeats() {
    let (engine, mut runs) = (Engine::start(aggregated()).unwrap(), Vec::new());
    for _ in 0..2 {
        let journal = TempDir::new().unwrap();
        let gateway = Host::direct(&[(&engine, Both)], &[&setting(&journal)]).await;
        let headers = [("authorization", "Bearer open-sesame"), ("x-session-id", "my-diary")];
        assert_eq!(gateway.ask_with(&headers, &plain(1)).await.status, 200);
        gateway.ends().await;
        let (_, all, _) = seamctl(journal.path(), "journal cat --snapshots");
        assert!(["ships", "sesame", "diary"].iter().all(|secret| !all.contains(secret)));
        let steps = lines(journal.path(), "journal cat --part routing --said");
        let demand = &steps[0]["entry"]["input"]["Begin"]["demand"];
        let hashes = demand["blocks"]
            .as_array()
            .unwrap()
            .iter()
            .chain(["fingerprint", "client", "session"].map(|it| &demand[it]));
        runs.push(hashes.map(|hash| hash.as_u64().unwrap()).collect::<BTreeSet<_>>());
    }
    assert!(runs[0].len() > 5 && runs[0].is_disjoint(&runs[1]), "{runs:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_exported_trace_has_the_engines_counts_and_the_shared_prefixes() {
    let (journal, engine) = (TempDir::new().unwrap(), Engine::start(aggregated().scale_time(0.0)).unwrap());
    let gateway = Host::direct(&[(&engine, Both)], &[&setting(&journal)]).await;
    // About 1,300 tokens are shared, which fill two blocks of the trace.
    let (shared, mut sizes) = (long(0).repeat(3), Vec::new());
    for (prompt, tokens) in [(format!("{shared}{}", long(1)), 3), (format!("{shared}{}", long(2)), 9), (long(3), 1)] {
        let reply = gateway.ask(PLAIN, &json!({"model": "tiny", "prompt": prompt, "max_tokens": tokens})).await;
        sizes.push([reply.json()["usage"]["prompt_tokens"].clone(), json!(tokens)]);
    }
    let invalid = json!({"model": "tiny", "prompt": "a", "max_tokens": 2, "min_tokens": 5});
    assert_eq!(gateway.ask(PLAIN, &invalid).await.status, 400);
    gateway.ends().await;
    let rows = lines(journal.path(), "journal export");
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| ["input_length", "output_length"].map(|it| row[it].clone()))),
        sizes
    );
    assert_eq!(
        Value::from_iter(rows.iter().map(|row| row["hash_ids"].clone())),
        json!([[0, 1, 2, 3], [0, 1, 4, 5], [6]])
    );
    assert_eq!(rows[0]["timestamp"], 0);
    assert_eq!(seamctl(journal.path(), "journal export --model other").0, 1);
}

#[test]
fn the_first_routing_log_still_opens_whole() {
    assert_opens_whole(Path::new("tests/data/routing-log-1"), 12);
}

#[test]
fn the_routing_log_of_0_4_still_opens_whole() {
    assert_opens_whole(Path::new("tests/data/routing-log-6cb6844"), 12);
}

#[test]
fn the_routing_log_of_0_5_still_opens_whole() {
    let log = Path::new("tests/data/routing-log-e7ad922");
    assert_opens_whole(log, 12);
    let entries = lines(log, "journal cat");
    let transfers = entries.iter().filter(|line| line["entry"]["input"]["Transfer"]["handover"]["bytes"].is_u64());
    assert_eq!(transfers.count(), 12, "an input that the router no longer has is shown as it was stored");
}

/// One of its two pairs turned gray, so it has overdue transfers, test transfers and a copy.
#[test]
fn the_routing_log_of_0_6_still_opens_whole() {
    let log = Path::new("tests/data/routing-log-573ef63");
    assert_opens_whole(log, 12);
    let entries = lines(log, "journal cat");
    let count = |input: &str| entries.iter().filter(|line| line["entry"]["input"].get(input).is_some()).count();
    assert_eq!(["Overdue", "Test", "Hedge"].map(count), [7, 6, 1]);
}

/// One of its two pairs stalled, so it has overdue transfers and test transfers.
#[test]
fn the_routing_log_of_0_7_still_opens_whole() {
    let log = Path::new("tests/data/routing-log-65eda0b");
    assert_opens_whole(log, 16);
    let entries = lines(log, "journal cat");
    let count = |input: &str| entries.iter().filter(|line| line["entry"]["input"].get(input).is_some()).count();
    assert_eq!(["Overdue", "Test"].map(count), [13, 19]);
}

/// It has split and aggregated requests on vLLM and SGLang, retries, a hedged copy, drains, moved streams, a killed
/// engine and an engine with wrong output.
#[test]
fn the_routing_log_of_0_8_still_opens_whole() {
    let log = Path::new("tests/data/routing-log-2743c37");
    assert_opens_whole(log, 45);
    let entries = lines(log, "journal cat --snapshots");
    assert_eq!(entries.len(), 948);
    let expected = [("Begin", 46), ("Checked", 61), ("Continue", 3), ("Hedge", 1), ("Peer", 68), ("Status", 298)];
    for (input, count) in expected {
        let found = entries.iter().filter(|line| line["entry"]["input"].get(input).is_some()).count();
        assert_eq!(found, count, "{input}");
    }
}

fn assert_opens_whole(log: &Path, requests: usize) {
    let files = &lines(log, "journal verify --json")[0]["files"];
    assert!(files.as_array().unwrap().iter().all(|file| file["state"] == "sound"), "{files}");
    assert_eq!(lines(log, "journal export").len(), requests);
    assert_eq!(seamctl(log, "replay --verify").0, 0);
    assert_eq!(lines(log, "replay --json --policy round_robin")[0]["routing"]["requests"], requests);

    let entries = lines(log, "journal cat --snapshots");
    let last = entries.iter().rfind(|line| line["entry"]["kind"] == "snapshot").unwrap();
    let engines = &last["entry"]["snapshot"]["fleet"]["engines"];
    // Up to 0.4 they are a plain list.
    let engines = engines.get("all").unwrap_or(engines);
    assert!(engines[0]["status"]["url"].is_string(), "a snapshot is shown as its build wrote it");
}

#[test]
fn a_command_that_reads_nothing_of_a_routing_log_says_why() {
    let log = Path::new("tests/data/routing-log-1");
    for (flags, start) in
        [("--policy prequal", "nothing was replayed: "), ("--explain nobody", "--explain: no request")]
    {
        let (status, out, error) = seamctl(log, &format!("replay {flags}"));
        assert!(status == 1 && out.is_empty() && error.starts_with(&format!("seamctl: {start}")), "{flags}: {error}");
    }
    assert_eq!(seamctl(log, "replay --policy seam").2, "");

    let empty = TempDir::new().unwrap();
    let (status, _, error) = seamctl(&empty.path().join("missing"), "journal export");
    assert!(status == 2 && error.contains("missing: No such file"), "{error}");
    std::fs::write(empty.path().join(log_files(log)[0].file_name().unwrap()), "").unwrap();
    assert_eq!(lines(empty.path(), "journal verify --json")[0]["files"][0]["state"], "empty");
}
