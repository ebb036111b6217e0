//! Process exit for the agent.

/// Exits with this status. A build with NIXL or UCX skips the exit handlers: Debian's libibverbs driver crashes when
/// the libibverbs in NIXL's wheel unloads it, and the crash would replace the status.
///
/// No destructors run, so flush important data first.
pub fn exit(status: i32) -> ! {
    #[cfg(any(feature = "nixl", feature = "ucx"))]
    // SAFETY: `_exit` only ends the process. Standard error is unbuffered.
    unsafe {
        libc::_exit(status)
    }
    #[cfg(not(any(feature = "nixl", feature = "ucx")))]
    std::process::exit(status)
}
