//! Which models' requests are missing their targets now, and why. The capacity line needs this, because its estimate
//! knows only the average load.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use seam_router::{Judgement, MissCause};
use seam_types::core::Mono;
use seam_types::model::WorkloadName;

use super::attainment::{MINUTE_MS, ONGOING_MS, Tally};
use super::series::INTERVAL_MS;

/// A request's class, and its model if the fleet knows that.
type Source = (WorkloadName, Option<Arc<str>>);

/// A gateway's judged strict requests in the last minute.
#[derive(Clone, Debug, Default)]
pub struct RecentMisses(VecDeque<(u64, BTreeMap<Source, Tally>)>);

impl RecentMisses {
    /// Counts a request that has just ended.
    pub fn count(&mut self, now: Mono, class: &WorkloadName, model: Option<Arc<str>>, judgement: Judgement) {
        let now_ms = now.ms_since(Mono(0));
        let start = now_ms - now_ms % INTERVAL_MS;
        if self.0.back().is_none_or(|(newest, _)| *newest < start) {
            self.0.retain(|(at, _)| at + MINUTE_MS > start);
            self.0.push_back((start, BTreeMap::new()));
        }
        if let Some((_, tallies)) = self.0.back_mut() {
            tallies.entry((class.clone(), model)).or_default().count(judgement);
        }
    }

    /// The commonest cause for each base model whose requests clearly miss their targets, and have not stopped doing so.
    pub fn causes(
        &self,
        now: Mono,
        target_share: impl Fn(&WorkloadName) -> Option<f64>,
        base_model_of: impl Fn(Option<&str>) -> Option<String>,
    ) -> BTreeMap<String, MissCause> {
        let now_ms = now.ms_since(Mono(0));
        let mut by_source = BTreeMap::<&Source, (Tally, bool)>::new();
        for (start, tallies) in self.0.iter().filter(|(start, _)| now_ms < start + MINUTE_MS) {
            for (source, tally) in tallies {
                let (sum, is_ongoing) = by_source.entry(source).or_default();
                sum.add(tally);
                *is_ongoing |= now_ms < start + ONGOING_MS && tally.missed() > 0;
            }
        }
        let mut by_base_model = BTreeMap::<(String, &WorkloadName), (Tally, bool)>::new();
        for ((class, model), (tally, has_recent_miss)) in by_source {
            if let Some(base_model) = base_model_of(model.as_deref()) {
                let (sum, is_ongoing) = by_base_model.entry((base_model, class)).or_default();
                sum.add(&tally);
                *is_ongoing |= has_recent_miss;
            }
        }
        let mut missing = BTreeMap::<String, Tally>::new();
        for ((model, class), (tally, is_ongoing)) in by_base_model {
            if is_ongoing && tally.is_clearly_below(target_share(class)) {
                missing.entry(model).or_default().add(&tally);
            }
        }
        missing.into_iter().filter_map(|(model, tally)| Some((model, tally.commonest_cause()?.0))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_is_judged_with_its_adapters_and_apart_from_other_models() {
        let mut misses = RecentMisses::default();
        for (model, requests, cause) in [
            ("big", 2, Some(MissCause::PrefillWait)),
            ("big/sql", 2, Some(MissCause::PrefillWait)),
            ("small", 1, Some(MissCause::DecodeWait)),
            ("small", 99, None),
        ] {
            for _ in 0..requests {
                let judgement = Judgement { cause, ..Judgement::default() };
                misses.count(Mono(0), &"chat".parse().unwrap(), Some(model.into()), judgement);
            }
        }
        let at =
            |ms| misses.causes(Mono(0).plus_ms(ms), |_| Some(0.99), |model| Some(model?.split('/').next()?.to_owned()));
        assert_eq!(at(1), [("big".to_owned(), MissCause::PrefillWait)].into());
        assert_eq!(at(ONGOING_MS), BTreeMap::new());
    }
}
