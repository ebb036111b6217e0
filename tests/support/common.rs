//! Helpers shared by the in-process and multi-process agent tests.

use std::time::Duration;

use seam_types::api::RouteRequest;
use tokio::time::{Instant, sleep};

/// The timeout for `until`. Ample on any real machine; emulated ones raise it with `SEAM_TEST_PATIENCE_S`.
pub(crate) fn wait_timeout() -> Duration {
    let seconds = std::env::var("SEAM_TEST_PATIENCE_S").ok().map(|seconds| seconds.parse().unwrap());
    Duration::from_secs(seconds.unwrap_or(60))
}

/// Polls until a condition holds, or panics on timeout.
pub(crate) async fn until<F: AsyncFnMut() -> bool>(what: &str, mut condition: F) {
    let (start, wait_timeout) = (Instant::now(), wait_timeout());
    while !condition().await {
        assert!(start.elapsed() < wait_timeout, "timed out waiting until: {what}");
        // A poll can cost milliseconds of CPU time, so a long wait polls less often.
        sleep((start.elapsed() / 20).clamp(Duration::from_millis(5), Duration::from_millis(50))).await;
    }
}

pub(crate) fn request(workload: &str, kv_bytes: u64) -> RouteRequest {
    RouteRequest::new(workload.parse().unwrap(), kv_bytes)
}
