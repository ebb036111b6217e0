//! Chooses round ticks and formats their labels, using only operations that give the same result on every platform.

/// The maximum number of decimals in a label.
const MAX_DECIMALS: u8 = 9;

/// An axis's range, with its ticks in ascending order.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Scale {
    pub(super) from: f64,
    pub(super) to: f64,
    pub(super) ticks: Vec<Tick>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Tick {
    pub(super) at: f64,
    pub(super) text: String,
}

impl Scale {
    /// Creates a scale with about `intervals` intervals between ticks. The scale spans `range` if one is given, and
    /// otherwise the smallest range with round ends that covers `low` to `high`.
    pub(super) fn new(range: Option<(f64, f64)>, low: f64, high: f64, intervals: u32) -> Self {
        let (low, high) = match range {
            Some(range) => range,
            None => widened(low, high),
        };
        let step = Step::new(high - low, intervals);
        let first = low / step.width();
        let last = high / step.width();
        // A tick within this fraction of a step from an end of the range counts as lying on that end. This allows for
        // rounding errors.
        let slack = 1e-6;
        let (first, last, from, to) = match range {
            Some(_) => ((first - slack).ceil(), (last + slack).floor(), low, high),
            None => {
                let first = (first + slack).floor();
                let last = (last - slack).ceil().max(first + 1.0);
                (first, last, step.at(first), step.at(last))
            }
        };
        let count = (last - first).clamp(0.0, 100.0) as u32;
        let ticks = (0..=count)
            .map(|index| step.at(first + f64::from(index)))
            .map(|at| Tick { at, text: fixed(at, step.decimals()) })
            .collect();
        Self { from, to, ticks }
    }

    /// Maps a value to a pixel position, with the scale's ends at `from` and `to`.
    pub(super) fn position(&self, value: f64, from: f64, to: f64) -> f64 {
        from + (value - self.from) / (self.to - self.from) * (to - from)
    }
}

/// Widens a range that holds only a single value, so that the range also includes zero.
fn widened(low: f64, high: f64) -> (f64, f64) {
    let size = low.abs().max(high.abs());
    if high - low > 1e-9_f64.max(size * 1e-9) {
        (low, high)
    } else if size < 1e-9 {
        (0.0, 1.0)
    } else {
        (low.min(0.0), high.max(0.0))
    }
}

/// Extends a vertical axis's range to include zero, if the data then still spans at least half of the axis.
pub(super) fn with_near_zero(low: f64, high: f64) -> (f64, f64) {
    if low >= 0.0 && low <= high / 2.0 {
        (0.0, high)
    } else if high <= 0.0 && high >= low / 2.0 {
        (low, 0.0)
    } else {
        (low, high)
    }
}

/// The distance between ticks: 1, 2, 2.5 or 5 times a power of ten.
struct Step {
    tenths: u32,
    exponent: i32,
}

impl Step {
    /// The smallest step that cuts `span` into at most `intervals` and gives readable labels.
    fn new(span: f64, intervals: u32) -> Self {
        let min_width = span / f64::from(intervals.max(1)) * (1.0 - 1e-9);
        let lowest = -i32::from(MAX_DECIMALS);
        for exponent in lowest..=13 {
            for tenths in [10, 20, 25, 50] {
                let step = Self { tenths, exponent };
                // Skip a step of exactly 2.5, which suits integer data badly. Steps such as 25 and 0.25 are fine.
                let is_readable = tenths != 25 || (exponent != 0 && exponent > lowest);
                if is_readable && step.width() >= min_width {
                    return step;
                }
            }
        }
        Self { tenths: 10, exponent: 14 }
    }

    fn width(&self) -> f64 {
        self.at(1.0)
    }

    /// The value of tick number `index`, which must be an integer. Powers of ten up to 10²² are exact in an `f64`, so
    /// only the final multiplication or division causes a rounding error.
    fn at(&self, index: f64) -> f64 {
        let tenths = index * f64::from(self.tenths);
        let exponent = self.exponent - 1;
        let power = (0..exponent.unsigned_abs()).fold(1.0, |power, _| power * 10.0);
        let at = if exponent < 0 { tenths / power } else { tenths * power };
        // Adding 0.0 turns -0.0 into 0.0.
        at + 0.0
    }

    fn decimals(&self) -> u8 {
        let decimals = (-self.exponent).max(0) + i32::from(self.tenths == 25 && self.exponent <= 0);
        u8::try_from(decimals).unwrap_or(MAX_DECIMALS)
    }
}

/// Chooses the number of decimals with which to print `values`.
///
/// It prefers the smallest number that shows every value exactly, but allows at most one decimal, or at most three if
/// all values are below 10. If that is not enough, it returns as many decimals as the largest value needs for three
/// significant digits. This fallback is at most four, and at least one if the largest value is below 1,000.
pub(super) fn decimals(values: impl Iterator<Item = f64> + Clone) -> u8 {
    for decimals in 0..=3_u8 {
        let power = (0..decimals).fold(1.0, |power, _| power * 10.0);
        let exact = |value: f64| {
            let scaled = value * power;
            (scaled - scaled.round()).abs() <= 1e-9 * scaled.abs().max(1.0)
        };
        if values.clone().all(exact) && (decimals < 2 || values.clone().all(|value| value.abs() < 10.0)) {
            return decimals;
        }
    }
    match values.map(f64::abs).fold(0.0, f64::max) {
        size if size >= 1000.0 => 0,
        size if size >= 10.0 => 1,
        size if size >= 1.0 => 2,
        size if size >= 0.1 => 3,
        _ => 4,
    }
}

/// Formats a number with this many decimals, and with thousands separators from 10,000 up.
pub(super) fn fixed(value: f64, decimals: u8) -> String {
    let text = format!("{:.*}", usize::from(decimals), value.abs());
    let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
    let mut out = String::new();
    // Omit the minus sign if the value rounds to zero.
    if value < 0.0 && text.contains(|c: char| ('1'..='9').contains(&c)) {
        out.push('-');
    }
    for (index, digit) in whole.chars().enumerate() {
        let rest = whole.len() - index;
        if index > 0 && whole.len() > 4 && rest % 3 == 0 {
            out.push(',');
        }
        out.push(digit);
    }
    if !fraction.is_empty() {
        out.push('.');
        out.push_str(fraction);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(scale: &Scale) -> Vec<&str> {
        scale.ticks.iter().map(|tick| tick.text.as_str()).collect()
    }

    #[test]
    fn a_range_from_the_data_ends_on_round_numbers() {
        let scale = Scale::new(None, 3.2, 97.0, 5);
        assert_eq!((scale.from, scale.to), (0.0, 100.0));
        assert_eq!(texts(&scale), ["0", "20", "40", "60", "80", "100"]);
        let scale = Scale::new(None, -0.13, 0.42, 5);
        assert_eq!(texts(&scale), ["-0.2", "0.0", "0.2", "0.4", "0.6"]);
        let scale = Scale::new(None, 1.0, 67.0, 7);
        assert_eq!((scale.from, scale.to), (0.0, 70.0));
    }

    #[test]
    fn a_given_range_keeps_its_ends_and_has_ticks_inside() {
        let scale = Scale::new(Some((0.0, 67.0)), 0.0, 0.0, 5);
        assert_eq!((scale.from, scale.to), (0.0, 67.0));
        assert_eq!(texts(&scale), ["0", "20", "40", "60"]);
    }

    #[test]
    fn ticks_are_never_closer_than_their_decimals_can_tell_apart() {
        for high in [0.001, 0.07, 1.0, 3.0, 12.5, 999.0, 4.2e6, 1e12] {
            for intervals in 1..10 {
                let scale = Scale::new(None, 0.0, high, intervals);
                let texts = texts(&scale);
                assert!(texts.windows(2).all(|pair| pair[0] != pair[1]), "{texts:?}");
                assert!(texts.len() >= 2 && scale.to >= high);
            }
        }
    }

    #[test]
    fn a_single_value_gets_a_range_with_zero() {
        assert_eq!(Scale::new(None, 7.0, 7.0, 5).from, 0.0);
        assert_eq!(Scale::new(None, -7.0, -7.0, 5).to, 0.0);
        let scale = Scale::new(None, 0.0, 0.0, 5);
        assert_eq!((scale.from, scale.to), (0.0, 1.0));
    }

    #[test]
    fn zero_is_shown_where_it_is_near() {
        assert_eq!(with_near_zero(10.0, 100.0), (0.0, 100.0));
        assert_eq!(with_near_zero(90.0, 100.0), (90.0, 100.0));
        assert_eq!(with_near_zero(-100.0, -1.0), (-100.0, 0.0));
        assert_eq!(with_near_zero(-5.0, 5.0), (-5.0, 5.0));
    }

    #[test]
    fn numbers_are_written_with_commas_and_without_a_minus_before_zero() {
        assert_eq!(fixed(1_234_567.0, 0), "1,234,567");
        assert_eq!(fixed(9_999.5, 1), "9999.5");
        assert_eq!(fixed(-12_345.25, 2), "-12,345.25");
        assert_eq!(fixed(-0.04, 1), "0.0");
    }

    #[test]
    fn values_get_the_decimals_that_they_need() {
        assert_eq!(decimals([95.5, 82.6, 100.0, 7.0].into_iter()), 1);
        assert_eq!(decimals([1.0, 20.0].into_iter()), 0);
        assert_eq!(decimals([1.0 / 3.0].into_iter()), 3);
        assert_eq!(decimals([1234.56].into_iter()), 0);
        assert_eq!(decimals([2.75, 1.5].into_iter()), 2);
        assert_eq!(decimals(std::iter::empty()), 0);
    }
}
