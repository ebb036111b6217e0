//! Summaries of measured values.

/// The quantile `share` (above 0, up to 1) by the nearest-rank method, so always one of the values. Sorts them. `None`
/// if there are none.
pub fn quantile(values: &mut [f64], share: f64) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get((libm::ceil(share * values.len() as f64) as usize).checked_sub(1)?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_the_value_of_the_nearest_rank() {
        let mut values = [4.0, 1.0, 3.0, 2.0];
        let found = [0.01, 0.5, 0.51, 1.0].map(|share| quantile(&mut values, share));
        assert_eq!(found, [1.0, 2.0, 3.0, 4.0].map(Some));
        assert_eq!(quantile(&mut [], 0.5), None);
    }
}
