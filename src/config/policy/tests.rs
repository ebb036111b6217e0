use super::*;

fn config(name: &str, line: &str) -> Result<Config, String> {
    let text = format!(
        "node.name = 'g0'\nnode.roles = ['router']\ntls.dev = true\n[gateway]\n\
         [[policy.workloads]]\nname = '{name}'\ncriticality = 0.3\n\
         latency_sla = '10ms'\njitter_tolerance = 1.0\n{line}"
    );
    Config::from_toml(&text, "test").map_err(|error| error.to_string())
}

fn sla_ms(config: &Config, name: &str) -> f64 {
    config.limits(config.workloads().iter().find(|it| it.name.as_str() == name).unwrap()).transfer_sla_ms
}

#[test]
fn the_default_is_the_latency_sla_except_for_the_built_in_batch() {
    let own = config("own", "").unwrap();
    assert_eq!(["own", "interactive", "batch"].map(|name| sla_ms(&own, name)), [10.0, 30.0, 5_000.0]);
    assert_eq!(sla_ms(&config("batch", "").unwrap(), "batch"), 10.0);
}

#[test]
fn a_set_value_is_written_back_and_reloaded() {
    let mut old = config("own", "").unwrap();
    let new = config("own", "transfer_sla = '2s'").unwrap();
    old = old.reloaded(&Config::from_toml(&new.to_toml(), "test").unwrap());
    assert_eq!(sla_ms(&old, "own"), 2_000.0);
}

#[test]
fn a_class_may_have_its_own_wait() {
    let mut old = config("own", "").unwrap();
    let new = config("own", "wait = '2s'").unwrap();
    let own = "own".parse().unwrap();
    assert_eq!(old.class_wait_ms(&own), None);
    old = old.reloaded(&Config::from_toml(&new.to_toml(), "test").unwrap());
    assert_eq!(old.class_wait_ms(&own), Some(2_000));
    let error = config("own", "wait = '25h'").unwrap_err();
    assert!(error.contains("policy.workloads[0].wait") && error.contains("allowed 0s to 1day"), "{error}");
}

fn limits_of(name: &str, keys: &str) -> Result<Limits, String> {
    let text = format!(
        "node.name = 'g0'\nnode.roles = ['router']\ntls.dev = true\n[gateway]\n\
         [[policy.workloads]]\nname = '{name}'\n{keys}"
    );
    let read = Config::from_toml(&text, "test").map_err(|error| error.to_string())?;
    let config = Config::from_toml(&read.to_toml(), "test").unwrap();
    assert_eq!((config.workloads(), &config.policy), (read.workloads(), &read.policy));
    Ok(config.limits(config.workloads().iter().find(|it| it.name.as_str() == name).unwrap()))
}

#[test]
fn a_name_and_one_limit_are_enough() {
    let loose = Limits { criticality: 0.7, transfer_sla_ms: 5_000.0, jitter_tolerance: 1.0 };
    for (keys, expected) in [
        ("jitter_limit = '500ms'", Limits { jitter_tolerance: 0.5, ..loose }),
        ("transfer_sla = '80ms'", Limits { transfer_sla_ms: 80.0, ..loose }),
        ("latency_sla = '80ms'", Limits { transfer_sla_ms: 80.0, ..loose }),
        ("tpot_target = '40ms'", loose),
        ("ttft_target = '1s'", Limits { transfer_sla_ms: 250.0, jitter_tolerance: 0.5, ..loose }),
        (
            "ttft_target = '1s'\ntransfer_sla = '80ms'\njitter_tolerance = 1.0",
            Limits { transfer_sla_ms: 80.0, ..loose },
        ),
    ] {
        assert_eq!(limits_of("voice", keys), Ok(expected), "{keys}");
    }
}

#[test]
fn a_built_in_class_keeps_the_limits_that_are_left_out() {
    for name in ["batch", "interactive", "release"] {
        assert_eq!(limits_of(name, "wait = '1m'"), Ok(Limits::builtin(name).unwrap().1), "{name}");
    }
}

#[test]
fn a_bad_jitter_limit_is_named() {
    for (keys, expected) in [
        ("jitter_limit = '50ms'\njitter_tolerance = 0.1", "only one of the two"),
        ("jitter_limit = 50", "found 50"),
        ("jitter_limit = '0s'", "allowed 1ms"),
    ] {
        let error = limits_of("voice", keys).unwrap_err();
        assert!(error.contains("policy.workloads[0].jitter_limit") && error.contains(expected), "{error}");
    }
}

#[test]
fn a_bad_target_is_named() {
    for (keys, key, expected) in [
        ("ttft_target = 450", "ttft_target", "found 450"),
        ("tpot_target = '0s'", "tpot_target", "allowed 1ms"),
        ("ttft_target = '1s'\ntarget_share = 99", "target_share", "such as 0.99"),
        ("target_share = 0.9", "target_share", "found no target"),
    ] {
        let error = limits_of("voice", keys).unwrap_err();
        assert!(error.contains(&format!("policy.workloads[0].{key}")) && error.contains(expected), "{error}");
    }
}

#[test]
fn a_bad_value_or_a_misspelt_key_is_named() {
    for line in ["transfer_sla = '0s'", "transfer_sla = 5", "transfer_sla = 'soon'", "transfer_sal = '1s'"] {
        let error = config("own", line).unwrap_err();
        assert!(error.contains("policy.workloads[0].") && error.contains("transfer_sla"), "{error}");
    }
}
