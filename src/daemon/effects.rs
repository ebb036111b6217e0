//! Performs the outputs of the health, policy and ledger cores, and applies mesh events. This is where a core's output
//! reaches the other cores, the prober, the transfers and the console.

pub(crate) mod health;
pub(crate) mod lease_calls;
pub(crate) mod ledger;
pub(crate) mod policy;
pub(crate) mod steps;
