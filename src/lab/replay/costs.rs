//! Gives access to the gateway's per-host cost estimates in journal items. These functions exist because the entry
//! types of the released API have no field for the estimates.

use seam_types::model::NodeName;

use super::class_changes::ClassChanges;
use super::journal::{Item, What};
use super::retrial::Retrial;

/// The gateway's cost estimate for each decode host, in milliseconds, if `item` is a route request that has them. Empty
/// for any other item.
#[must_use]
pub fn gateway_costs(item: &Item) -> &[(NodeName, u32)] {
    item.costs.as_slice()
}

/// Feeds the next item of an incarnation's journal to `retrial`. Unlike [`Retrial::entry`], this also passes on the
/// recorded cost estimates, so that decisions use them.
pub fn feed_retrial(retrial: &mut Retrial, item: Item) {
    match item.what {
        What::Segment(_) | What::Skipped(_) => {}
        What::Entry(entry) => retrial.entry_with_costs(entry, &item.costs),
        What::Missing(_) | What::Broken(_) => retrial.interrupted(),
    }
}

/// Sets the classes that `retrial` uses under its changed rules, in place of the classes that a gateway sent with the
/// recorded requests. Call it before the first entry, because it starts a new incarnation.
pub fn change_classes(retrial: &mut Retrial, classes: ClassChanges) {
    retrial.classes = classes;
    retrial.next_life();
}
