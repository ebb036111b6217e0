#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use toml::{Table, Value};

use super::router_table::{Action, Arity, TOPICS};
use super::*;

fn parse_args<'a>(args: impl IntoIterator<Item = &'a str>) -> Result<Launch, clap::Error> {
    parse(["seam-agent"].into_iter().chain(args).map(OsString::from))
}

fn launch(line: &str) -> Launch {
    parse_args(line.split_whitespace()).unwrap()
}

fn error(line: &str) -> String {
    let error = parse_args(line.split_whitespace()).unwrap_err();
    assert_eq!(error.exit_code(), 2, "{line}");
    error.to_string()
}

/// What `--check` prints.
fn config(launch: &Launch) -> Table {
    launch.source.load().unwrap().to_toml().parse().unwrap()
}

/// Each engine as `ROLE URL [BOOTSTRAP]`.
fn engines(launch: &Launch) -> Vec<String> {
    let line = |engine: &Value| {
        Vec::from_iter(["role", "url", "bootstrap"].into_iter().filter_map(|key| engine.get(key)?.as_str())).join(" ")
    };
    config(launch)["engines"].as_array().unwrap().iter().map(line).collect()
}

#[test]
fn the_clap_definition_is_valid_and_has_no_duplicate_flags() {
    Cli::command().args(router_flags::table_args()).debug_assert();
    let command = Cli::command().args(router_flags::table_args());
    let mut names: Vec<_> = command.get_arguments().filter_map(clap::Arg::get_long).collect();
    names.sort_unstable();
    assert_eq!(names.windows(2).find(|pair| pair[0] == pair[1]), None);
}

#[test]
fn the_journal_directory_is_taken_as_typed() {
    for dir in ["2026", "true", "a \"b\"\\c"] {
        let launch = parse_args(["--port", "0", "--journal", dir]).unwrap();
        assert_eq!(config(&launch)["journal"]["dir"].as_str(), Some(dir));
    }
}

#[test]
fn an_sglang_router_line_works() {
    let launch = launch(
        "--pd-disaggregation --mini-lb --prefill http://p0:30000 8998 --prefill http://p1:30000 none \
         --prefill http://p2:30000 --decode http://d0:30001 --decode http://d1:30001 --host 0.0.0.0 --port 8000 \
         --policy cache_aware --dp-aware --disable-health-check --health-check-interval-secs 600 \
         --request-timeout-secs 3600 --max-concurrent-requests -1 --disable-circuit-breaker --prometheus-port 29001 \
         --request-id-headers x-a x-b --backend sglang --history-backend=none",
    );
    let expected = [
        "prefill http://p0:30000 http://p0:8998",
        "prefill http://p1:30000",
        "prefill http://p2:30000",
        "decode http://d0:30001",
        "decode http://d1:30001",
    ];
    assert_eq!(engines(&launch), expected);
    assert_eq!(config(&launch)["gateway"]["bind"], "0.0.0.0:8000".into());
    assert_eq!(config(&launch)["metrics"]["bind"], "0.0.0.0:29001".into());
    let ignored: Vec<_> = launch.warnings.iter().map(|line| line.split_once(':').unwrap().0).collect();
    let expected = [
        "ignoring --policy cache_aware",
        "ignoring --health-check-interval-secs, --disable-health-check",
        "ignoring --disable-circuit-breaker",
        "ignoring --request-timeout-secs",
        "ignoring --max-concurrent-requests",
        "ignoring --request-id-headers",
    ];
    assert_eq!(ignored, expected);
}

#[test]
fn a_vllm_router_line_works() {
    let launch = launch(
        "--vllm-pd-disaggregation --policy round_robin --prefill http://p0:8000 --decode http://d0:8000 \
         --kv-connector mooncake --intra-node-data-parallel-size 8 --disable-retries --log-level WARNING \
         --host localhost --port 30000 --prometheus-host ::1 --max-payload-size 536870912",
    );
    let config = config(&launch);
    assert_eq!(config["gateway"]["max_body"], "512MiB".into());
    assert_eq!(config["gateway"]["bind"], "127.0.0.1:30000".into());
    assert_eq!(config["gateway"]["policy"], "round_robin".into());
    assert_eq!(config["gateway"]["retries"], 0.into());
    assert_eq!(config["metrics"]["bind"], "[::1]:29000".into());
    assert_eq!(config["engines"][1]["connector"], "mooncake".into());
    assert_eq!(launch.log_level, Some(log::Level::Warn));
    assert!(matches!(&launch.warnings[..], [only] if only.contains("round_robin")), "{:?}", launch.warnings);
}

#[test]
fn a_replaced_policy_of_one_leg_overrides_the_general_one() {
    let launch = launch("--port 1 --policy random --prefill-policy cache_aware --decode-policy power_of_two");
    let gateway = &config(&launch)["gateway"];
    assert_eq!((&gateway["policy"], &gateway["prefill_policy"]), (&"random".into(), &"seam".into()));
    assert_eq!(launch.warnings.len(), 2);
}

#[test]
fn equals_signs_underscores_and_repeats_work() {
    let launch = launch(
        "--worker_urls=http://a_b:1 http://c:2 --prefill=http://p:3 9 --port 1 --port=2 --retry_max_retries=3 \
         --policy random --policy=round-robin --host=[::1] --allow_worker_changes --set=gateway.local_below_tokens=7",
    );
    assert_eq!(engines(&launch), ["both http://a_b:1", "both http://c:2", "prefill http://p:3 http://p:9"]);
    let gateway = &config(&launch)["gateway"];
    assert_eq!((&gateway["bind"], &gateway["policy"]), (&"[::1]:2".into(), &"round_robin".into()));
    assert_eq!((&gateway["allow_worker_changes"], &gateway["local_below_tokens"]), (&true.into(), &7.into()));
}

#[test]
fn set_overrides_the_flags_of_other_routers() {
    let launch = launch("--set gateway.retries=3 --disable-retries");
    assert_eq!(config(&launch)["gateway"]["retries"], 3.into());
}

#[test]
fn urls_are_read_as_people_type_them() {
    let args = ["--decode", "http://a:1/", "b:2/v1,https://c/v1/,", " [::1]:4\nd:5 ", "--prefill", "p:1 7,q:1,r:1 8"];
    let launch = parse_args(args).unwrap();
    let expected = [
        "decode http://a:1",
        "decode http://b:2",
        "decode https://c:443",
        "decode http://[::1]:4",
        "decode http://d:5",
        "prefill http://p:1 http://p:7",
        "prefill http://q:1",
        "prefill http://r:1 http://r:8",
    ];
    assert_eq!((engines(&launch), launch.warnings), (expected.map(String::from).into(), vec![]));
}

#[test]
fn the_first_entry_of_a_duplicate_url_wins() {
    assert_eq!(engines(&launch("--decode a:1 --worker-urls http://a:1/v1")), ["decode http://a:1"]);
}

#[test]
fn a_malformed_url_is_a_warning_if_other_engines_remain() {
    for (flag, cause) in [
        ("--decode gpu-0", "without a scheme or a port"),
        ("--decode http//gpu-0:1", "without a scheme or a port"),
        ("--decode gpu-0:80000", "1 to 65535"),
        ("--decode ftp://gpu-0:1", "allowed http://"),
        ("--decode grpc://gpu-0:1", "gRPC is not supported"),
        ("--decode http://gpu-0:1@3", "names a rank"),
        ("--decode ftp://me:hunter2@gpu-0:1", "a user or a password"),
        ("--decode http://gpu-0:1?key=hunter2", "with a query"),
        ("--prefill 8998", "in place of a URL"),
        ("--prefill gpu-0:1 99999", "the bootstrap port 99999"),
        ("--prefill gpu-0 8998", "without a scheme or a port"),
    ] {
        let launch = launch(&format!("--decode d:1 --prefill p:1 {flag}"));
        assert_eq!(engines(&launch), ["decode http://d:1", "prefill http://p:1"], "{flag}");
        assert_eq!(launch.warnings.len(), 1, "{flag}");
        for message in [&launch.warnings[0], &error(&format!("--port 1 {flag}"))] {
            assert!(message.contains(cause) && !message.contains("hunter2"), "{message}");
        }
    }
}

#[test]
fn prefill_engines_without_a_decode_engine_get_a_warning() {
    assert!(launch("--prefill p:1").warnings[0].contains("--decode URL"));
}

#[test]
fn a_command_line_with_nothing_to_run_shows_the_examples() {
    for line in ["", "--check", "--worker-urls", "--policy random"] {
        assert!(error(line).contains(EXAMPLES), "{line}");
    }
    assert!(!launch("--port 8000 --worker-urls").source.has_engines());
    assert_eq!(launch("--config a.toml --check").source.file, Some("a.toml".into()));
}

#[test]
fn bad_usage_names_the_cause() {
    for (flags, cause) in [
        ("--no-such-flag", "--no-such-flag"),
        ("--policy fastest", "round_robin"),
        ("--kv-connector moriio", "unsupported connector"),
        ("--host gpu-0", "an IP address"),
        ("--set gateway.wait", "KEY=VALUE"),
        ("--cache-threshold", "--cache-threshold"),
        ("--dp-aware stray", "stray"),
        ("--backend anthropic", "unsupported --backend"),
        ("--history-backend memory", "unsupported --history-backend"),
    ] {
        let message = error(&format!("--port 1 {flags}"));
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn every_flag_in_the_table_is_handled_as_its_topic_says() {
    for topic in TOPICS {
        for (name, arity) in topic.flags {
            let values = match arity {
                Arity::Switch => "",
                Arity::One => "hunter2",
                Arity::List => "hunter2 hunter2",
            };
            let line = format!("--{name} {values} --worker-urls a:1");
            match topic.action {
                Action::Accept => assert!(launch(&line).warnings.is_empty(), "{line}"),
                Action::Ignore { instead } => {
                    assert_eq!(launch(&line).warnings, [format!("ignoring --{name}: {instead}")]);
                }
                Action::Reject { advice, .. } => {
                    assert_eq!(error(&line), format!("error: unsupported --{name}: {advice}\n"));
                }
            }
        }
    }
}

#[test]
fn all_unsupported_flags_are_reported_at_once_without_their_values() {
    for key in ["--tenant-api-key=hunter2", "--tenant_api_key hunter2", "--api-key a hunter2"] {
        let message = error(&format!("--port 1 {key} --chat-template t"));
        assert_eq!(message.lines().count(), 2, "{message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
}

#[test]
fn the_api_key_is_never_shown() {
    for key in ["--api-key=hunter2", "--api_key hunter2", "--api-key --hunter2"] {
        let config = launch(&format!("--worker-urls a:1 {key}")).source.load().unwrap();
        assert!(config.warnings.is_empty(), "{:?}", config.warnings);
        assert!(!format!("{config:?}{}", config.to_toml()).contains("hunter2"));
    }
    for flags in ["--api-key hunter2 --set gateway.token_file=/keys", "--api-key=hunter2"] {
        assert!(launch(&format!("--worker-urls a:1 {flags}")).source.load().unwrap().warnings.is_empty(), "{flags}");
    }
    assert!(error("--port 1 --api-key=").contains("found an empty key"));
    assert!(!error("--port 1 --api-key hunter2ä").contains("hunter2"));
}

#[test]
fn any_queue_timeout_starts_and_a_positive_one_sets_the_wait() {
    let wait =
        |flags: &str| launch(&format!("--port 1 {flags}")).source.load().unwrap().gateway.as_ref().unwrap().wait();
    for (value, seconds) in [("60", 60), ("7200", 7_200), ("0.5", 1), ("18446744073709551615", 86_400)] {
        assert_eq!(wait(&format!("--queue-timeout-secs {value}")).as_secs(), seconds);
    }
    for flag in ["--queue-timeout-secs 0", "--queue-timeout-secs -1", "--request-timeout-secs 1"] {
        assert_eq!((wait(flag), launch(&format!("--port 1 {flag}")).warnings.len()), (wait(""), 1), "{flag}");
    }
}

#[test]
fn a_stop_has_a_time_limit_only_if_one_is_set() {
    for (flags, seconds) in [
        ("", None),
        ("--shutdown-grace-period-secs 180", Some(180)),
        ("--shutdown-grace-period-secs 0", Some(0)),
        ("--shutdown-grace-period-secs 18446744073709551615", Some(86_400)),
        ("--set gateway.drain=5m --shutdown-grace-period-secs 180", Some(300)),
    ] {
        let launch = launch(&format!("--port 1 {flags}"));
        let drain = launch.source.load().unwrap().gateway.as_ref().unwrap().drain;
        assert_eq!((drain.map(|limit| limit.as_secs()), launch.warnings.len()), (seconds, 0), "{flags}");
    }
}

const ON_LOOPBACK: &str = "--secret-file /s --set mesh.bind=127.0.0.1:7981";

#[test]
fn an_agent_beside_an_engine_starts_from_flags_only() {
    for (role, engine, node_role, expected) in [
        ("prefill", "127.0.0.1:8000 8998", "prefill", "prefill http://127.0.0.1:8000 http://127.0.0.1:8998"),
        ("decode", "http://127.0.0.1:8000/v1", "decode", "decode http://127.0.0.1:8000"),
        ("both", "http://127.0.0.1:8000", "decode", "both http://127.0.0.1:8000"),
    ] {
        let launch = launch(&format!("--role {role} --engine={engine} --seed a,b:1 c --seed d {ON_LOOPBACK}"));
        let config = config(&launch);
        assert_eq!(engines(&launch), [expected]);
        assert_eq!(config["node"]["roles"], vec![node_role].into());
        assert_eq!(config["mesh"]["seeds"], vec!["a", "b:1", "c", "d"].into());
        assert_eq!(config["tls"]["secret_file"], "/s".into());
        assert!(!config.contains_key("gateway"));
    }
}

#[test]
fn an_agent_without_an_engine_starts_from_flags_only() {
    let flags = "--rail mock --name d0 --address 127.0.0.2 --secret-file /s";
    let decode = config(&launch(&format!("--role decode {flags} --set arena.size=1GiB")));
    assert_eq!(decode["node"]["name"], "d0".into());
    assert_eq!(decode["mesh"]["bind"], "127.0.0.2:7981".into());
    assert_eq!(decode["api"]["bind"], "127.0.0.2:7980".into());
    assert_eq!(decode["rails"][0]["backend"], "mock".into());
    assert_eq!(decode["rails"][0]["bind"], "127.0.0.2:8981".into());
    assert_eq!(decode["arena"]["path"], "/dev/shm/seam-d0".into());
    assert_eq!(decode["decode"]["kv_bytes"], "1GiB".into());
    let prefill = config(&launch(&format!("--role prefill {flags} --address 192.0.2.1")));
    assert_eq!(prefill["api"]["bind"], "127.0.0.1:7980".into(), "the API stays on loopback");
    assert!(!prefill.contains_key("decode") && !prefill.contains_key("gateway"));
}

#[test]
fn incomplete_mesh_flags_name_what_is_missing() {
    for (line, cause) in [
        ("--role decode", "--role needs --engine URL"),
        ("--engine a:1", "--engine needs --role"),
        ("--role decode --engine gpu-0", "--engine: found"),
        ("--role gateway --engine a:1", "prefill, decode, both"),
        ("--role decode --engine a:1 --port 1", "--port is for a gateway"),
        ("--role decode --engine a:1 --worker-urls b:1", "--worker-urls is for a gateway"),
        ("--rail mock", "--role"),
        ("--role both --rail mock", "allowed prefill or decode"),
        ("--role decode --rail tcp", "one of quic, mock"),
        ("--role decode --rail mock --engine a:1", "cannot be used with"),
        ("--seed ,", "--seed: found an empty value"),
    ] {
        assert!(error(line).contains(cause), "{}", error(line));
    }
    let secret = seam_io::net::secret::Secrets::generate().unwrap();
    for (line, cause) in [
        ("--role decode --engine a:1".to_owned(), "--secret-file FILE or set SEAM_SECRET"),
        ("--seed a".to_owned(), "--secret-file FILE or set SEAM_SECRET"),
        (format!("{ON_LOOPBACK} --seed http://a"), "mesh.seeds[0]: found"),
        (format!("{ON_LOOPBACK} --set tls.dev=true"), "only one kind of credentials"),
        (format!("{ON_LOOPBACK} --set engine_tls.cert=/c"), "only one of cert and key"),
        (format!("{ON_LOOPBACK} --set gateway.forward=['/admin/*']"), "opens nothing, because `admin`"),
        (format!("{ON_LOOPBACK} --set tls.renew_every=13h"), "allowed 1s to 12h"),
        (format!("{ON_LOOPBACK} --secret-file {secret}"), "found a secret, allowed the path of a file"),
        (format!("{ON_LOOPBACK} --secret-file KEY={secret},x"), "found a secret, allowed the path of a file"),
    ] {
        let message = launch(&line).source.load().unwrap_err().to_string();
        assert!(message.contains(cause) && !message.contains(&secret), "{message}");
    }
}

#[test]
fn a_blind_policy_says_what_it_turns_off() {
    let warnings = launch("--port 1 --policy round_robin --decode-policy seam").warnings;
    assert!(matches!(&warnings[..], [only] if only.starts_with("--policy round_robin turns off routing by load")));
}
