//! How large a loss is.

use crate::world::{SECOND, Time};

#[derive(Debug, PartialEq)]
pub(crate) struct Detail {
    /// A count, or seconds. Larger is worse.
    pub(crate) size: f64,
    pub(crate) text: String,
}

impl Detail {
    pub(crate) fn count(count: usize, text: String) -> Self {
        Self { size: count as f64, text }
    }

    pub(super) fn time(time: Time, text: String) -> Self {
        Self { size: time as f64 / SECOND as f64, text }
    }
}
