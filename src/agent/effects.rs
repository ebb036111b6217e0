//! Performs the outputs of the health, policy and ledger cores, and applies mesh events. This is where a core's output
//! reaches the other cores, the prober, the transfers and the console.

pub(in crate::agent) mod health;
pub(in crate::agent) mod lease_calls;
pub(in crate::agent) mod ledger;
pub(in crate::agent) mod policy;
pub(in crate::agent) mod steps;
