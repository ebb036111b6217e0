//! Evidence of the output check that is too weak to exclude anything, and is reported all the same: checks that get no
//! output, endpoints that are wrong only some of the time, and kinds of prompts that no endpoint passes.

use std::collections::BTreeMap;

use seam_engines::copy_prompt::PromptKind;
use seam_types::core::Mono;

use super::check::{CheckMode, CheckTarget, Grade};
use super::state::{Checker, Checks, FAILURES_TO_CONVICT, FAILURES_TO_GIVE_UP, MAX_PROMPTS, PassRate, RecentGrades};
use crate::engines::{EndpointId, Engine};

/// This many checks in a row without output are reported.
pub(super) const UNANSWERED_TO_REPORT: u32 = 2;
/// An endpoint is an outlier if it has at least this many recent wrong answers, and a G-test against its peers reaches
/// `SIGNIFICANCE`. The false positive rate is about one comparison in 4,000.
const MIN_WRONG: u32 = 5;
const SIGNIFICANCE: f64 = 12.0;

impl PassRate {
    fn plus(self, other: Self) -> Self {
        Self { passed: self.passed + other.passed, prompts: self.prompts + other.prompts }
    }

    fn wrong(self) -> u32 {
        self.prompts - self.passed
    }

    fn log_likelihood(self) -> f64 {
        let counts = [self.passed, self.wrong()].into_iter().filter(|count| *count > 0).map(f64::from);
        counts.map(|count| count * libm::log(count / f64::from(self.prompts))).sum()
    }

    fn stands_out_from(self, peers: Self) -> bool {
        let gain = self.log_likelihood() + peers.log_likelihood() - self.plus(peers).log_likelihood();
        peers.is_reliable() && 2.0 * gain >= SIGNIFICANCE
    }
}

impl Checker<'_, &mut Checks> {
    pub(super) fn has_requests(&self, subject: CheckTarget) -> bool {
        let mut engines = subject.endpoints().filter_map(|id| self.engines.by_id(id.engine));
        engines.any(|it| it.status.load.running > 0 || it.endpoints.iter().any(|rank| rank.responses > 0))
    }

    pub(super) fn track_doubts(&mut self, model: &str, subject: CheckTarget, kind: PromptKind, grade: Grade) {
        let is_unanswered = match grade {
            Grade::Timeout | Grade::Failed => true,
            Grade::Rejected => self.checks.rate(model, kind).passed > 0,
            Grade::Right | Grade::Wrong => false,
        };
        if kind == PromptKind::Short {
            let count = match subject.prefill {
                Some(from) => {
                    &mut self.checks.pairs.entry((from.engine, subject.target.engine)).or_default().unanswered
                }
                None => &mut self.checks.of_mut(subject.target).unanswered,
            };
            *count = if is_unanswered { count.saturating_add(1) } else { 0 };
        }
        if !matches!(grade, Grade::Right | Grade::Wrong) {
            return;
        }
        for &id in subject.endpoints() {
            if subject.prefill.is_some()
                && self.engines.by_id(id.engine).is_some_and(|it| it.status.serves_aggregated())
            {
                continue;
            }
            let is_convicted = self.checks.is_convicted(subject, kind);
            let recent = &mut self.checks.of_mut(id).recent[kind];
            if is_convicted {
                *recent = RecentGrades::default();
            } else {
                recent.record(grade == Grade::Wrong);
            }
            self.compare_with_peers(model, id, kind);
        }
    }

    /// Tests whether an endpoint fails more checks than its peers. Such an outlier is left out of its model's pass
    /// rate. Otherwise its own failures would make the model look too weak to be judged.
    fn compare_with_peers(&mut self, model: &str, id: EndpointId, kind: PromptKind) {
        let state = self.checks.of_mut(id);
        let own = state.recent[kind];
        if own.lately_wrong() == 0 {
            state.worse_than[kind] = None;
            return;
        }
        let has_stood_out = state.worse_than[kind].is_some();
        if own.rate().wrong() < MIN_WRONG && !has_stood_out {
            return;
        }
        let mut peers = PassRate::default();
        for (other, _) in self.engines.iter().filter(|it| it.base_model() == Some(model)).flat_map(Engine::ranks) {
            let state = self.checks.of(other);
            if other != id && state.worse_than[kind].is_none() && peers.prompts < MAX_PROMPTS {
                peers = peers.plus(state.recent[kind].rate());
            }
        }
        let stands_out =
            own.rate().stands_out_from(peers) || has_stood_out && peers.is_reliable() && !own.rate().is_reliable();
        self.checks.of_mut(id).worse_than[kind] = stands_out.then_some(peers);
        if stands_out
            && let Some(record) = self.checks.models.get_mut(model)
            && !record.rates[kind].is_reliable()
        {
            record.rates[kind] = peers;
        }
    }
}

impl Checker<'_, &Checks> {
    /// The number of consecutive checks for which an endpoint returned no output, and the grade of the last check.
    pub fn unanswered(&self, id: EndpointId) -> Option<(u32, Grade)> {
        let state = self.checks.of(id);
        if state.unanswered < UNANSWERED_TO_REPORT || self.checks.mode == CheckMode::Off {
            return None;
        }
        Some((state.unanswered, state.grade()?))
    }

    /// The pairs whose checks return no output, although each engine responds when it is checked alone.
    pub(crate) fn unanswered_pairs(&self) -> impl Iterator<Item = (&Engine, &Engine)> {
        let failing = self.checks.pairs.iter().filter(|(_, pair)| pair.unanswered >= UNANSWERED_TO_REPORT);
        failing.filter_map(|((prefill, decode), pair)| {
            let (prefill, decode) = self.engines.by_id(*prefill).zip(self.engines.by_id(*decode))?;
            let mut states = prefill.ranks().chain(decode.ranks()).map(|(id, _)| self.checks.of(id));
            let is_current = states.all(|it| it.unanswered == 0 && it.renewed_at <= pair.began_at[PromptKind::Short]);
            (is_current && self.checks.mode != CheckMode::Off).then_some((prefill, decode))
        })
    }

    /// Describes the failure counts of an endpoint, if it fails far more checks than its peers.
    pub(crate) fn frequent_failures(&self, id: EndpointId) -> Option<String> {
        if self.checks.mode == CheckMode::Off {
            return None;
        }
        let state = self.checks.of(id);
        let (kind, peers) = PromptKind::ALL.iter().find_map(|kind| Some((*kind, state.worse_than[*kind]?)))?;
        let own = state.recent[kind].rate();
        Some(format!(
            "it failed {} of its last {} {kind} checks, and its peers {} of {}",
            own.wrong(),
            own.prompts,
            peers.wrong(),
            peers.prompts
        ))
    }

    /// The failure count for each kind of prompt that keeps failing and that no control passes. Covers only models that
    /// pass short prompts.
    pub fn failing_kinds(&self) -> BTreeMap<(&str, PromptKind), u32> {
        let mut failures = BTreeMap::new();
        for (&(_, kind), case) in &self.checks.cases {
            let needed =
                if self.checks.rate(&case.model, kind).passed == 0 { FAILURES_TO_GIVE_UP } else { FAILURES_TO_CONVICT };
            let is_unconfirmed = case.conviction.is_none() && case.confirmed == 0 && case.failures >= needed;
            if kind != PromptKind::Short
                && is_unconfirmed
                && self.checks.rate(&case.model, PromptKind::Short).is_reliable()
                && !self.has_any_passed(&case.model, kind, case.checked_at)
            {
                let count: &mut u32 = failures.entry((case.model.as_str(), kind)).or_default();
                *count = count.saturating_add(case.failures);
            }
        }
        failures
    }

    fn has_any_passed(&self, model: &str, kind: PromptKind, since: Mono) -> bool {
        let mut ranks = self.engines.iter().filter(|it| it.base_model() == Some(model)).flat_map(Engine::ranks);
        ranks.any(|(id, _)| self.checks.of(id).passed_at[kind] >= since)
    }

    /// Whether the last check of one of an engine's ranks got no response.
    pub fn has_timed_out(&self, engine: &Engine) -> bool {
        engine.ranks().any(|(id, _)| self.checks.of(id).grade() == Some(Grade::Timeout))
    }

    /// The time by which every rank of the engine had passed its latest short check. Returns `None` if some rank has
    /// not passed one since the engine's weights may last have changed.
    pub(crate) fn passed_at(&self, engine: &Engine) -> Option<Mono> {
        let states = engine.ranks().map(|(id, _)| self.checks.of(id));
        states.map(|it| Some(it.passed_at[PromptKind::Short]).filter(|at| *at > it.renewed_at)).min().flatten()
    }
}
