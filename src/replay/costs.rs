//! The gateway's costs in a journal's items, for which the released entries have no field.

use super::journal::{Item, What};
use super::retrial::Retrial;
use crate::model::NodeName;

/// What the gateway said that the request of this turn costs on each decode host, in milliseconds; empty for all other
/// items.
#[must_use]
pub fn gateway_costs(item: &Item) -> &[(NodeName, u32)] {
    item.costs.as_slice()
}

/// Gives a retrial the next item of a life. Unlike [`Retrial::entry`], it decides with the recorded costs.
pub fn retry_item(retrial: &mut Retrial, item: Item) {
    match item.what {
        What::Segment(_) | What::Skipped(_) => {}
        What::Entry(entry) => retrial.entry_with_costs(entry, &item.costs),
        What::Missing(_) | What::Broken(_) => retrial.interrupted(),
    }
}
