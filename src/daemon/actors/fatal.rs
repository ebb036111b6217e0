//! Ends a process that cannot go on.

use std::time::Duration;

use super::journal;
use crate::exit::exit;

/// The exit status of a process whose core has failed.
pub(crate) const CORE_FAILED: i32 = 70;
/// Timeout for flushing the journal before a fatal exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Exits the process.
pub(crate) fn core_failed(reason: &str) -> ! {
    tracing::error!(%reason, "a core failed; exiting because its state cannot be trusted");
    end_process(CORE_FAILED);
}

/// Flushes the journal and exits.
pub(crate) fn end_process(status: i32) -> ! {
    journal::flush_all(FLUSH_TIMEOUT);
    exit(status);
}
