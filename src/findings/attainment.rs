//! The share of each class's requests that meet their targets, and the finding if too few do.

use std::collections::{BTreeMap, VecDeque};

use seam_router::{Judgement, MissCause};
use seam_types::diagnosis::{Diagnosis, Fault, Topic};
use seam_types::model::WorkloadName;
use serde::{Deserialize, Serialize};

use super::HISTORY_MS;
use super::series::INTERVAL_MS;
use super::text::counted;

const MINUTE_MS: u64 = 60_000;
/// A class still misses its targets if its last miss is at most this old, in milliseconds.
const ONGOING_MS: u64 = 15_000;
/// Small counts have a longer tail than their standard deviation suggests, so a finding needs this many further misses.
const SPARE_MISSES: f64 = 2.0;
/// A finding leaves out a cause that has fewer than one in this many misses.
const MINOR_CAUSE: u64 = 5;
/// The share of a strict class's requests that may be very late, if it has no target.
const ALLOWANCE_WITHOUT_TARGET: f64 = 0.1;

/// The targets that an operator has set for a class.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Goal {
    pub ttft_ms: Option<f64>,
    pub tpot_ms: Option<f64>,
    /// The share of requests that should meet them.
    pub share: f64,
}

/// The requests of one class in some interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    pub requests: u64,
    /// The requests that have missed a target, by cause.
    pub misses: BTreeMap<MissCause, u64>,
    /// The requests that may have met their targets or not. They count in `requests`, so that misses which are easy to
    /// prove do not bias the share.
    pub unjudged: u64,
    /// The streams among `requests`, and their misses. All streams can be judged, so they are an unbiased sample.
    pub streams: u64,
    pub missed_streams: u64,
}

impl Tally {
    pub fn count(&mut self, judgement: Judgement) {
        self.requests += 1;
        if !judgement.is_unstreamed {
            self.streams += 1;
            self.missed_streams += u64::from(judgement.cause.is_some());
        }
        if let Some(cause) = judgement.cause {
            *self.misses.entry(cause).or_default() += 1;
        } else if judgement.is_incomplete {
            self.unjudged += 1;
        }
    }

    pub fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.unjudged = self.unjudged.saturating_add(other.unjudged);
        self.streams = self.streams.saturating_add(other.streams);
        self.missed_streams = self.missed_streams.saturating_add(other.missed_streams);
        for (cause, count) in &other.misses {
            let sum = self.misses.entry(*cause).or_default();
            *sum = sum.saturating_add(*count);
        }
    }

    pub fn missed(&self) -> u64 {
        self.misses.values().copied().fold(0, u64::saturating_add)
    }

    /// The share that has met its targets, such as `99.4 %`, or its range if some requests are unjudged. It is rounded
    /// down, so that a miss never reads as 100 %.
    pub fn percent(&self) -> Option<String> {
        let percent = |met: u64| Some((1_000 * u128::from(met)).checked_div(self.requests.into())? as f64 / 10.0);
        let at_most = self.requests.saturating_sub(self.missed());
        if self.unjudged == 0 {
            return Some(format!("{} %", percent(at_most)?));
        }
        Some(format!("{} to {} %", percent(at_most.saturating_sub(self.unjudged))?, percent(at_most)?))
    }

    pub fn commonest_cause(&self) -> Option<(MissCause, u64)> {
        self.misses.iter().map(|(cause, count)| (*cause, *count)).max_by_key(|(_, count)| *count)
    }

    /// The misses and their allowance, among all requests and among the streams alone.
    fn samples(&self, share: Option<f64>) -> [(f64, f64); 2] {
        [
            (self.missed() as f64, allowed(self.requests, share)),
            (self.missed_streams as f64, allowed(self.streams, share)),
        ]
    }

    pub fn is_below(&self, share: Option<f64>) -> bool {
        self.samples(share).into_iter().any(|(missed, allowed)| missed > allowed + 1e-6)
    }

    /// Whether the misses exceed their allowance by more than chance explains, which is three standard deviations.
    pub fn is_clearly_below(&self, share: Option<f64>) -> bool {
        let mut samples = self.samples(share).into_iter();
        samples.any(|(missed, allowed)| missed > allowed + 3.0 * libm::sqrt(allowed) + SPARE_MISSES)
    }

    /// The finding about these requests of `class`. `when` names their interval.
    pub fn diagnosis(&self, class: &WorkloadName, has_targets: bool, when: &str) -> Option<Diagnosis> {
        let (cause, count) = self.commonest_cause()?;
        let requests = counted(self.requests, "request");
        let missed = self.missed();
        let line = if has_targets {
            format!("{class} missed its targets in {missed} of {requests}{when}")
        } else {
            format!("{class} had very late first tokens in {missed} of {requests}{when}")
        };
        let mut evidence = format!("the cause was {} in {count}", cause.words());
        for (other, count) in &self.misses {
            if *other != cause && count.saturating_mul(MINOR_CAUSE) >= missed {
                evidence += &format!(", and {} in {count}", other.words());
            }
        }
        if (1..self.requests).contains(&self.streams) {
            evidence += &format!("; {} of {} missed", self.missed_streams, counted(self.streams, "stream"));
        }
        let found = Fault::note(Topic::Targets, line, advice(cause)).with_figures(evidence);
        Some(if has_targets { found.with_alert("SeamTargetMissed") } else { found }.into())
    }
}

/// The number of requests that may miss, if `share` should meet the targets. `None` stands for a class without any.
fn allowed(requests: u64, share: Option<f64>) -> f64 {
    share.map_or(ALLOWANCE_WITHOUT_TARGET, |share| 1.0 - share) * requests as f64
}

/// The action against misses with this cause.
pub fn advice(cause: MissCause) -> &'static str {
    match cause {
        MissCause::LongPrompt => "give such prompts a class with a longer ttft_target, or use faster prefill engines",
        MissCause::PrefillWait => "add an engine that computes prompts, or move offline work to the class batch",
        MissCause::DecodeWait => {
            "add an engine that generates responses, or give the engines more sessions or KV memory"
        }
        MissCause::Path => "run seamctl paths --all, and check the network between the slowest pairs",
        MissCause::Retry => "run seamctl engines, and read the log of the engine that fails",
        MissCause::SlowSteps => "add an engine that generates responses, unless one is slow or keeps pausing",
        MissCause::Upload => "check the network between the clients and the gateway",
        MissCause::Failure | MissCause::Other => "run seamctl explain with the x-request-id of such a request",
    }
}

/// One class's attainment at one gateway, or at all of them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Attainment {
    pub class: WorkloadName,
    /// `None` for a strict class without targets, whose requests miss only if they are very late.
    pub goal: Option<Goal>,
    pub minute: Tally,
    pub hour: Tally,
    /// A request has missed within the last few seconds.
    pub has_recent_miss: bool,
}

impl Attainment {
    /// Adds up the gateways' figures, by class.
    pub(crate) fn merge(all: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut classes = BTreeMap::<WorkloadName, Self>::new();
        for other in all {
            let Some(sum) = classes.get_mut(&other.class) else {
                classes.insert(other.class.clone(), other);
                continue;
            };
            sum.goal = sum.goal.or(other.goal);
            sum.minute.add(&other.minute);
            sum.hour.add(&other.hour);
            sum.has_recent_miss |= other.has_recent_miss;
        }
        classes.into_values().collect()
    }

    pub(crate) fn diagnosis(&self) -> Option<Diagnosis> {
        let share = self.goal.map(|goal| goal.share);
        if self.has_recent_miss && self.minute.is_clearly_below(share) {
            self.minute.diagnosis(&self.class, share.is_some(), " in the last minute")
        } else if share.is_some() && self.minute.is_below(share) && self.hour.is_clearly_below(share) {
            self.hour.diagnosis(&self.class, true, " in the last hour")
        } else {
            None
        }
    }

    /// The commonest cause of the last minute's misses, among the classes that have a finding.
    pub(crate) fn cause_of_findings(classes: &[Self]) -> Option<MissCause> {
        let mut sum = Tally::default();
        for class in classes.iter().filter(|class| class.diagnosis().is_some()) {
            sum.add(&class.minute);
        }
        Some(sum.commonest_cause()?.0)
    }

    /// Reports the requests that could not be judged. It is only a hint if the class meets its targets even without them.
    pub(crate) fn doubt(&self) -> Option<Diagnosis> {
        let Tally { requests, unjudged, .. } = self.minute;
        if unjudged == 0 {
            return None;
        }
        let at_most_missed = self.minute.missed().saturating_add(unjudged);
        let is_met = at_most_missed as f64 <= allowed(requests, Some(self.goal?.share));
        let requests = counted(requests, "request");
        let line = format!("{unjudged} of {requests} of {} in the last minute could not be judged", self.class);
        let advice = "have the clients stream, or give those that do not a class without targets";
        let found = Fault::note(if is_met { Topic::Hint } else { Topic::Unmeasured }, line, advice);
        Some(found.with_figures("a response that is not streamed does not show when its tokens were ready").into())
    }

    /// Describes misses that are too few for a finding, but too many to say that all is well.
    pub fn minor_misses(&self) -> Option<Diagnosis> {
        if !self.minute.is_below(Some(self.goal?.share)) || self.diagnosis().is_some() {
            return None;
        }
        self.minute.diagnosis(&self.class, true, " in the last minute")
    }
}

/// One model's judged requests in the last hour. Only configured classes are served, which limits their number.
#[derive(Debug, Default)]
pub struct Judgements(BTreeMap<WorkloadName, VecDeque<(u64, Tally)>>);

impl Judgements {
    /// Counts a request that has just ended. `now_ms` is the time on a monotonic clock.
    pub fn count(&mut self, now_ms: u64, class: &WorkloadName, judgement: Judgement) {
        let start = now_ms - now_ms % INTERVAL_MS;
        let intervals = self.0.entry(class.clone()).or_default();
        if intervals.back().is_none_or(|(newest, _)| *newest < start) {
            intervals.retain(|(at, _)| at + HISTORY_MS > start);
            intervals.push_back((start, Tally::default()));
        }
        if let Some((_, tally)) = intervals.back_mut() {
            tally.count(judgement);
        }
    }

    /// Whether no request has been judged in the last hour.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.0.values().filter_map(VecDeque::back).all(|(start, _)| start + HISTORY_MS <= now_ms)
    }

    /// Returns `None` if the class has had no judged request in the last hour.
    pub fn attainment(&self, now_ms: u64, class: &WorkloadName, goal: Option<Goal>) -> Option<Attainment> {
        let mut minute = Tally::default();
        let mut hour = Tally::default();
        let mut has_recent_miss = false;
        for (start, tally) in self.0.get(class)? {
            let age_ms = now_ms.saturating_sub(*start);
            if age_ms < HISTORY_MS {
                hour.add(tally);
            }
            if age_ms < MINUTE_MS {
                minute.add(tally);
            }
            has_recent_miss |= age_ms < ONGOING_MS && tally.missed() > 0;
        }
        if hour.requests == 0 {
            return None;
        }
        Some(Attainment { class: class.clone(), goal, minute, hour, has_recent_miss })
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const GOAL: Option<Goal> = Some(Goal { ttft_ms: Some(450.0), tpot_ms: None, share: 0.99 });

    fn count(all: &mut Judgements, now_ms: u64, requests: u64, cause: Option<MissCause>) {
        for _ in 0..requests {
            all.count(now_ms, &"chat".parse().unwrap(), Judgement { cause, ..Judgement::default() });
        }
    }

    fn at(all: &Judgements, now_ms: u64, goal: Option<Goal>) -> Attainment {
        all.attainment(now_ms, &"chat".parse().unwrap(), goal).unwrap()
    }

    #[test]
    fn the_misses_of_all_gateways_are_one_finding_with_the_commonest_cause() {
        let mut first = Judgements::default();
        let mut second = Judgements::default();
        count(&mut first, 0, 90, None);
        count(&mut first, 0, 4, Some(MissCause::Path));
        count(&mut first, 0, 3, Some(MissCause::PrefillWait));
        count(&mut second, 0, 3, Some(MissCause::PrefillWait));
        let [chat] = &Attainment::merge([at(&first, 1, GOAL), at(&second, 1, GOAL)])[..] else { panic!() };
        assert_eq!(chat.minute.percent().unwrap(), "90 %");
        let found = chat.diagnosis().unwrap();
        assert_eq!(found.line, "chat missed its targets in 10 of 100 requests in the last minute");
        assert_eq!(found.evidence, "the cause was a wait for prefill in 6, and the KV transfer in 4");
        assert_eq!(found.fault.alert.unwrap(), "SeamTargetMissed");
    }

    #[test]
    fn unjudged_requests_are_named_and_neither_meet_nor_miss() {
        let with = |met, missed, unjudged| {
            let mut all = Judgements::default();
            count(&mut all, 0, met, None);
            count(&mut all, 0, missed, Some(MissCause::Failure));
            for _ in 0..unjudged {
                all.count(
                    0,
                    &"chat".parse().unwrap(),
                    Judgement { is_incomplete: true, is_unstreamed: true, ..Judgement::default() },
                );
            }
            at(&all, 1, GOAL)
        };
        let unknown = with(5, 0, 995);
        assert_eq!((unknown.minute.percent().unwrap(), unknown.diagnosis()), ("0.5 to 100 %".to_owned(), None));
        let doubt = unknown.doubt().unwrap();
        assert_eq!(doubt.line, "995 of 1000 requests of chat in the last minute could not be judged");
        assert_eq!(doubt.fault.topic, Topic::Unmeasured);
        assert_eq!(with(995, 0, 5).doubt().unwrap().fault.topic, Topic::Hint);
        assert_eq!(with(10, 0, 0).doubt(), None);
        assert!(with(92, 8, 900).diagnosis().unwrap().evidence.ends_with("; 8 of 100 streams missed"));
        assert!(with(0, 500, 500).diagnosis().unwrap().line.contains("in 500 of 1000 requests"));
    }

    #[test]
    fn a_finding_ends_with_its_misses_and_the_hour_keeps_them() {
        let mut all = Judgements::default();
        count(&mut all, 0, 20, Some(MissCause::DecodeWait));
        assert!(at(&all, 10_000, None).diagnosis().unwrap().line.contains("very late first tokens in 20 of 20"));
        assert_eq!(at(&all, 20_000, None).diagnosis(), None);
        count(&mut all, 70_000, 100, None);
        let later = at(&all, 70_000, GOAL);
        assert_eq!((later.diagnosis(), later.minor_misses()), (None, None));
        assert_eq!((later.minute.percent().unwrap(), later.hour.percent().unwrap()), ("100 %".into(), "83.3 %".into()));
        assert_eq!(all.attainment(70_000 + HISTORY_MS, &later.class, GOAL), None);
    }

    #[test]
    fn a_few_misses_are_shown_but_make_no_finding_until_they_last() {
        let mut all = Judgements::default();
        for minute in 0..20 {
            count(&mut all, minute * MINUTE_MS, 38, None);
            count(&mut all, minute * MINUTE_MS, 2, Some(MissCause::Retry));
            let now = at(&all, minute * MINUTE_MS, GOAL);
            assert_ne!(now.minor_misses().is_some(), now.diagnosis().is_some());
            assert_eq!(at(&all, minute * MINUTE_MS, GOAL).diagnosis().is_some(), minute > 2);
        }
    }

    #[test]
    fn ten_minutes_well_within_the_allowance_make_no_finding() {
        for (seed, interval_ms, one_in) in (0..10).flat_map(|seed| [(seed, 100, 500), (seed, 1_000, 200)]) {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut all = Judgements::default();
            for now_ms in (0..10 * MINUTE_MS).step_by(interval_ms) {
                let is_missed = rng.next_u32() % one_in == 0;
                count(&mut all, now_ms, 1, is_missed.then_some(MissCause::PrefillWait));
                assert!(now_ms % 1_000 != 0 || at(&all, now_ms, GOAL).diagnosis().is_none(), "seed {seed}");
            }
        }
    }
}
