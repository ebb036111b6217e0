//! Summaries of measured values.

/// Sorts `values` and returns the quantile `share`, which must be in (0, 1]. It uses the nearest-rank method, so the
/// result is always one of the values. Returns `None` if `values` is empty.
pub fn quantile(values: &mut [f64], share: f64) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get((libm::ceil(share * values.len() as f64) as usize).checked_sub(1)?).copied()
}

/// The middle value, or the mean of the middle two.
pub fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        odd if odd % 2 == 1 => values.get(middle).copied(),
        _ => Some((values.get(middle - 1)? + values.get(middle)?) / 2.0),
    }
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

    #[test]
    fn the_median_of_an_even_number_lies_between_the_middle_two() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![0.3, 0.1, 0.2]), Some(0.2));
        assert_eq!(median(vec![0.4, 0.0, 0.2, 0.0]), Some(0.1));
    }
}
