//! A gateway's traffic over the last hour, by model, in counts that can be added across time and across gateways.

use std::collections::BTreeMap;

use seam_router::StageTimes;
use seam_types::model::WorkloadName;
use serde::{Deserialize, Serialize};

use super::HISTORY_MS;

/// The length of one interval, in milliseconds.
pub(super) const INTERVAL_MS: u64 = 5_000;
/// The maximum number of models that are counted separately in one interval.
const MAX_MODELS: usize = 256;
/// An interval that starts this far in the future is dropped, because it was recorded before the clock was set back.
const FUTURE_MS: u64 = 60_000;
/// The smallest duration in a histogram, in milliseconds.
const SMALLEST_MS: f64 = 0.1;
/// The number of histogram buckets between a duration and twice that duration. With this many, quantiles are accurate
/// to within 5 %.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

/// A histogram of durations with logarithmic buckets. It holds the index and the count of each non-empty bucket, sorted
/// by index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram(Vec<(u8, u32)>);

impl Histogram {
    /// Counts one duration.
    pub fn record(&mut self, ms: f64) {
        self.add(Self::bucket(ms), 1);
    }

    fn bucket(ms: f64) -> u8 {
        // The cast saturates at both ends.
        (libm::log2(ms / SMALLEST_MS) * BUCKETS_PER_DOUBLING).round() as u8
    }

    fn add(&mut self, bucket: u8, count: u32) {
        let at = self.0.partition_point(|(other, _)| *other < bucket);
        match self.0.get_mut(at).filter(|(other, _)| *other == bucket) {
            Some((_, sum)) => *sum = sum.saturating_add(count),
            None => self.0.insert(at, (bucket, count)),
        }
    }

    fn add_all(&mut self, other: &Self) {
        other.0.iter().for_each(|(bucket, count)| self.add(*bucket, *count));
    }

    /// The quantile `share` of the durations, in milliseconds; `None` if the histogram is empty.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let total = self.0.iter().map(|(_, count)| f64::from(*count)).sum::<f64>();
        let mut below = 0.0;
        let (bucket, _) = self.0.iter().find(|(_, count)| {
            below += f64::from(*count);
            below >= share * total
        })?;
        Some((SMALLEST_MS * libm::exp2(f64::from(*bucket) / BUCKETS_PER_DOUBLING) * 100.0).round() / 100.0)
    }
}

/// The total time that a set of streams spent in each stage before their first tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StageSums {
    streams: u64,
    /// The total microseconds, by stage name.
    sums_us: BTreeMap<String, u64>,
}

impl StageSums {
    fn add(&mut self, stage: &str, us: u64) {
        match self.sums_us.get_mut(stage) {
            Some(sum) => *sum = sum.saturating_add(us),
            None => _ = self.sums_us.insert(stage.to_owned(), us),
        }
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        self.streams = self.streams.saturating_add(other.streams);
        other.sums_us.iter().for_each(|(stage, us)| self.add(stage, *us));
    }

    /// The mean milliseconds of each stage. Unlike percentiles, they add up to the mean time to the first token.
    pub(super) fn means_ms(&self) -> BTreeMap<String, f64> {
        let mean = |us: u64| (us as f64 / self.streams.max(1) as f64 / 10.0).round() / 100.0;
        self.sums_us.iter().map(|(stage, us)| (stage.clone(), mean(*us))).collect()
    }
}

/// The traffic counters of one interval. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Requests that ended.
    pub requests: u64,
    /// Requests that failed.
    pub errors: u64,
    /// Streams that moved to another endpoint.
    pub moves: u64,
    /// The prompt tokens of successful requests.
    pub prompt_tokens: u64,
    /// The number of those prompt tokens that were cache hits.
    pub cached_tokens: u64,
    /// The most requests that waited in the gateway at once.
    pub queued: u64,
    /// The times from arrival to the first token of a successful stream.
    pub first_token: Histogram,
    /// The same times by class. Only configured classes are served, which limits their number.
    pub first_token_by_class: BTreeMap<WorkloadName, Histogram>,
    /// The stage times of the streams that have ended, by class.
    pub stages_by_class: BTreeMap<WorkloadName, StageSums>,
    /// Each stream's mean time between tokens.
    pub per_token: Histogram,
}

impl Counts {
    /// Counts the time to the first token of a successful stream.
    pub fn record_first_token(&mut self, class: &WorkloadName, ms: f64) {
        let bucket = Histogram::bucket(ms);
        self.first_token.add(bucket, 1);
        match self.first_token_by_class.get_mut(class) {
            Some(times) => times.add(bucket, 1),
            None => self.first_token_by_class.entry(class.clone()).or_default().add(bucket, 1),
        }
    }

    pub fn record_stages(&mut self, class: &WorkloadName, times: &StageTimes) {
        let sums = self.stages_by_class.entry(class.clone()).or_default();
        sums.streams += 1;
        times.iter().for_each(|(stage, ms)| sums.add(stage, (ms * 1e3).round() as u64));
    }

    /// Adds the counts of another model or gateway in the same interval.
    pub(super) fn add_concurrent(&mut self, other: &Self) {
        let queued = self.queued.saturating_add(other.queued);
        self.add_later(other);
        self.queued = queued;
    }

    /// Adds the counts of another interval.
    fn add_later(&mut self, other: &Self) {
        for (sum, more) in [
            (&mut self.requests, other.requests),
            (&mut self.errors, other.errors),
            (&mut self.moves, other.moves),
            (&mut self.prompt_tokens, other.prompt_tokens),
            (&mut self.cached_tokens, other.cached_tokens),
        ] {
            *sum = sum.saturating_add(more);
        }
        self.queued = self.queued.max(other.queued);
        self.first_token.add_all(&other.first_token);
        self.per_token.add_all(&other.per_token);
        for (class, times) in &other.first_token_by_class {
            self.first_token_by_class.entry(class.clone()).or_default().add_all(times);
        }
        for (class, sums) in &other.stages_by_class {
            self.stages_by_class.entry(class.clone()).or_default().add_all(sums);
        }
    }
}

/// The counts by interval and then by model. An interval's key is its start, in milliseconds since the Unix epoch. The
/// model `""` collects the requests without a known model.
#[derive(Debug, Default)]
pub struct Series(BTreeMap<u64, BTreeMap<String, Counts>>);

impl Series {
    /// Applies `change` to a model's counts in the current interval. If the interval already has too many models,
    /// applies it to the model `""` instead and returns false.
    pub fn count(&mut self, now_ms: u64, model: &str, change: impl FnOnce(&mut Counts)) -> bool {
        let start = now_ms - now_ms % INTERVAL_MS;
        if !self.0.contains_key(&start) {
            self.0.retain(|at, _| (now_ms.saturating_sub(HISTORY_MS)..now_ms + FUTURE_MS).contains(at));
        }
        let models = self.0.entry(start).or_default();
        if let Some(counts) = models.get_mut(model) {
            change(counts);
            return true;
        }
        let fits = models.len() < MAX_MODELS;
        change(models.entry(if fits { model } else { "" }.to_owned()).or_default());
        fits
    }

    /// The counts since `since_ms`, summed into steps that begin at multiples of `step_ms`. If `model` is `None`, all
    /// models are included.
    pub(super) fn steps(&self, since_ms: u64, step_ms: u64, model: Option<&str>) -> Vec<(u64, Counts)> {
        let mut steps = BTreeMap::<u64, Counts>::new();
        for (start, models) in self.0.range(since_ms..) {
            let mut sum = Counts::default();
            let wanted = models.iter().filter(|(name, _)| model.is_none_or(|model| model == *name));
            wanted.for_each(|(_, counts)| sum.add_concurrent(counts));
            steps.entry(start - start % step_ms).or_default().add_later(&sum);
        }
        steps.into_iter().collect()
    }

    /// Each model's counts from `since_ms` on.
    pub(super) fn by_model(&self, since_ms: u64) -> BTreeMap<String, Counts> {
        let mut sums = BTreeMap::<String, Counts>::new();
        for (model, counts) in self.0.range(since_ms..).flat_map(|(_, models)| models) {
            sums.entry(model.clone()).or_default().add_later(counts);
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_within_five_per_cent() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        (1..=1_000).rev().for_each(|ms| histogram.record(f64::from(ms)));
        for (share, exact) in [(0.5, 500.0), (0.99, 990.0), (0.001, 1.0)] {
            assert!((histogram.quantile(share).unwrap() / exact - 1.0).abs() < 0.05, "{share}");
        }
        [0.0, -1.0, f64::NAN, f64::INFINITY].into_iter().for_each(|ms| histogram.record(ms));
        assert_eq!(histogram.quantile(0.001), Some(SMALLEST_MS));
    }

    #[test]
    fn queues_add_up_across_models_but_not_over_time() {
        let mut series = Series::default();
        for (now_ms, model, queued) in [(0, "a", 2), (1, "b", 3), (INTERVAL_MS, "a", 4)] {
            series.count(now_ms, model, |counts| (counts.requests, counts.queued) = (1, queued));
        }
        let step = |model| series.steps(0, 60_000, model).into_iter().map(|(_, it)| (it.requests, it.queued)).next();
        assert_eq!([step(None), step(Some("a"))], [Some((3, 5)), Some((2, 4))]);
    }

    #[test]
    fn memory_is_bounded_in_time_and_in_models_and_no_request_is_lost() {
        let mut series = Series::default();
        let day_ms = 24 * HISTORY_MS;
        (0..day_ms).step_by(1_000).for_each(|now_ms| _ = series.count(now_ms, "a", |_| {}));
        assert_eq!(series.0.len() as u64, HISTORY_MS / INTERVAL_MS + 1);
        // The clock is set back.
        let fitting = (0..1_000).filter(|model| series.count(0, &model.to_string(), |counts| counts.requests += 1));
        assert_eq!(fitting.count(), MAX_MODELS);
        assert_eq!((series.0.len(), series.steps(0, INTERVAL_MS, None)[0].1.requests), (1, 1_000));
    }
}
