//! Ends the stop of a gateway whose remaining requests get nowhere, for example because their engine hangs.

use std::time::Duration;

use tokio::time::{Instant, sleep};

const STALL_LIMIT: Duration = Duration::from_secs(600);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Returns once `is_advancing` has been false for [`STALL_LIMIT`].
pub(crate) async fn await_stall(is_advancing: impl Fn() -> bool) {
    let mut advanced_at = Instant::now();
    while advanced_at.elapsed() < STALL_LIMIT {
        sleep(LOOK_EVERY).await;
        if is_advancing() {
            advanced_at = Instant::now();
        }
    }
    tracing::warn!("no engine has worked on the remaining requests for 10 minutes; stopping without them");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_limit_counts_from_the_last_progress() {
        let began = Instant::now();
        let hour = Duration::from_secs(3_600);
        await_stall(|| began.elapsed() <= hour).await;
        assert_eq!(began.elapsed(), hour + STALL_LIMIT);
    }
}
