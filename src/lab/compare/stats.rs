//! Means over seeds, with 95 % confidence intervals.

use std::fmt;

/// Two-sided 95 % critical values of Student's t, for samples of two to ten values.
const STUDENT: [f64; 9] = [12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262];

/// A mean, with the half-width of its 95 % confidence interval if there are at least two values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Mean {
    pub(super) value: f64,
    pub(super) within: Option<f64>,
}

impl Mean {
    /// The mean of the values that are present.
    pub(super) fn of(values: impl IntoIterator<Item = Option<f64>>) -> Option<Self> {
        let values: Vec<f64> = values.into_iter().flatten().collect();
        let freedom = values.len().checked_sub(1)? as f64;
        let value = values.iter().sum::<f64>() / (freedom + 1.0);
        let within = values.len().checked_sub(2).map(|row| {
            // For larger samples, approximate Student's t by a series expansion, which is accurate to 0.2 %.
            let student = STUDENT.get(row).copied().unwrap_or(1.96 + 2.372 / freedom + 2.823 / (freedom * freedom));
            let squares: f64 = values.iter().map(|one| (one - value) * (one - value)).sum();
            student * libm::sqrt(squares / freedom / (freedom + 1.0))
        });
        Some(Self { value, within })
    }
}

impl fmt::Display for Mean {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1}", rounded(self.value, 10.0))?;
        self.within.map_or(Ok(()), |within| write!(f, " ± {within:.1}"))
    }
}

/// Rounds to the nearest multiple of `1 / parts`, never to negative zero.
pub(super) fn rounded(value: f64, parts: f64) -> f64 {
    libm::round(value * parts) / parts + 0.0
}

/// `part` as a percentage of `whole`; `None` if `whole` is 0.
pub(super) fn percent(part: usize, whole: usize) -> Option<f64> {
    (whole > 0).then(|| 100.0 * part as f64 / whole as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confidence_intervals_match_the_t_table() {
        let of = |count: u32| Mean::of((1..=count).map(|value| Some(f64::from(value))).chain([None]));
        assert_eq!(of(0), None);
        assert_eq!(of(1).unwrap().to_string(), "1.0");
        assert_eq!(of(3).unwrap().to_string(), "2.0 ± 2.5");
        assert!((of(30).unwrap().within.unwrap() - 3.287).abs() < 0.001);
    }
}
