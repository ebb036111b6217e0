//! Guards against process-wide side effects of the libraries that are loaded at run time (NIXL, UCX).

/// Reserves SIGHUP for config reloads. When loaded, UCX installs a SIGHUP handler that turns on its debug logging;
/// `UCX_DEBUG_SIGNO=0` disables that. A value that is already in the environment takes precedence.
///
/// Must be called while the process has one thread.
pub(crate) fn reserve_sighup() {
    const SIGNAL: &str = "UCX_DEBUG_SIGNO";
    if std::env::var_os(SIGNAL).is_none() {
        // SAFETY: no other thread exists yet, so none can read the environment concurrently.
        unsafe { std::env::set_var(SIGNAL, "0") };
    }
}
