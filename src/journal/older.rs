//! The readers of the formats that earlier releases stored. They convert into today's types, so that no other code has
//! to know those formats. `tests/data/` has a fixture of each.

pub(crate) mod costs;
pub(crate) mod faults;
pub(crate) mod format1;
pub(crate) mod records;
pub(crate) mod routing;
