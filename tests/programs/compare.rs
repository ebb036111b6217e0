//! `seamctl compare` and its plans.

use std::path::Path;
use std::process::{Command, Output};

use seam_config::plan::Plan;
use serde_json::Value;

const SMALL: &str = "faults = ['none', 'stuck']\nloads = [70]\nseeds = 2\nfleet = {prefill = 2, decode = 3}\n\
                     time = {before = '10s', fault = '30s', after = '0s'}\n";

fn compare(folder: &Path, plan: &str, args: &[&str]) -> Output {
    std::fs::write(folder.join("plan.toml"), plan).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command
        .current_dir(folder)
        .env_remove("COLUMNS")
        .args(["compare", "--plan", "plan.toml"])
        .args(args)
        .output()
        .unwrap()
}

fn lines(output: Output) -> Vec<Value> {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn every_shipped_plan_is_valid_and_the_builtin_one_matches_the_defaults() {
    let plans = Path::new(env!("CARGO_MANIFEST_DIR")).join("configs/plans");
    for file in plans.read_dir().unwrap().map(|file| file.unwrap().path()).filter(|it| !it.ends_with("README.md")) {
        Plan::load(&file).unwrap();
    }
    assert_eq!(Plan::load(&plans.join("builtin.toml")).unwrap(), Plan::default());
}

#[test]
fn each_cell_is_one_line_and_independent_of_the_other_cells() {
    let folder = tempfile::tempdir().unwrap();
    let cells = lines(compare(folder.path(), SMALL, &["--json", "--out", "out"]));
    assert_eq!(cells.len(), 2 * 5 * 9, "faults × classes and their two groups × policies");
    for cell in &cells {
        let [low, mean, high] = ["low", "in_time_pct", "high"].map(|key| cell[key].as_f64().unwrap());
        assert!(low <= mean && mean <= high && cell["refused"].is_number() && cell["load"] == 70, "{cell}");
    }
    assert_eq!(lines(compare(folder.path(), SMALL, &["--json", "--fault", "Stuck"])), cells[45..]);
    let read = |name: &str| std::fs::read_to_string(folder.path().join("out").join(name)).unwrap();
    assert_eq!(read("cells.csv").lines().count(), 1 + cells.len());
    assert!(read("tables.md").contains("| stuck | 70 |") && read("late-1.svg").starts_with("<svg"));
}

#[test]
fn a_trace_of_one_request_with_one_seed_and_one_policy_has_tables() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("my, trace.csv"), "arrival_s,input_tokens,output_tokens\n0,9000,100\n").unwrap();
    let output = compare(folder.path(), SMALL, &["--trace", "my, trace.csv", "--seeds", "1", "--policy", "prequal"]);
    assert!(output.status.success() && output.stdout.starts_with(b"my__trace.csv, llama"), "{output:?}");
}

#[test]
fn plan_errors_name_the_field() {
    let folder = tempfile::tempdir().unwrap();
    for (plan, args, message) in [
        ("loads = [35, 400]", &[][..], "plan.toml:1: loads: found 400, allowed 5 to 150"),
        ("faults = ['jiter']", &[], "allowed one of none, jitter"),
        ("policies = []", &[], "policies: found 0 entries, allowed 1 to 16"),
        ("[fleet]\nstep_ms = nan", &[], "plan.toml:2: fleet.step_ms: found NaN"),
        ("classes = [{name = 'chat', share = 1, slowdown = 2, slack = '1s'}]", &[], "classes[0].name: found \"chat\""),
        ("traces = ['gone.csv']", &[], "traces: found no file \"gone.csv\""),
        ("", &["--load", "70,70"], "loads: found 70 twice"),
    ] {
        let output = compare(folder.path(), plan, args);
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && error.contains(message), "{plan}: {error}");
    }
}

#[test]
fn mesh_results_are_complete_and_deterministic() {
    let folder = tempfile::tempdir().unwrap();
    let meshes = lines(compare(folder.path(), "mesh_hosts = [8, 8]", &["--json"]));
    assert_eq!(meshes[0], meshes[1]);
    assert!(meshes[0].as_object().unwrap().values().all(Value::is_number), "{}", meshes[0]);
    assert!((4.0..6.5).contains(&meshes[0]["crash_known_s"].as_f64().unwrap()), "a suspicion lasts 4 s");
}
