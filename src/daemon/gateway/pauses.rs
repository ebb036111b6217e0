//! Measures stalls of the gateway process itself, so that the router does not blame a KV path for the delay.

use std::sync::Weak;
use std::time::Duration;

use seam_router::Input;
use tokio::time::{Instant, sleep};

use super::state::Gateway;

/// The period of the timer. A stall that is shorter than this is ignored, because every transfer's time limit allows
/// for it.
const PERIOD: Duration = Duration::from_millis(60);
/// The period while the gateway times no transfers.
const IDLE_PERIOD: Duration = Duration::from_secs(1);

/// Runs until the gateway is dropped.
pub(super) async fn measure(gateway: Weak<Gateway>) {
    while let Some(is_timing) = gateway.upgrade().map(|it| it.cores.router.read(|fleet, _| fleet.paths.is_timing())) {
        let began = Instant::now();
        sleep(if is_timing { PERIOD } else { IDLE_PERIOD }).await;
        let pause = began.elapsed().saturating_sub(PERIOD);
        if is_timing
            && pause >= PERIOD
            && let Some(gateway) = gateway.upgrade()
        {
            gateway.cores.router.step(Input::Paused(pause));
        }
    }
}
