//! A Prometheus histogram. Comparing two scrapes of it gives lower and upper bounds on the values observed in between.

/// The maximum number of buckets kept. For observations beyond the last kept bucket, the histogram's sum is the only
/// upper bound.
const BOUNDS: usize = 16;

/// One histogram, summed over its label sets.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Histogram {
    /// Upper bounds with their cumulative counts.
    buckets: [Option<(f64, f64)>; BOUNDS],
    pub(super) sum: f64,
    pub(super) count: f64,
}

/// The observations that have fallen between two bounds.
pub(super) struct Bucket {
    pub(super) above: f64,
    pub(super) up_to: f64,
    pub(super) count: f64,
}

/// Fills a bucket for a simulated engine.
pub fn add_to_bucket(histogram: &mut Histogram, bound: f64, count: f64) {
    histogram.add(bound, count);
}

/// Records one observation of a simulated engine, whose buckets have these bounds.
pub fn observe(histogram: &mut Histogram, bounds: &[f64], value: f64) {
    histogram.sum += value;
    histogram.count += 1.0;
    bounds.iter().for_each(|bound| histogram.add(*bound, f64::from(value <= *bound)));
}

impl Histogram {
    /// Adds one series' observations up to `bound`.
    pub(super) fn add(&mut self, bound: f64, count: f64) {
        if let Some(bucket) = self.buckets.iter_mut().find(|bucket| bucket.is_none_or(|(known, _)| known == bound)) {
            bucket.get_or_insert((bound, 0.0)).1 += count;
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.sum += other.sum;
        self.count += other.count;
        other.buckets.iter().flatten().for_each(|(bound, count)| self.add(*bound, *count));
    }

    /// The number of observations that are known to exceed `value`.
    pub(super) fn count_above(&self, value: f64) -> f64 {
        let higher = self.buckets.iter().flatten().filter(|(bound, _)| *bound >= value);
        higher.map(|(_, count)| self.count - count).fold(0.0, f64::max)
    }

    /// The lowest bucket bound that covers at least `count` of the observations made since the scrape `earlier`.
    pub(super) fn bound_of(&self, earlier: &Self, count: f64) -> Option<f64> {
        let buckets = self.buckets.iter().flatten().zip(earlier.buckets.iter().flatten());
        buckets.filter(|((_, now), (_, before))| now - before >= count).map(|((bound, _), _)| *bound).reduce(f64::min)
    }

    /// Divides the `total` observations since the scrape `earlier` among the buckets, lowest first.
    pub(super) fn buckets_since(&self, earlier: &Self, total: f64) -> impl Iterator<Item = Bucket> {
        let both = self.buckets.iter().flatten().zip(earlier.buckets.iter().flatten());
        let cumulative = both.map(|((bound, now), (_, before))| (*bound, now - before));
        let mut last = (0.0, 0.0);
        cumulative.chain([(f64::INFINITY, total)]).map(move |(up_to, count)| {
            let (above, below) = std::mem::replace(&mut last, (up_to, count));
            Bucket { above, up_to, count: count - below }
        })
    }

    /// A lower and an upper bound for all observations since `earlier`; `None` if there were none.
    pub(super) fn span_since(&self, earlier: &Self) -> Option<(f64, f64)> {
        let count = self.count - earlier.count;
        let sum = self.sum - earlier.sum;
        let mut lower = if count == 1.0 { sum } else { 0.0 };
        let mut upper = sum;
        for ((bound, now), (_, before)) in self.buckets.iter().flatten().zip(earlier.buckets.iter().flatten()) {
            if now - before >= count {
                upper = upper.min(*bound);
            } else if now == before {
                lower = lower.max(*bound);
            }
        }
        (count > 0.0 && 0.0 <= lower && lower <= upper).then_some((lower, upper))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(values: &[f64]) -> Histogram {
        let mut histogram = Histogram { sum: values.iter().sum(), count: values.len() as f64, ..Histogram::default() };
        for bound in [1.0, 10.0, 100.0, f64::INFINITY] {
            values.iter().for_each(|value| histogram.add(bound, f64::from(*value <= bound)));
        }
        histogram
    }

    #[test]
    fn new_observations_lie_between_their_buckets_bounds_and_below_their_sum() {
        let since = |new: &[f64]| of(&[&[0.5], new].concat()).span_since(&of(&[0.5]));
        assert_eq!(since(&[]), None);
        assert_eq!(since(&[7.0]), Some((7.0, 7.0)));
        assert_eq!(since(&[7.0, 8.0]), Some((1.0, 10.0)));
        assert_eq!(since(&[0.5, 20.0]), Some((0.0, 20.5)));
        assert_eq!(since(&[200.0, 300.0]), Some((100.0, 500.0)));
        assert_eq!(of(&[1.0]).span_since(&of(&[1.0, 2.0])), None, "another process");
    }
}
