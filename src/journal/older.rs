//! Converts what earlier releases stored into today's types.

pub(crate) mod costs;
pub(crate) mod faults;
pub(crate) mod records;
