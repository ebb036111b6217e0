//! Probes and transfers. These modules do I/O and make no decisions, so their actors can be restarted after a failure.

pub(in crate::agent) mod lateness;
pub(in crate::agent) mod probe;
pub(in crate::agent) mod rails;
pub(in crate::agent) mod state;
pub(in crate::agent) mod transfer;
