//! The loop of every replay: lets each baseline choose a path for a request, and counts all policies' choices.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use seam_sim::baselines::{Ask, Choosable, Finished, Policy, Rival, Sight};

use super::choice::{Candidate, Choice, Chooser, Outcome};
use super::outcomes::{InFlight, Losses, Outcomes};
use super::tally::Tallies;

/// The maximum number of candidates whose lowest latency is kept, for baselines that compute slowdown.
const MAX_IDEALS: usize = 65_536;
/// The floor for a candidate's ideal latency, in milliseconds, because slowdown divides by it.
const MIN_IDEAL_MS: f64 = 0.001;
/// The maximum number of a baseline's `second_stages`. At this limit, all of them start again with fresh state.
const MAX_SECOND_STAGES: usize = 4_096;

/// The policies under comparison, and their results.
pub(super) struct Policies {
    pub(super) baselines: Vec<Baseline>,
    view: Choosable,
    seed: u64,
    /// The arrival of the first request, on the source's clock.
    first_ms: Option<f64>,
    /// The time that baselines see: milliseconds since the first request, never decreasing.
    now_ms: f64,
    /// The lowest latency that each candidate has had, in milliseconds.
    ideals: HashMap<Arc<str>, f64>,
    outcomes: Outcomes,
    pub(super) tallies: Tallies,
}

pub(super) struct Baseline {
    policy: Policy,
    pub(super) rival: Box<dyn Rival + Send>,
    /// For each prefill endpoint, the instance of the policy that chooses among its paths. With separate instances,
    /// round robin visits all pairs of endpoints.
    second_stages: BTreeMap<String, Option<Box<dyn Rival + Send>>>,
    losses: Losses,
}

/// The candidates that baselines may choose from, and what they are shown of each.
struct Offer<'c, 'a, P> {
    candidates: Vec<&'c Candidate<'a, P>>,
    sights: Vec<Sight<'c>>,
}

impl Policies {
    /// Compares Seam with the baselines among `policies`. Duplicates are ignored.
    pub(super) fn new(policies: impl IntoIterator<Item = Policy>, view: Choosable, seed: u64) -> Self {
        let mut baselines = Vec::<Baseline>::new();
        for policy in policies {
            if let Some(rival) = policy.rival(seed)
                && baselines.iter().all(|known| known.policy != policy)
            {
                baselines.push(Baseline { policy, rival, second_stages: BTreeMap::new(), losses: Losses::new(seed) });
            }
        }
        let outcomes = Outcomes::default();
        let tallies = Tallies::default();
        Self { baselines, view, seed, first_ms: None, now_ms: 0.0, ideals: HashMap::new(), outcomes, tallies }
    }

    /// Makes the baselines forget what they have learned. The counts are kept.
    pub(super) fn restart(&mut self) {
        let fresh = Self::new(self.baselines.iter().map(|it| it.policy), self.view, self.seed);
        self.tallies = std::mem::replace(self, fresh).tallies;
    }

    /// Adds each baseline's pick to `choice`, and counts all picks.
    pub(super) fn play<P: Clone + PartialEq>(&mut self, choice: &mut Choice<'_, P>) {
        self.advance_to(choice.at_ms);
        for candidate in choice.candidates {
            self.lower_ideal(&candidate.name, candidate.latency_ms.max(MIN_IDEAL_MS));
        }
        let ask = Ask { at_ms: self.now_ms, prefix_blocks: choice.prefix_blocks };
        let offer = Offer::new(choice.candidates, self.view);
        for (number, baseline) in self.baselines.iter_mut().enumerate() {
            let mut pick = offer.pick(baseline.rival.as_mut(), &ask);
            if let (Some(prefill), Some(paths_from)) = (&pick, choice.paths_from) {
                let paths = paths_from(&prefill.path);
                let rival = baseline.second_stage(&prefill.name, self.seed);
                pick = rival.and_then(|rival| Offer::new(&paths, self.view).pick(rival.as_mut(), &ask));
            }
            if let Some(pick) = &pick
                && let Some((name, &ideal_ms)) = self.ideals.get_key_value(&*pick.name)
                && let Some((after_ms, elapsed_ms, ok)) = baseline.result_of(pick, ideal_ms)
            {
                let ends_ms = self.now_ms + after_ms;
                let name = Arc::clone(name);
                self.outcomes.add(InFlight { ends_ms, baseline: number, name, elapsed_ms, ideal_ms, ok });
            }
            choice.picks.push((Chooser::Rival(baseline.policy), pick));
        }
        self.tallies.count(choice);
    }

    /// Moves the clock, and reports to the baselines the results of their choices that have finished by then.
    fn advance_to(&mut self, arrival_ms: f64) {
        self.now_ms = self.now_ms.max(arrival_ms - *self.first_ms.get_or_insert(arrival_ms));
        while let Some(ended) = self.outcomes.next_ended(self.now_ms) {
            let InFlight { ends_ms, baseline, name, elapsed_ms, ideal_ms, ok } = ended;
            if let Some(baseline) = self.baselines.get_mut(baseline) {
                baseline.rival.finished(&Finished { at_ms: ends_ms, name: &name, elapsed_ms, ideal_ms, ok });
            }
        }
    }

    fn lower_ideal(&mut self, name: &str, latency_ms: f64) {
        if let Some(ideal_ms) = self.ideals.get_mut(name) {
            *ideal_ms = ideal_ms.min(latency_ms);
        } else if self.ideals.len() < MAX_IDEALS {
            self.ideals.insert(name.into(), latency_ms);
        }
    }
}

impl Baseline {
    fn second_stage(&mut self, prefill: &str, seed: u64) -> Option<&mut Box<dyn Rival + Send>> {
        if self.second_stages.len() >= MAX_SECOND_STAGES {
            self.second_stages.clear();
        }
        self.second_stages.entry(prefill.to_owned()).or_insert_with(|| self.policy.rival(seed)).as_mut()
    }

    /// When the baseline learns the result of its pick, how long the request took, and whether it succeeded.
    fn result_of<P>(&mut self, pick: &Candidate<'_, P>, ideal_ms: f64) -> Option<(f64, f64, bool)> {
        match pick.outcome {
            Outcome::Unknown => None,
            Outcome::Simulated { drop_rate } => Some((pick.latency_ms, pick.latency_ms, !self.losses.lost(drop_rate))),
            Outcome::Probed { after_ms, latency_ms } => {
                Some((after_ms, latency_ms.unwrap_or(ideal_ms), latency_ms.is_some()))
            }
        }
    }
}

impl<'c, 'a, P: Clone> Offer<'c, 'a, P> {
    fn new(all: &'c [Candidate<'a, P>], view: Choosable) -> Self {
        let (candidates, sights) = all.iter().filter(|it| it.is_in(view)).map(|it| (it, it.sight())).unzip();
        Self { candidates, sights }
    }

    fn pick(&self, rival: &mut dyn Rival, ask: &Ask<'_>) -> Option<Candidate<'a, P>> {
        if self.sights.is_empty() {
            return None;
        }
        self.candidates.get(rival.choose(ask, &self.sights)?).copied().cloned()
    }
}
