//! Process exit for the agent.

/// Exits the process with this status. A build with NIXL or UCX skips the exit handlers. During those handlers, the
/// libibverbs that is bundled in NIXL's Python wheel unloads Debian's libibverbs driver, which then crashes. The
/// process would report that crash instead of `status`.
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
