//! Percentages, means and modes, rounded as in the published aggregates.

use seam_types::model::PathState;

/// A ratio: `met` out of `total`.
#[derive(Clone, Copy, Default)]
pub(super) struct Share {
    pub(super) total: u32,
    pub(super) met: u32,
}

impl Share {
    pub(super) fn count(&mut self, met: bool) {
        self.total += 1;
        self.met += u32::from(met);
    }

    pub(super) fn of(items: impl IntoIterator<Item = bool>) -> Self {
        let mut share = Self::default();
        items.into_iter().for_each(|met| share.count(met));
        share
    }

    /// The percentage, to one decimal; 0 if nothing was counted.
    pub(super) fn pct(self) -> f64 {
        if self.total == 0 { 0.0 } else { rounded(f64::from(self.met) * 100.0 / f64::from(self.total), 1) }
    }
}

/// The mean of `values`; 0 if there are none.
pub(super) fn mean(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut sum = 0.0;
    let mut count = 0_u32;
    for value in values {
        sum += value;
        count += 1;
    }
    if count == 0 { 0.0 } else { sum / f64::from(count) }
}

/// Rounds `value` to `decimals` as when printed, half to even.
pub(super) fn rounded(value: f64, decimals: usize) -> f64 {
    format!("{value:.decimals$}").parse().unwrap_or(value)
}

/// The most frequent state; the less severe one wins a tie.
pub(super) fn dominant(states: impl IntoIterator<Item = PathState>) -> Option<PathState> {
    let mut counts = std::collections::BTreeMap::<PathState, u32>::new();
    states.into_iter().for_each(|state| *counts.entry(state).or_default() += 1);
    counts.into_iter().rev().max_by_key(|(_, count)| *count).map(|(state, _)| state)
}
