//! Fits the demo to its machine. To an agent, a wait for a CPU looks like a slow path. So all limits on latency are
//! multiplied by one factor, and so is the fault. The factor grows with those waits, up to a limit. The pace follows
//! the CPU time that is left.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::Options;

const MEASURE_FOR: Duration = Duration::from_millis(400);
/// The agents keep about this many CPUs busy at their peaks.
const THREADS: usize = 2;
/// The agents share one process, so they delay each other even on an idle machine. The largest fault stays below
/// `LATE_BY_MS`, from which batch requests would leave the path too.
const FACTORS: RangeInclusive<f64> = 8.0..=11.0;
/// A probe or a transfer waits for a CPU many times.
const FACTOR_PER_MS: f64 = 2.0;
/// At the default limits, this delay gives a GFS of 0.21, which is `degraded_usable`.
const FAULT_MS: f64 = 19.0;
/// At this speed a debug build takes about half of two CPUs.
const IDLE_SPEEDUP: f64 = if cfg!(dev_profile) { 7.0 } else { 20.0 };
const MIN_SPEEDUP: f64 = 2.0;
/// The built-in stream has this many requests in 20 s.
const REQUESTS_PER_SPEEDUP: f64 = 64.0;
/// A shorter gap between two readings of the clock is an interrupt.
const MIN_WAIT: Duration = Duration::from_micros(200);

/// How long a thread waits for a CPU on this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Noise {
    longest_wait: Duration,
    waiting_share: f64,
}

impl Noise {
    /// Keeps two threads busy for 0.4 s.
    pub async fn measure() -> Self {
        let threads = join_all((0..THREADS).map(|_| tokio::task::spawn_blocking(waits))).await;
        let waits = Vec::from_iter(threads.into_iter().flatten().flatten());
        Self {
            longest_wait: waits.iter().max().copied().unwrap_or_default(),
            waiting_share: waits.iter().sum::<Duration>().div_duration_f64(MEASURE_FOR) / THREADS as f64,
        }
    }

    /// A playback speed that this machine can keep up with.
    #[must_use]
    pub fn speedup(self) -> f64 {
        (IDLE_SPEEDUP * (1.0 - self.waiting_share)).round().max(MIN_SPEEDUP)
    }

    /// The requests of a run that is short at [that speed](Self::speedup).
    #[must_use]
    pub fn requests(self) -> usize {
        Options::default().requests.min((REQUESTS_PER_SPEEDUP * self.speedup()) as usize)
    }

    pub(super) fn factor(self) -> f64 {
        (self.longest_wait.as_secs_f64() * 1e3 * FACTOR_PER_MS).ceil().clamp(*FACTORS.start(), *FACTORS.end())
    }

    pub(super) fn fault_ms(self) -> f64 {
        FAULT_MS * self.factor()
    }

    /// A probe counts as lost after four intervals, which the fault must not reach.
    pub(super) fn probe_interval(self) -> Duration {
        Duration::from_millis(self.fault_ms() as u64 / 2)
    }
}

impl fmt::Display for Noise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (wait_ms, factor) = (self.longest_wait.as_secs_f64() * 1e3, self.factor());
        write!(f, "threads wait up to {wait_ms:.1} ms for a CPU here; latency limits are {factor} times the defaults")
    }
}

/// Reads the clock without a pause, and returns the gaps in which this thread did not run.
fn waits() -> Vec<Duration> {
    let (start, mut last, mut waits) = (Instant::now(), Duration::ZERO, Vec::new());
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
    use crate::cores::policy::late::LATE_BY_MS;

    #[test]
    fn a_noisier_machine_gets_a_larger_fault_and_a_slower_pace_up_to_a_limit() {
        let noise = |(ms, waiting_share)| Noise { longest_wait: Duration::from_millis(ms), waiting_share };
        let [idle, busy, stalled] = [(0, 0.0), (8, 0.5), (60_000, 150.0)].map(noise);
        assert_eq!([idle, busy, stalled].map(Noise::fault_ms), [152.0, 209.0, 209.0]);
        assert!(stalled.fault_ms() < LATE_BY_MS);
        assert!(idle.speedup() > busy.speedup() && busy.speedup() > stalled.speedup());
        assert_eq!((stalled.speedup(), stalled.requests()), (2.0, 128));
    }
}
