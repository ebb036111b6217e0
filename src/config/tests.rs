use seam_router::EngineRole;
use seam_router::Policy;

use super::*;

const GATEWAY: &str = "node = {name = 'g', roles = ['router']}\ntls.dev = true\n[gateway]\n";
const DECODE_HOST: &str = "node = {name = 'd0', roles = ['decode']}\ntls.dev = true\n";

fn entry(url: &str, more: &str) -> String {
    format!("[[engines]]\nurl = '{url}'\n{more}\n")
}

fn names(specs: &[EngineSpec]) -> Vec<&str> {
    specs.iter().map(|spec| spec.name.as_str()).collect()
}

fn flags(settings: &[&str]) -> ConfigSource {
    let mut source = ConfigSource::default();
    source.add_engine(&"http://gpu-0:8000".parse().unwrap(), EngineRole::Prefill, None, Some(9000));
    source.add_engine(&"http://[2001:db8::1]:8000/a/v1".parse().unwrap(), EngineRole::Decode, None, None);
    settings.iter().for_each(|setting| source.set(setting).unwrap());
    source
}

#[test]
fn a_gateway_watches_its_engines_and_writes_them_back() {
    let text = [GATEWAY, "policy = 'random'\n[decode]\nmax_sessions = 8\n", &entry("http://a:1", "role = 'prefill'")];
    let config = Config::from_toml(&(text.concat() + &entry("http://b:2", "name = 'big'")), "g").unwrap();
    assert_eq!((names(&config.direct_engines()), config.hosted_engines().len()), (vec!["a-1", "big"], 0));
    assert_eq!((config.rules().decode_policy, config.direct_engines()[1].max_sessions), (Policy::Random, Some(8)));
    let again = Config::from_toml(&config.to_toml(), "again").unwrap();
    assert_eq!((again.direct_engines(), again.rules()), (config.direct_engines(), config.rules()));
    assert_ne!(config.hash(), Config::from_toml(GATEWAY, "g").unwrap().hash());
}

#[test]
fn an_agent_hosts_the_engines_of_its_roles() {
    let one = [DECODE_HOST, &entry("http://127.0.0.1:8000", "role = 'decode'")].concat();
    assert_eq!(names(&Config::from_toml(&one, "d0").unwrap().hosted_engines()), ["d0"]);
    let config = Config::from_toml(&(one + &entry("http://127.0.0.1:8001", "")), "d0").unwrap();
    assert_eq!(names(&config.hosted_engines()), ["d0-8000", "d0-8001"]);
    assert_eq!((config.rails.len(), config.max_sessions()), (1, None), "one path, whatever the number of engines");
    let again = Config::from_toml(&config.to_toml(), "again").unwrap();
    assert_eq!(names(&again.hosted_engines()), ["d0-8000", "d0-8001"]);
}

#[test]
fn a_repeated_url_is_left_out_with_a_warning() {
    let text =
        [GATEWAY, &entry("http://a:1", "role = 'decode'"), &entry("http://a:1/v1/", "role = 'prefill'")].concat();
    let config = Config::from_toml(&text, "g").unwrap();
    assert_eq!((config.engines.len(), config.engines[0].role), (1, EngineRole::Decode));
    assert!(config.warnings[0].starts_with("duplicate engine http://a:1:"), "{:?}", config.warnings);
}

#[test]
fn errors_name_the_line_the_key_and_what_is_allowed() {
    for (text, expected) in [
        (GATEWAY.to_owned() + &entry("a:1", ""), r#"g:5: engines[0].url: found "a:1", allowed http://"#),
        (GATEWAY.to_owned() + &entry("http://a:1", "role = 'all'"), "allowed one of prefill, decode, both"),
        (GATEWAY.to_owned() + &entry("http://a:1", "stuck_after = '0s'"), "g:6: engines[0].stuck_after: found 0s"),
        (GATEWAY.to_owned() + &entry("http://a:1", "ulr = 1"), "engines[0].ulr"),
        (
            GATEWAY.to_owned() + "policy = 'best'",
            "g:4: gateway.policy: found \"best\", allowed one of seam, round_robin",
        ),
        (GATEWAY.to_owned() + "resume = 'never'", "gateway.resume: found \"never\", allowed one of off, failures, all"),
        (GATEWAY.to_owned() + "resume = false", "gateway.resume: found false, allowed one of this key's names"),
        (GATEWAY.to_owned() + "forward = ['/v1/../x']", "gateway.forward: found \"/v1/../x\", allowed a path such as"),
        (GATEWAY.to_owned() + "retries = 99", "gateway.retries: found 99, allowed 0 to 7"),
        (GATEWAY.to_owned() + "cost.offload = 2", "gateway.cost.offload: found 2, allowed 0 to 1"),
        (GATEWAY.to_owned() + "cost.cache = nan", "gateway.cost.cache: found NaN, allowed 0 to 100"),
        (GATEWAY.to_owned() + "[decode]\nmax_sessions = 0", "decode.max_sessions: found 0, allowed 1 to"),
        (
            DECODE_HOST.to_owned() + &entry("http://a:1", "") + &entry("http://b:1", "role = 'prefill'"),
            "engines[1].role",
        ),
        (
            GATEWAY.to_owned() + &entry("http://a:1", "name = 'x'") + &entry("http://b:1", "name = 'x'"),
            "found the name x twice",
        ),
    ] {
        let error = Config::from_toml(&text, "g").unwrap_err();
        assert!(error.to_string().contains(expected) && error.problems.len() == 1, "{error}");
    }
}

#[test]
fn flags_alone_make_a_gateway_that_needs_no_files() {
    let mut source = flags(&["gateway.wait=3s", "engine.connector = mooncake"]);
    source.port = Some(9_999);
    let config = source.load().unwrap();
    assert_eq!(config.gateway.as_ref().unwrap().bind.to_string(), "127.0.0.1:9999");
    assert!(
        config.fallbacks.no_data_dir && config.fallbacks.private_ca && config.node.name.as_str().ends_with("-9999")
    );
    assert_eq!(names(&config.direct_engines()), ["gpu-0-8000", "2001-db8--1-8000-a"]);
    assert_eq!(config.engines[0].bootstrap.as_ref().unwrap().to_string(), "http://gpu-0:9000");
    assert!(config.engines.iter().all(|entry| entry.connector.is_some()) && config.rules().wait_ms == 3_000);
}

#[test]
fn a_gateways_file_needs_no_more_than_its_flags_and_its_errors_keep_their_lines() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let load = |gateway: &str| {
        std::fs::write(file.path(), format!("# Two engines.\n[gateway]\n{gateway}\n{}", entry("http://a:1", "")))
            .unwrap();
        ConfigSource::file(file.path()).load()
    };
    let config = load("bind = '127.0.0.1:9999'").unwrap();
    assert!(config.fallbacks.private_ca && config.node.name.as_str().ends_with("-9999"));
    assert_eq!(names(&config.direct_engines()), ["a-1"]);
    let problems = load("wait = 'soon'").unwrap_err().problems;
    assert_eq!(Vec::from_iter(problems.iter().map(|it| (it.key.as_str(), it.line))), [("gateway.wait", Some(3))]);
}

#[test]
fn an_error_in_a_flag_is_reported_once_and_without_a_line() {
    let error = flags(&["engine.connector=tcp"]).load().unwrap_err().to_string();
    assert_eq!(
        error,
        r#"command line: engine.connector: found "tcp", allowed nixl, nixl_push, mooncake, shared_cache"#
    );
    assert!(flags(&["gateway.wiat=1s"]).load().unwrap_err().to_string().contains("wait"));
    assert!(ConfigSource::default().set("gateway.wait").unwrap_err().contains("KEY=VALUE"));
}

#[test]
fn an_added_engine_inherits_settings_but_no_key() {
    let source = flags(&["engine.connector=mooncake", "engine.token_file=/run/key"]);
    let entry = source.added_engine(&"http://new:1".parse().unwrap(), EngineRole::Decode, None).unwrap();
    assert!(entry.connector.is_some() && entry.token_file.is_none());
}

#[test]
fn engine_settings_of_the_command_line_are_never_ignored() {
    let load = |file: Option<&std::path::Path>, setting| {
        let mut source = ConfigSource::default();
        source.file = file.map(Into::into);
        source.set(setting).unwrap();
        source.load().map_err(|error| error.to_string())
    };
    for (setting, expected) in [
        ("engine.bogus=1", "bogus"),
        ("engine.token_file=/key", "no engine is listed"),
        ("gateway.retrys=1", "did you mean `retries`?"),
    ] {
        let error = load(None, setting).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "[node]\nname = 'g'\nroles = ['router']\n[tls]\ndev = true\n[gateway]\n[[engines]]\nurl = 'http://a:1'";
    std::fs::write(&file, text).unwrap();
    assert!(load(Some(file.path()), "engine.priority=true").unwrap().engines[0].priority);
}

#[test]
fn cost_decides_whether_to_split_unless_a_threshold_is_set() {
    for (key, by_cost) in [("", true), ("local_below_tokens = 256", false), ("local_below_tokens = 0", false)] {
        let config = Config::from_toml(&format!("{GATEWAY}{key}"), "g").unwrap();
        assert_eq!(config.rules().splits_by_cost, by_cost, "{key}");
        assert_eq!(Config::from_toml(&config.to_toml(), "again").unwrap().rules(), config.rules(), "{key}");
    }
    assert!(flags(&[]).load().unwrap().rules().splits_by_cost);
    assert!(!flags(&["gateway.local_below_tokens=256"]).load().unwrap().rules().splits_by_cost);
}

#[test]
fn the_weights_of_the_cost_can_be_set_one_by_one() {
    let config =
        flags(&["gateway.cost.cache=8", "gateway.cost.context=0.07", "gateway.cost.batch=5ms"]).load().unwrap();
    let weights =
        seam_router::Weights { cache_percent: 800, context_percent: 7, batch_us: 5_000, ..Default::default() };
    assert_eq!(config.rules().weights, weights);
    assert_eq!(Config::from_toml(&config.to_toml(), "again").unwrap().rules(), config.rules());
}

#[test]
fn an_explicit_pool_is_distinguished_from_the_default() {
    for (section, has_pool) in
        [("", false), ("[decode]\nmax_sessions = 8", false), ("[decode]\npool = 'default'", true)]
    {
        let text = format!("{DECODE_HOST}[engine]\nurl = 'http://127.0.0.1:8000'\n{section}");
        let config = Config::from_toml(&text, "d0").unwrap();
        let again = Config::from_toml(&config.to_toml(), "again").unwrap();
        assert_eq!([&config, &again].map(|it| it.decode.as_ref().unwrap().pool.is_some()), [has_pool; 2], "{section}");
        assert_eq!(again, config);
    }
}

#[test]
fn a_rack_is_validated_written_and_reloaded() {
    for header in ["[engine]", "[[engines]]"] {
        let load = |rack: &str| {
            let node = "[node]\nname = 'd0'\nroles = ['decode']\n[tls]\ndev = true";
            Config::from_toml(&format!("{node}\n{header}\nurl = 'http://127.0.0.1:1'\nrack = {rack}"), "d0")
        };
        let rack = |config: &Config| config.hosted_engines()[0].entry.rack.as_ref().unwrap().name();
        let mut config = load("'row-1/a'").unwrap();
        assert_eq!(rack(&Config::from_toml(&config.to_toml(), "again").unwrap()), "row-1/a");
        config = config.reloaded(&load("7").unwrap());
        assert_eq!(rack(&config), "7");
        for bad in ["''", "'a b'", "true", &format!("'{}'", "r".repeat(64))] {
            let error = load(bad).unwrap_err().to_string();
            assert!(error.contains(".rack") && error.contains("allowed"), "{error}");
        }
    }
}

#[test]
fn a_reserve_counts_as_set_only_if_the_text_sets_it() {
    for (line, is_set) in [("", false), ("reserve = {interactive = 0.2}", true), ("reserve.batch = 0.1", true)] {
        let text = format!("node.name = 'g0'\nnode.roles = ['router']\ntls.dev = true\n[gateway]\n{line}");
        let config = Config::from_toml(&text, "test").unwrap();
        let written = Config::from_toml(&config.to_toml(), "test").unwrap();
        assert_eq!([config, written].map(|it| it.gateway.unwrap().reserve.is_some()), [is_set; 2], "{line}");
    }
}

#[test]
fn requests_wait_for_listed_models_only_if_the_wait_is_set() {
    for (keys, awaits) in [("", false), ("models = ['m']", false), ("models = ['m']\nwait = '30m'", true)] {
        let config = Config::from_toml(&format!("{GATEWAY}{keys}"), "g").unwrap();
        let again = Config::from_toml(&config.to_toml(), "again").unwrap();
        assert_eq!([config, again].map(|it| it.rules().awaits_models), [awaits; 2], "{keys}");
    }
}

#[test]
fn a_gateway_may_set_no_key_of_decode_but_the_session_limit() {
    for keys in ["", "pool = 'a'", "max_sessions = 8\nsoft_fraction = 0.75"] {
        let error = Config::from_toml(&format!("{GATEWAY}[decode]\n{keys}"), "g").unwrap_err().to_string();
        assert_eq!(error, "g:4: decode: found the section, but node.roles does not include decode", "{keys}");
    }
}
