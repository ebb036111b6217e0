//! Validates a plan for `seamctl compare`.

use std::fmt::Display;
use std::time::Duration;

use seam_io::trace::{KvModel, MAX_SHARE};

use super::{Checks, policy};
use crate::plan::{GROUPS, MAX_SEEDS, Plan};
use crate::{ProbeConfig, Problem};

/// Maximum entries in one list.
const MAX_ENTRIES: usize = 16;
/// Maximum runs in one plan. That many take hours of CPU time, and all results stay in memory.
const MAX_RUNS: usize = 200_000;
/// Maximum paths in the fleet; each is probed every second of every run.
const MAX_PATHS: usize = 16_384;
const MAX_PHASE: Duration = Duration::from_secs(4 * 3_600);

pub(crate) fn check(plan: &Plan) -> Vec<Problem> {
    let mut checks = Checks::default();
    let lengths = [
        checks.list("traces", &plan.traces),
        checks.list("models", &plan.models),
        checks.list("link_gbps", &plan.link_gbps),
        checks.list("loads", &plan.loads),
        checks.list("faults", &plan.faults),
        checks.list("policies", &plan.policies),
    ];
    checks.between("seeds", plan.seeds, 1, MAX_SEEDS);
    let runs = lengths.into_iter().fold(plan.seeds.min(MAX_SEEDS) as usize, usize::saturating_mul);
    checks.require(runs <= MAX_RUNS, "seeds", || format!("found {runs} runs in all, allowed {MAX_RUNS} at most"));
    for unknown in plan.models.iter().filter_map(|model| model.parse::<KvModel>().err()) {
        checks.refuse("models", format!("found {:?}, allowed one of {}", unknown.found, unknown.allowed));
    }
    plan.link_gbps.iter().for_each(|&gbps| checks.between("link_gbps", gbps, 1.0, 10_000.0));
    plan.loads.iter().for_each(|&load| checks.between("loads", load, 5, 150));
    checks.at_most("mesh_hosts", plan.mesh_hosts.len(), MAX_ENTRIES);
    plan.mesh_hosts.iter().for_each(|&hosts| checks.between("mesh_hosts", hosts, 4, 1_000));

    let fleet = plan.fleet;
    let time = plan.time;
    checks.between("fleet.prefill", fleet.prefill, 1, 128);
    checks.between("fleet.decode", fleet.decode, 2, 128);
    checks.between("fleet.rails", fleet.rails, 1, 16);
    let paths = fleet.prefill.saturating_mul(fleet.decode).saturating_mul(fleet.rails);
    checks.require(paths <= MAX_PATHS, "fleet", || {
        format!("found prefill × decode × rails = {paths}, allowed {MAX_PATHS} at most")
    });
    checks.between("fleet.max_sessions", fleet.max_sessions, 1, 4_096);
    checks.between("fleet.prompt_token_ms", fleet.prompt_token_ms, 0.001, 100.0);
    checks.between("fleet.least_prompt_ms", fleet.least_prompt_ms, 0.0, 10_000.0);
    checks.between("fleet.step_ms", fleet.step_ms, 0.1, 10_000.0);
    checks.between("fleet.session_ms", fleet.session_ms, 0.0, 1_000.0);
    checks.duration_between("time.before", time.before, Duration::ZERO, MAX_PHASE);
    checks.duration_between("time.fault", time.fault, Duration::from_secs(10), MAX_PHASE);
    checks.duration_between("time.after", time.after, Duration::ZERO, MAX_PHASE);
    checks.duration_between("time.patience", time.patience, Duration::ZERO, Duration::from_secs(600));

    policy(&mut checks, &plan.policy, ProbeConfig::default().interval);
    for (index, class) in plan.policy.workloads.iter().enumerate() {
        for (key, value) in [("transfer_sla", class.transfer_sla), ("wait", class.wait)] {
            if value.is_some() {
                let detail = "has no effect in a plan, which simulates no gateway; remove it";
                checks.refuse(format!("policy.workloads[{index}].{key}"), detail);
            }
        }
    }
    let known = plan.policy.classes();
    let known: Vec<&str> =
        known.iter().map(|class| class.name.as_str()).filter(|name| !GROUPS.contains(name)).collect();
    checks.list("classes", &plan.classes.iter().map(|class| &class.name).collect::<Vec<_>>());
    for (at, class) in plan.classes.iter().enumerate() {
        let key = |name: &str| format!("classes[{at}].{name}");
        checks.require(known.contains(&class.name.as_str()), &key("name"), || {
            format!("found {:?}, allowed one of {}; [[policy.workloads]] adds more", class.name, known.join(", "))
        });
        checks.between(&key("share"), class.share, 1, MAX_SHARE);
        checks.between(&key("slowdown"), class.slowdown, 1.0, 100.0);
        checks.duration_between(&key("slack"), class.slack, Duration::ZERO, Duration::from_secs(600));
    }
    checks.0
}

impl Checks {
    /// Checks that a list is non-empty, within the limit and free of duplicates. Returns its length.
    fn list<T: PartialEq + Display>(&mut self, key: &str, entries: &[T]) -> usize {
        let count = entries.len();
        self.require((1..=MAX_ENTRIES).contains(&count), key, || {
            format!("found {count} entries, allowed 1 to {MAX_ENTRIES}")
        });
        let is_repeated = |entry: &&T| entries.iter().filter(|other| other == entry).count() > 1;
        if let Some(entry) = entries.iter().take(MAX_ENTRIES).find(is_repeated) {
            self.refuse(key, format!("found {entry} twice; list each value only once"));
        }
        count
    }
}
