//! Compares routing policies in a closed-loop simulation, where each choice affects the load that later ones see.
//!
//! ```text
//! plan ──▶ requests ──┐         ┌─ agents: Seam's own cores ─┐
//!          faults ────┴─▶ run ──┤                            ├─▶ tally ──▶ cells ──▶ report
//!      (the same for all)       └─ balancers, and the oracle ┘
//! ```
//!
//! The hosts and rails are simulated by [`sim`](seam_sim). A plan gives byte-identical results on any machine,
//! with any number of threads.

mod agents;
mod balancers;
mod case;
mod cells;
mod detection;
mod engine;
mod error;
mod faults;
mod measure;
pub mod mesh;
pub mod report;
mod requests;
mod run;
mod script;
mod stats;
mod tally;
#[cfg(test)]
mod tests;
mod trace;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use seam_config::plan::{Contender, Plan};
use seam_sim::World;

use agents::Agents;
use balancers::Balancers;
use case::Case;
pub use cells::Results;
use detection::Detection;
pub use error::CompareError;
pub use measure::Measure;
use run::Run;
use script::Script;
pub use trace::Trace;

/// Runs a plan on `traces`, using every CPU. `progress` gets the number of finished jobs (one per case and seed) and
/// the total.
///
/// # Errors
/// The plan is not valid, or exceeds the simulator's limits.
pub fn compare<'a>(
    plan: &'a Plan,
    traces: &'a [Trace],
    progress: impl Fn(usize, usize) + Sync,
) -> Result<Results<'a>, CompareError> {
    plan.validate("the plan")?;
    let mut cases = Vec::new();
    for trace in traces {
        for model in plan.models.iter().filter_map(|model| model.parse().ok()) {
            for &link_gbps in &plan.link_gbps {
                for &fault in &plan.faults {
                    cases.extend(plan.loads.iter().map(|&load| Case { plan, trace, model, link_gbps, fault, load }));
                }
            }
        }
    }
    let parts: Vec<_> = cases.iter().flat_map(|case| (1..=plan.seeds).map(move |seed| (case, seed))).collect();
    let tallies = in_parallel(&parts, progress, |&(case, seed)| {
        let script = Script::new(*case, seed)?;
        plan.policies.iter().map(|&policy| Ok((policy, simulate(&script, policy)?.tally()))).collect()
    })?;
    Ok(Results::new(plan, &cases, tallies))
}

/// Runs a policy until every request has ended.
fn simulate<'a>(script: &'a Script<'a>, policy: Contender) -> Result<Run<'a>, CompareError> {
    let has_agents = matches!(policy, Contender::Seam | Contender::SeamRoute);
    let world = World::driven(agents::settings(script, policy), has_agents).map_err(CompareError::Beyond)?;
    let mut run = Run::new(script, world);
    if has_agents {
        run.detection = Some(Detection::new(&run.paths));
        run.run_to_end(&mut Agents::default())
    } else {
        let mut balancers = Balancers::new(&run, policy);
        run.run_to_end(&mut balancers)
    }
}

/// Runs `work` on all parts in parallel, and returns the results in order. No part starts after a failure.
fn in_parallel<P: Sync, T: Send + Sync>(
    parts: &[P],
    progress: impl Fn(usize, usize) + Sync,
    work: impl Fn(&P) -> Result<T, CompareError> + Sync,
) -> Result<Vec<T>, CompareError> {
    let slots: Vec<_> = parts.iter().map(|part| (part, OnceLock::new())).collect();
    let next = AtomicUsize::new(0);
    let done = AtomicUsize::new(0);
    let failed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while !failed.load(Ordering::Relaxed)
                    && let Some((part, slot)) = slots.get(next.fetch_add(1, Ordering::Relaxed))
                {
                    failed.fetch_or(slot.get_or_init(|| work(part)).is_err(), Ordering::Relaxed);
                    progress(done.fetch_add(1, Ordering::Relaxed) + 1, parts.len());
                }
            });
        }
    });
    slots.into_iter().filter_map(|(_, slot)| slot.into_inner()).collect()
}
