//! Access to the gateway's per-host cost estimates in journal items. The released entry types have no field for them.

use super::class_changes::ClassChanges;
use super::journal::{Item, What};
use super::retrial::Retrial;
use crate::base::model::NodeName;

/// The gateway's cost estimate for each decode host, in milliseconds, if `item` is a route request that has them. Empty
/// for any other item.
#[must_use]
pub fn gateway_costs(item: &Item) -> &[(NodeName, u32)] {
    item.costs.as_slice()
}

/// Feeds a retrial the incarnation's next item. Unlike [`Retrial::entry`], it decides with the recorded costs.
pub fn feed_retrial(retrial: &mut Retrial, item: Item) {
    match item.what {
        What::Segment(_) | What::Skipped(_) => {}
        What::Entry(entry) => retrial.entry_with_costs(entry, &item.costs),
        What::Missing(_) | What::Broken(_) => retrial.interrupted(),
    }
}

/// Makes a retrial's changed rules replace the classes that a gateway sent with its requests.
pub fn change_classes(retrial: &mut Retrial, classes: ClassChanges) {
    retrial.classes = classes;
}
