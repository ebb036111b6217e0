//! What one client has been charged in its lane, in tokens.
//!
//! The length of an output is known only at its end, and clients set `max_tokens` far above it. A request is therefore
//! charged an estimate when it starts, and the difference goes into the charge of its client's next request. Without
//! the estimate, a client with long outputs would take every free session until the first of them had ended.

use serde::{Deserialize, Serialize};

use crate::request::RequestProfile;

/// The initial estimate of a request's output tokens, unless the request's own limit is smaller. Used until real
/// outputs are known.
const FIRST_ESTIMATE: u64 = 1_024;
/// The weight of the newest output in the EWMA of [`OutputRatio`].
const NEWEST_WEIGHT: f64 = 0.25;

/// The size of a request, as far as it is known before it runs.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Size {
    prompt: u64,
    max_output: u64,
}

impl Size {
    pub(super) fn of(demand: &RequestProfile) -> Self {
        Self { prompt: demand.tokens, max_output: demand.max_output_tokens.unwrap_or(u64::MAX).max(1) }
    }

    fn first_estimate(self) -> f64 {
        self.max_output.min(FIRST_ESTIMATE) as f64
    }
}

/// The ratio of real outputs to their first estimates; `None` until a request has ended.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct OutputRatio(Option<f64>);

impl OutputRatio {
    pub(super) fn record(&mut self, size: Size, output: u64) {
        let ratio = output as f64 / size.first_estimate();
        self.0 = Some(self.0.map_or(ratio, |mean| mean + NEWEST_WEIGHT * (ratio - mean)));
    }

    fn estimate(self, size: Size) -> u64 {
        ((size.first_estimate() * self.0.unwrap_or(1.0)).round() as u64).min(size.max_output)
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Account {
    /// The virtual time at which the client's last request was due, or at which the client began to wait.
    pub(super) clock: u64,
    /// The tokens that the client has used beyond what it was charged; negative if it was overcharged.
    debt: i64,
    ratio: OutputRatio,
    /// The number of the client's requests that have been charged and have not ended.
    pub(super) unsettled: u32,
}

impl Account {
    /// Creates an account that starts with its lane's output ratio, assuming that a new client behaves like the others.
    pub(super) fn new(ratio: OutputRatio) -> Self {
        Self { ratio, ..Self::default() }
    }

    /// The time on the lane's clock at which a request of this size is due.
    pub(super) fn due(&self, size: Size) -> u64 {
        self.clock.saturating_add(self.owed(size).max(0).unsigned_abs())
    }

    fn owed(&self, size: Size) -> i64 {
        self.debt.saturating_add_unsigned(size.prompt.saturating_add(self.ratio.estimate(size)))
    }

    /// Charges a request that starts, and returns the estimate of its output.
    pub(super) fn charge(&mut self, size: Size) -> u64 {
        self.clock = self.due(size);
        self.debt = self.owed(size).min(0);
        self.unsettled += 1;
        self.ratio.estimate(size)
    }

    /// Corrects the charge of a request that has ended. The estimate stands if its `output` is not known.
    pub(super) fn settle(&mut self, size: Size, estimate: u64, output: Option<u64>) {
        self.unsettled -= 1;
        if let Some(output) = output {
            self.debt = self.debt.saturating_add_unsigned(output).saturating_sub_unsigned(estimate);
            self.ratio.record(size, output);
        }
    }
}
