//! Adapts the demo's playback speed to the machine's spare CPU time.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::Options;

const MEASURE_FOR: Duration = Duration::from_millis(400);
/// The agents keep about this many CPUs busy at their peaks.
const THREADS: usize = 2;
/// The playback speed on an idle machine. At this speed, a debug build uses about half the capacity of two CPUs.
const IDLE_SPEEDUP: f64 = if cfg!(dev_profile) { 7.0 } else { 20.0 };
const MIN_SPEEDUP: f64 = 2.0;
/// The built-in stream has this many requests in 20 s.
const REQUESTS_PER_SPEEDUP: f64 = 64.0;
/// The shortest gap between two clock readings that counts as a wait for a CPU. Shorter gaps are caused by interrupts.
const MIN_WAIT: Duration = Duration::from_micros(200);

/// The share of its time that a thread waits for a CPU on this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Noise {
    waiting_share: f64,
}

impl Noise {
    /// Measures CPU contention by keeping two threads busy for 0.4 s.
    pub async fn measure() -> Self {
        let threads = join_all((0..THREADS).map(|_| tokio::task::spawn_blocking(waits))).await;
        let waited: Duration = threads.into_iter().flatten().flatten().sum();
        Self { waiting_share: waited.div_duration_f64(MEASURE_FOR) / THREADS as f64 }
    }

    /// A playback speed that this machine can keep up with.
    #[must_use]
    pub fn speedup(self) -> f64 {
        (IDLE_SPEEDUP * (1.0 - self.waiting_share)).round().max(MIN_SPEEDUP)
    }

    /// The number of requests that keeps a run short at [this machine's playback speed](Self::speedup).
    #[must_use]
    pub fn requests(self) -> usize {
        Options::default().requests.min((REQUESTS_PER_SPEEDUP * self.speedup()) as usize)
    }
}

/// Reads the clock in a busy loop, and returns the gaps in which this thread did not run.
fn waits() -> Vec<Duration> {
    let start = Instant::now();
    let mut last = Duration::ZERO;
    let mut waits = Vec::new();
    while last < MEASURE_FOR {
        let now = start.elapsed();
        waits.extend(now.checked_sub(last).filter(|gap| *gap >= MIN_WAIT));
        last = now;
    }
    waits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busier_machine_gets_a_slower_pace_up_to_a_limit() {
        let [idle, busy, stalled] = [0.0, 0.5, 150.0].map(|waiting_share| Noise { waiting_share });
        assert!(idle.speedup() > busy.speedup() && busy.speedup() > stalled.speedup());
        assert_eq!((stalled.speedup(), stalled.requests()), (2.0, 128));
    }
}
