//! The baseline with which an endpoint's speed is compared.

/// The lower median; `None` unless it is positive. Using the lower one means that if half of the endpoints are slow,
/// they are compared with the fast half.
pub(crate) fn lower_median(mut values: Vec<f64>) -> Option<f64> {
    let middle = values.len().checked_sub(1)? / 2;
    Some(*values.select_nth_unstable_by(middle, f64::total_cmp).1).filter(|median| *median > 0.0)
}
