//! A rank's latency and transfer histograms, with fixed buckets. `metrics.rs` prints them.

pub(super) const REQUEST_SECONDS: &[f64] =
    &[0.3, 0.5, 0.8, 1.0, 1.5, 2.0, 2.5, 5.0, 10.0, 15.0, 20.0, 30.0, 40.0, 50.0, 60.0, 120.0, 240.0, 480.0, 960.0];
const TOKEN_SECONDS: &[f64] = &[
    0.001, 0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 2.5, 5.0, 10.0, 20.0, 40.0, 80.0,
];
const FETCH_SECONDS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 5.0];
const FETCH_BYTES: &[f64] = &[2_048.0, 131_072.0, 2_097_152.0, 33_554_432.0, 536_870_912.0, 8_589_934_592.0];
const PROMPT_TOKENS: &[f64] = &[1.0, 10.0, 100.0, 1_000.0, 10_000.0, 100_000.0];
const MAX_BUCKETS: usize = 20;

#[derive(Clone, Copy)]
pub(super) struct Histogram {
    pub(super) bounds: &'static [f64],
    /// The count in each bucket; not cumulative.
    pub(super) buckets: [u64; MAX_BUCKETS],
    pub(super) count: u64,
    pub(super) sum: f64,
}

impl Histogram {
    pub(super) fn new(bounds: &'static [f64]) -> Self {
        Self { bounds, buckets: [0; MAX_BUCKETS], count: 0, sum: 0.0 }
    }

    pub(super) fn observe(&mut self, value: f64, times: u64) {
        if let Some((bucket, _)) = self.buckets.iter_mut().zip(self.bounds).find(|(_, bound)| value <= **bound) {
            *bucket += times;
        }
        self.count += times;
        self.sum += value * times as f64;
    }
}

#[derive(Clone, Copy)]
pub(super) struct Histograms {
    pub(super) queue: Histogram,
    pub(super) prefill: Histogram,
    pub(super) computed_tokens: Histogram,
    pub(super) first_token: Histogram,
    pub(super) inter_token: Histogram,
    pub(super) end_to_end: Histogram,
    pub(super) fetch_seconds: Histogram,
    pub(super) fetch_bytes: Histogram,
}

impl Default for Histograms {
    fn default() -> Self {
        Self {
            queue: Histogram::new(REQUEST_SECONDS),
            prefill: Histogram::new(REQUEST_SECONDS),
            computed_tokens: Histogram::new(PROMPT_TOKENS),
            first_token: Histogram::new(TOKEN_SECONDS),
            inter_token: Histogram::new(TOKEN_SECONDS),
            end_to_end: Histogram::new(REQUEST_SECONDS),
            fetch_seconds: Histogram::new(FETCH_SECONDS),
            fetch_bytes: Histogram::new(FETCH_BYTES),
        }
    }
}
