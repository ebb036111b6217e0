//! Parses and validates one what-if line. Every error names its field.

use std::collections::BTreeSet;

use seam_cores::health::Thresholds;
use seam_cores::health::score::ThresholdField;
use seam_cores::health::window::Point;
use seam_cores::policy::decide::Target;
use seam_types::codec::normalize_integers;
use seam_types::model::{Capacity, Mode, OnNoAdmissible, Profile, Workload, WorkloadName, builtin_workloads};
use serde_json::Value;

use super::fields::{Fields, Range, field_error, invalid, one_of, wrong};
use super::{MAX_LINE_BYTES, MAX_POOLS, MAX_SAMPLES, Pool, Query, WhatIfError};

/// The allowed top-level fields of a line. `case` and `effective_criticality` are accepted but ignored, because they
/// appear in published test vectors.
const LINE_FIELDS: &[&str] = &["thresholds", "workload", "pools", "case", "effective_criticality"];
const WORKLOAD_FIELDS: &[&str] = &[
    "name",
    "criticality",
    "latency_sla_ms",
    "jitter_tolerance",
    "sync_frequency",
    "checkpoint_size_mb",
    "is_release_path",
    "is_prefill_decode_strict",
];
const POOL_FIELDS: &[&str] = &[
    "pool_id",
    "max_capacity",
    "soft_capacity_fraction",
    "active_sessions",
    "samples",
    "risk_group",
    "node",
    "path",
    "ages_ms",
];

const SHARE: Range = Range { zero: true, high: 1.0 };
/// A latency or an age in milliseconds: a day at most.
const MS: Range = Range { zero: true, high: 86_400_000.0 };

pub(super) fn line(text: &str, profile: Profile) -> Result<Query, WhatIfError> {
    if text.len() > MAX_LINE_BYTES {
        return Err(WhatIfError::TooLong { found: text.len() });
    }
    let read = serde_json::from_slice(&normalize_integers(text.as_bytes()));
    let value: Value = read.map_err(|error| WhatIfError::NotJson(error.to_string()))?;
    let fields = Fields::of("line", &value, LINE_FIELDS)?;
    let needed = |name, allowed| fields.get(name).ok_or_else(|| fields.missing(name, allowed));
    let mut thresholds = Thresholds::of(profile);
    if let Some(value) = fields.get("thresholds") {
        change(&mut thresholds, value)?;
    }
    let workload = workload(needed("workload", "a class name or the fields of a class")?)?;
    let pools = pools(needed("pools", "a list of pools")?, &thresholds)?;
    Ok(Query { thresholds, workload, pools })
}

/// Sets the thresholds that a line names.
fn change(thresholds: &mut Thresholds, value: &Value) -> Result<(), WhatIfError> {
    let names: Vec<&str> = ThresholdField::ALL.iter().map(|field| field.name).collect();
    let fields = Fields::of("thresholds", value, &names)?;
    for field in ThresholdField::ALL {
        fields.read(field.name, &field.allowed(), |value| field.set(thresholds, value.as_f64()?).ok())?;
    }
    Ok(())
}

fn workload(value: &Value) -> Result<Workload, WhatIfError> {
    if let Some(name) = value.as_str() {
        let classes = builtin_workloads();
        let names: Vec<String> = classes.iter().map(|class| class.name.to_string()).collect();
        let class = classes.into_iter().find(|class| class.name.as_str() == name);
        return class.ok_or_else(|| wrong("workload", value, one_of(name, &names)));
    }
    let fields = Fields::of("workload", value, WORKLOAD_FIELDS)?;
    let name = match fields.parsed("name")? {
        Some(name) => name,
        None => WorkloadName::new("custom").map_err(|error| invalid("workload.name", &error))?,
    };
    let needed =
        |name: &str, range: Range| fields.number(name, range)?.ok_or_else(|| fields.missing(name, range.allowed()));
    Ok(Workload {
        name,
        criticality: needed("criticality", SHARE)?,
        latency_sla_ms: needed("latency_sla_ms", Range { zero: false, high: f64::MAX })?,
        jitter_tolerance: needed("jitter_tolerance", SHARE)?,
        jitter_limit_ms: None,
        sync_frequency: fields.number("sync_frequency", SHARE)?.unwrap_or(0.0),
        checkpoint_size_mb: fields.number("checkpoint_size_mb", Range { zero: true, high: f64::MAX })?.unwrap_or(0.0),
        is_release_path: fields.flag("is_release_path")?,
        is_prefill_decode_strict: fields.flag("is_prefill_decode_strict")?,
        mode: Mode::default(),
        on_no_admissible: OnNoAdmissible::default(),
    })
}

fn pools(value: &Value, thresholds: &Thresholds) -> Result<Vec<Pool>, WhatIfError> {
    let allowed = || format!("a list of 1 to {MAX_POOLS} pools");
    let list = value.as_array().ok_or_else(|| wrong("pools", value, allowed()))?;
    if list.is_empty() || list.len() > MAX_POOLS {
        return Err(field_error("pools", format!("{} pools", list.len()), allowed()));
    }
    let mut samples_left = MAX_SAMPLES;
    let mut seen = BTreeSet::new();
    let mut pools = Vec::with_capacity(list.len());
    for (index, value) in list.iter().enumerate() {
        let at = format!("pools[{index}]");
        let pool = pool(&at, value, thresholds, &mut samples_left)?;
        if !seen.insert(pool.target.pool.clone()) {
            let found = format!("{:?} a second time", pool.target.pool);
            return Err(field_error(format!("{at}.pool_id"), found, "each pool once"));
        }
        pools.push(pool);
    }
    Ok(pools)
}

fn pool(at: &str, value: &Value, thresholds: &Thresholds, samples_left: &mut usize) -> Result<Pool, WhatIfError> {
    let fields = Fields::of(at, value, POOL_FIELDS)?;
    let nameless = || fields.missing("pool_id", "1 to 64 letters, digits, '-', '_' or '.'");
    let pool = fields.parsed("pool_id")?.ok_or_else(nameless)?;
    let max_capacity = fields.integer("max_capacity", 1, u32::MAX)?.unwrap_or(thresholds.default_pool_capacity);
    let soft_fraction = fields.number("soft_capacity_fraction", Range { zero: false, ..SHARE })?;
    let soft_fraction = soft_fraction.unwrap_or(thresholds.default_soft_capacity_fraction);
    let active_sessions = fields.integer("active_sessions", 0, max_capacity)?.unwrap_or(0);
    let samples = match fields.get("samples") {
        Some(value) => samples(&fields.path("samples"), value, samples_left)?,
        None => Vec::new(),
    };
    let ages_ms = fields.get("ages_ms").map(|value| ages(&fields.path("ages_ms"), value, samples.len()));
    let ages_ms = ages_ms.transpose()?;
    Ok(Pool {
        target: Target { pool, node: fields.parsed("node")?, path: fields.parsed("path")? },
        risk_group: fields.parsed("risk_group")?,
        capacity: Capacity { active_sessions, max_capacity, soft_fraction },
        samples,
        ages_ms,
    })
}

fn samples(at: &str, value: &Value, left: &mut usize) -> Result<Vec<Point>, WhatIfError> {
    let list = value.as_array().ok_or_else(|| wrong(at, value, "a list of [latency_ms, drop_rate]"))?;
    *left = left.checked_sub(list.len()).ok_or_else(|| {
        let allowed = format!("at most {MAX_SAMPLES} per line; earlier pools leave {left} for this one");
        field_error(at, format!("{} samples", list.len()), allowed)
    })?;
    let point = |(index, value): (usize, &Value)| {
        let Some([latency_ms, drop_rate]) = value.as_array().map(Vec::as_slice) else {
            return Err(wrong(format!("{at}[{index}]"), value, "[latency_ms, drop_rate]"));
        };
        Ok(Point {
            latency_ms: MS.number(latency_ms, || format!("{at}[{index}][0]"))?,
            drop_rate: SHARE.number(drop_rate, || format!("{at}[{index}][1]"))?,
            bytes: 0,
        })
    };
    list.iter().enumerate().map(point).collect()
}

/// Parses each sample's age, in whole milliseconds.
fn ages(at: &str, value: &Value, samples: usize) -> Result<Vec<u64>, WhatIfError> {
    let allowed = || format!("one age per sample, {samples} in all, the oldest first");
    let list = value.as_array().ok_or_else(|| wrong(at, value, allowed()))?;
    if list.len() != samples {
        return Err(field_error(at, format!("{} ages", list.len()), allowed()));
    }
    // Each age is at most the one before it.
    let mut range = MS;
    let age = |(index, value)| {
        range.high = range.number(value, || format!("{at}[{index}]"))?;
        Ok(range.high as u64)
    };
    list.iter().enumerate().map(age).collect()
}

#[cfg(test)]
mod tests {
    use seam_types::model::Profile;

    use super::super::decide_line;
    use super::*;

    fn error(line: &str) -> String {
        decide_line(line, Profile::Reference, 1).unwrap_err().to_string()
    }

    fn pools(pools: &str) -> String {
        format!(r#"{{"workload": "batch", "pools": {pools}}}"#)
    }

    #[test]
    fn every_error_names_the_field_the_value_and_what_is_allowed() {
        let cases = [
            (r#"{"pools": []}"#.to_owned(), "workload: found nothing, allowed a class name"),
            (r#"{"workload": "batch"}"#.to_owned(), "pools: found nothing, allowed a list of pools"),
            (r#"[1]"#.to_owned(), "line: found a list of 1, allowed an object"),
            (r#"{"workload": "bach", "pools": []}"#.to_owned(), "workload: found \"bach\", allowed batch (nearest)"),
            (pools("[]"), "pools: found 0 pools, allowed a list of 1 to 4096 pools"),
            (pools(r#"[{"pool_id": "a b"}]"#), "pools[0].pool_id: found \"a b\", allowed 1 to 64 letters"),
            (pools(r#"[{"pool_id": 7}]"#), "pools[0].pool_id: found 7, allowed text"),
            (pools("[{}]"), "pools[0].pool_id: found nothing, allowed 1 to 64 letters"),
            (pools(r#"[{"pool_id": "a"}, {"pool_id": "a"}]"#), "pools[1].pool_id: found \"a\" a second time"),
            (pools(r#"[{"pool_id": "a", "max_capacity": 0}]"#), "pools[0].max_capacity: found 0, allowed a whole"),
            (
                pools(r#"[{"pool_id": "a", "max_capacity": 4, "active_sessions": 5}]"#),
                "pools[0].active_sessions: found 5, allowed a whole number, 0 to 4",
            ),
            (
                pools(r#"[{"pool_id": "a", "soft_capacity_fraction": 0}]"#),
                "pools[0].soft_capacity_fraction: found 0, allowed a number, above 0, at most 1",
            ),
            (pools(r#"[{"pool_id": "a", "samples": [[1, 0], [-2, 0]]}]"#), "pools[0].samples[1][0]: found -2, allowed"),
            (pools(r#"[{"pool_id": "a", "samples": [[1, 1.5]]}]"#), "pools[0].samples[0][1]: found 1.5, allowed"),
            (pools(r#"[{"pool_id": "a", "samples": [[1]]}]"#), "pools[0].samples[0]: found a list of 1, allowed [lat"),
            (pools(r#"[{"pool_id": "a", "samples": [[null, 0]]}]"#), "pools[0].samples[0][0]: found null"),
            (pools(r#"[{"pool_id": "a", "path": "a>b"}]"#), "pools[0].path: found \"a>b\", allowed source>dest"),
            (
                pools(r#"[{"pool_id": "a", "samples": [[1, 0]], "ages_ms": []}]"#),
                "pools[0].ages_ms: found 0 ages, allowed one age per sample, 1 in all",
            ),
            (
                pools(r#"[{"pool_id": "a", "samples": [[1, 0], [1, 0]], "ages_ms": [5, 6]}]"#),
                "pools[0].ages_ms[1]: found 6, allowed a number, at least 0, at most 5",
            ),
            (
                r#"{"thresholds": {"fae_mx": 3}, "workload": "batch", "pools": []}"#.to_owned(),
                "thresholds.fae_mx: found an unknown field, allowed fae_max (nearest), or one of latency_degraded_ms",
            ),
            (
                r#"{"thresholds": {"fae_max": -3}, "workload": "batch", "pools": []}"#.to_owned(),
                "thresholds.fae_max: found -3, allowed above 0, at most 1000000",
            ),
            (
                r#"{"workload": {"criticality": 2}, "pools": []}"#.to_owned(),
                "workload.criticality: found 2, allowed a number, at least 0, at most 1",
            ),
            (
                r#"{"workload": {"criticality": 0.2, "jitter_tolerance": 0.2}, "pools": []}"#.to_owned(),
                "workload.latency_sla_ms: found nothing, allowed a number, above 0",
            ),
            (
                r#"{"workload": "batch", "pools": [], "expect": {}}"#.to_owned(),
                "expect: found an unknown field, allowed one of thresholds, workload, pools",
            ),
        ];
        for (line, expected) in cases {
            let found = error(&line);
            assert!(found.starts_with(expected), "{line}\n found {found}\n expected {expected}");
        }
    }

    #[test]
    fn numbers_that_json_cannot_hold_are_refused() {
        for number in ["NaN", "1e999", "-Infinity"] {
            let found = error(&pools(&format!(r#"[{{"pool_id": "a", "samples": [[{number}, 0]]}}]"#)));
            assert!(found.starts_with("line: not JSON: "), "{found}");
        }
    }

    #[test]
    fn whole_numbers_may_have_a_decimal_point() {
        let capacity = |numbers: &str| {
            let line = pools(&format!(r#"[{{"pool_id": "a", {numbers}, "samples": [[2.0, 0.0]]}}]"#));
            decide_line(&line, Profile::Reference, 1).map(|record| record.candidates[0].capacity)
        };
        let with_point = capacity(r#""max_capacity": 8.0, "active_sessions": 3.0"#).unwrap();
        assert_eq!((with_point.max_capacity, with_point.active_sessions), (8, 3));
        let found = capacity(r#""max_capacity": 8.5"#).unwrap_err().to_string();
        assert_eq!(found, "pools[0].max_capacity: found 8.5, allowed a whole number, 1 to 4294967295");
    }

    #[test]
    fn counts_and_sizes_are_limited() {
        let many: Vec<String> = (0..=MAX_POOLS).map(|index| format!(r#"{{"pool_id": "p{index}"}}"#)).collect();
        let found = error(&pools(&format!("[{}]", many.join(","))));
        assert_eq!(found, "pools: found 4097 pools, allowed a list of 1 to 4096 pools");

        let samples = vec!["[1,0]"; 60_000].join(",");
        let two =
            format!(r#"[{{"pool_id": "a", "samples": [{samples}]}}, {{"pool_id": "b", "samples": [{samples}]}}]"#);
        let found = error(&pools(&two));
        let expected = "pools[1].samples: found 60000 samples, allowed at most 100000 per line; earlier pools leave \
                        40000 for this one";
        assert_eq!(found, expected);

        let found = error(&" ".repeat(MAX_LINE_BYTES + 1));
        assert_eq!(found, "line: found 16777217 bytes, allowed at most 16777216");
    }

    #[test]
    fn the_mesh_profile_ignores_stale_samples() {
        let health = |ages: &str, profile: Profile| {
            let samples = r#""samples": [[90.0, 0.0], [2.0, 0.0], [2.0, 0.0]]"#;
            let line = pools(&format!(r#"[{{"pool_id": "a", {samples}{ages}}}]"#));
            let health = decide_line(&line, profile, 1).unwrap().candidates[0].health;
            (health.sample_count, health.age_ms)
        };
        assert_eq!(health("", Profile::Mesh), (3, None), "one second apart, the newest now");
        let old = r#", "ages_ms": [20000, 4000, 3000]"#;
        assert_eq!(health(old, Profile::Mesh), (2, Some(3000)));
        assert_eq!(health(old, Profile::Reference), (3, Some(3000)));
    }

    #[test]
    fn pools_may_omit_fields_that_have_defaults() {
        let line = r#"{"thresholds": {"default_pool_capacity": 3}, "workload": "batch",
            "pools": [{"pool_id": "a", "node": "d0", "path": "p0>d0/r0/quic", "risk_group": "rack-1",
                       "samples": [[1.0, 0.0], [1.0, 0.0]], "ages_ms": [900.5, 300.5]}]}"#;
        let record = decide_line(line, Profile::Reference, 7).unwrap();
        assert_eq!(record.id.to_string(), "what-if.0.7");
        let candidate = &record.candidates[0];
        assert_eq!((candidate.capacity.max_capacity, candidate.capacity.soft_limit), (3, 2));
        assert_eq!(candidate.target.path.as_ref().unwrap().to_string(), "p0>d0/r0/quic");
        assert_eq!(candidate.topology.risk_group.as_ref().unwrap().as_str(), "rack-1");
        assert_eq!(candidate.health.age_ms, Some(300));
    }
}
