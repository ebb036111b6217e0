//! What a gateway does about suspect and gray parts besides ranking them: tests, half-open permits, hedged copies and
//! unsplit prompts. Each costs capacity, so each has a budget.

mod budget;
mod classes;
mod hedges;
mod permits;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::policy::decide::Load;
use seam_cores::policy::limits::Limits;
use seam_cores::policy::score::prs;
use seam_types::core::Mono;
use seam_types::model::Role;
use serde::{Deserialize, Serialize};

use super::estimates::{Estimates, Exposure, Suspect};
use super::observation::{Observation, Outcome, Symptom};
use super::part::{Pair, Part, Path, Side, is_end_of};
use super::scales::HANGS_AFTER_MS;
use crate::engines::{EngineId, Engines};
use budget::Budget;
pub use budget::TestReason;
use classes::ClassesInUse;
use hedges::HedgeBudget;
pub(crate) use schedule::Planner;
pub use schedule::TransferTest;

/// The traffic over a part that is suspect or gray.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) tokens_in_flight: u64,
    /// The start time of the most recent client transfer.
    used_at: Mono,
    /// The time of the most recent test or observation, from which the next test is scheduled.
    sampled_at: Mono,
    /// The number of consecutive tests that ended with an error and produced no observation.
    refused_tests: u8,
    permit: Permit,
    /// The part's propagation risk score (PRS), for a class of criticality 1.
    risk: f64,
}

/// Which requests may try a gray part in place of a test, as in a half-open circuit breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Permit {
    #[default]
    Closed,
    ForTolerant,
    ForAny,
    /// A request has held the permit since this time.
    Taken(Mono),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Remedies {
    traffic: BTreeMap<Part, Traffic>,
    /// Each model's budget, keyed by the hash of the base model.
    budgets: BTreeMap<u64, Budget>,
    /// The start time of each pair's most recent test. After an error, it is set to a future time as a backoff.
    tested_at: BTreeMap<Pair, Mono>,
    /// The models whose last test has ended with an error.
    refusing_models: BTreeSet<u64>,
    pub hedges: HedgeBudget,
    #[serde(default)]
    pub classes: ClassesInUse,
    pub(super) are_tests_off: bool,
    /// Some part's permit was on offer or taken at the last upkeep. Permits are rare and only the upkeep offers them,
    /// so this flag lets most requests skip the lookup.
    #[serde(default)]
    pub(super) has_permits: bool,
    /// A copy of the configured `prs_reject_threshold`.
    prs_limit: f64,
}

impl Remedies {
    pub(crate) fn budget(&self, model: u64) -> Budget {
        self.budgets.get(&model).copied().unwrap_or_default()
    }

    pub(crate) fn budget_mut(&mut self, model: u64) -> &mut Budget {
        self.budgets.entry(model).or_default()
    }

    pub(crate) fn repay(&mut self, seconds: f64, gateways: usize) {
        self.hedges.record_upkeep();
        for budget in self.budgets.values_mut() {
            budget.other_gateways = gateways.saturating_sub(1) as u32;
            budget.repay(seconds);
        }
    }

    pub(crate) fn update_traffic(&mut self, path: Path, update: impl Fn(&mut Traffic)) {
        if !self.traffic.is_empty() {
            path.parts().for_each(|part| self.traffic.get_mut(&part).into_iter().for_each(&update));
        }
    }

    pub(crate) fn tokens_in_flight(&self, part: Part) -> u64 {
        self.traffic.get(&part).map_or(0, |it| it.tokens_in_flight)
    }

    pub(crate) fn record_handover(&mut self, now: Mono, estimates: &Estimates, path: Path, tokens: u64) {
        self.hedges.record_handover();
        self.budget_mut(path.model).record_handover(tokens);
        // Update only the parts whose fault may affect this path. A transfer on an unaffected rank or pair does not
        // exercise the fault.
        for Exposure { part, .. } in estimates.exposures(path) {
            if let Some(traffic) = self.traffic.get_mut(&part) {
                traffic.used_at = now;
                traffic.permit = Permit::Closed;
            }
        }
    }

    pub(crate) fn record_test_start(&mut self, now: Mono, path: Path) {
        self.tested_at.insert(path.pair(), now);
        self.postpone_tests(now, path);
    }

    pub(crate) fn postpone_tests(&mut self, now: Mono, path: Path) {
        self.update_traffic(path, |traffic| traffic.sampled_at = now);
    }

    pub(crate) fn record_test_arrival(&mut self, path: Path) {
        self.refusing_models.remove(&path.model);
        self.update_traffic(path, |traffic| traffic.refused_tests = 0);
    }

    /// Notes a test that has ended with an error, which says nothing about the path unless a poll shows a failed fetch.
    pub(crate) fn record_test_refusal(&mut self, now: Mono, path: Path) {
        self.refusing_models.insert(path.model);
        self.tested_at.insert(path.pair(), now.plus_ms(HANGS_AFTER_MS));
        self.update_traffic(path, |traffic| traffic.refused_tests = traffic.refused_tests.saturating_add(1));
    }

    /// Postpones the next test of the observed path's parts, because the observation serves as a sample. The wait
    /// starts at `at`.
    pub(crate) fn record_observation(&mut self, estimates: &Estimates, observation: Observation, at: Mono) {
        let Observation { path, began, outcome, .. } = observation;
        match outcome {
            Outcome::Timely { tokens } => {
                for Exposure { part, .. } in
                    estimates.exposures(path).filter(|it| it.suspect.is_revealed_by(it.part, tokens))
                {
                    self.traffic.entry(part).and_modify(|traffic| traffic.sampled_at = traffic.sampled_at.max(at));
                }
                return;
            }
            Outcome::Prolonged(_) => return,
            // The failed fetch explains why a test ended with an error, so undo the backoff for refused tests.
            Outcome::Late(late) | Outcome::Revised(late) if late.symptom == Symptom::Failed => {
                self.update_traffic(path, |traffic| traffic.refused_tests = 0);
                self.tested_at.entry(path.pair()).and_modify(|tested_at| *tested_at = began.min(*tested_at));
            }
            Outcome::Late(_) | Outcome::Revised(_) | Outcome::Withdrawn => {}
        }
        self.update_traffic(path, |traffic| traffic.sampled_at = traffic.sampled_at.max(at));
    }

    /// Updates `traffic` to cover exactly the parts that are suspect or gray, and recounts their tokens in flight.
    pub(crate) fn follow_suspects(
        &mut self,
        now: Mono,
        estimates: &Estimates,
        in_flight: impl Iterator<Item = (Path, u64)>,
    ) {
        self.traffic.retain(|part, _| estimates.suspects().contains_key(part));
        for part in estimates.suspects().keys() {
            self.traffic.entry(*part).or_insert(Traffic { used_at: now, ..Traffic::default() }).tokens_in_flight = 0;
        }
        for (path, tokens) in in_flight {
            self.update_traffic(path, |traffic| traffic.tokens_in_flight += tokens);
        }
    }

    /// Computes the PRS of each gray part, so that no request has to count alternates.
    pub(crate) fn refresh_risks(&mut self, engines: &Engines, estimates: &Estimates, prs_limit: f64) {
        self.prs_limit = prs_limit;
        for (part, suspect) in estimates.gray_parts() {
            if let Some((traffic, risk)) = self.traffic.get_mut(&part).zip(risk_of(engines, part, suspect)) {
                traffic.risk = risk;
            }
        }
    }

    pub(crate) fn risk(&self, part: Part) -> f64 {
        self.traffic.get(&part).map_or(0.0, |it| it.risk)
    }

    /// Whether the class tolerates the part's fault, assuming that the fault is real.
    pub(crate) fn tolerates(&self, part: Part, suspect: &Suspect, limits: Limits) -> bool {
        limits.verdict(&suspect.if_gray, self.risk(part) * limits.criticality, self.prs_limit).admits()
    }

    /// Whether the part's fault is within the limits of all classes in use.
    pub(crate) fn is_harmless(&self, part: Part, suspect: &Suspect) -> bool {
        !suspect.harm.is_losing && self.classes.all(|limits| self.tolerates(part, suspect, limits))
    }

    pub(crate) fn forget(&mut self, id: EngineId, engines: &Engines) {
        let has_engine = |model: &u64| engines.iter().any(|engine| engine.model_key() == *model);
        self.tested_at.retain(|pair, _| !is_end_of(*pair, id));
        self.budgets.retain(|model, _| has_engine(model));
        self.refusing_models.retain(has_engine);
    }
}

fn risk_of(engines: &Engines, part: Part, suspect: &Suspect) -> Option<f64> {
    let path = suspect.paths.last()?;
    let side = part.side().unwrap_or(Side::Decode);
    let engine = engines.by_id(path.end(side).engine)?;
    let role = if side == Side::Prefill { Role::Prefill } else { Role::Decode };
    let alternates = engine.alternates(engines.count_engines(engine, role));
    let load = Load::of(&engines.by_id(path.to.engine)?.sessions());
    Some(prs(1.0, suspect.if_gray.state.severity(), &load, &alternates))
}
