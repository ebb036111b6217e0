//! Probes and transfers. These modules do I/O and make no decisions, so their actors can be restarted after a failure.

pub(crate) mod lateness;
pub(crate) mod probe;
pub(crate) mod rails;
pub(crate) mod state;
pub(crate) mod transfer;
