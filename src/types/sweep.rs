//! Chooses how many seeds or rounds, or how much simulated time, a test covers.

/// Returns `full` if `SEAM_SWEEPS=full`, as in the CI stage `simulation:sweeps`, and otherwise `quick`.
pub fn sweep<T>(quick: T, full: T) -> T {
    let size = std::env::var("SEAM_SWEEPS").unwrap_or_default();
    assert!(matches!(&*size, "" | "quick" | "full"), "SEAM_SWEEPS: found '{size}', allowed quick or full");
    if size == "full" { full } else { quick }
}
