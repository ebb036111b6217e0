//! Detects an overloaded machine. Agents measure time spent waiting for a CPU as path latency, and here they all share
//! one process, so a run on a busy machine measures the machine rather than the paths.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::report::{GrayReport, MachineReport, Report};

/// The interval between measurements of scheduling delay.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// A scheduling delay of at least this long counts as a wait for a CPU.
const HARMFUL_DELAY: Duration = Duration::from_millis(5);
/// If scheduling delays add up to more than this share of the stream's duration, they may hide a fault.
const MAX_DELAYED_SHARE: f64 = 0.1;

/// The scheduling delay of an idle task on the agents' runtime.
#[derive(Default)]
pub(crate) struct Lateness {
    longest_us: AtomicU64,
    held_up_us: AtomicU64,
}

impl Lateness {
    /// Measures scheduling delay until the future is dropped. Run it as a task on the agents' runtime.
    pub(crate) async fn watch(&self) -> Infallible {
        loop {
            let due = Instant::now() + SAMPLE_INTERVAL;
            sleep_until(due).await;
            self.record(due.elapsed());
        }
    }

    fn record(&self, late: Duration) {
        let late_us = u64::try_from(late.as_micros()).unwrap_or(u64::MAX);
        self.longest_us.fetch_max(late_us, Ordering::Relaxed);
        if late >= HARMFUL_DELAY {
            self.held_up_us.fetch_add(late_us, Ordering::Relaxed);
        }
    }

    /// Judges whether scheduling delays spoiled a run. A run is not spoiled if the injected fault was detected, the
    /// path recovered, and there was no false alarm.
    pub(crate) fn judge(&self, report: &Report) -> MachineReport {
        let ms = |us: &AtomicU64| us.load(Ordering::Relaxed) as f64 / 1_000.0;
        let held_up_ms = ms(&self.held_up_us);
        let gray = report.gray.as_ref();
        let is_early =
            |gray: &GrayReport| gray.timeline.iter().any(|it| it.at_ms < gray.at_ms && it.state != "healthy");
        let has_false_alarm = !report.other_paths.is_empty() || gray.is_some_and(is_early);
        // Blame a false alarm on the machine if there was any delay, because one delay can cause it. Blame a missed
        // fault on the machine only after many delays, because a short request stream can also be the cause.
        let has_missed = gray.is_some_and(|gray| gray.healthy_after_ms.is_none());
        let too_slow =
            has_false_alarm && held_up_ms > 0.0 || has_missed && held_up_ms > MAX_DELAYED_SHARE * report.stream_ms;
        MachineReport { longest_wait_ms: ms(&self.longest_us), held_up_ms, too_slow }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::report::{OtherPath, StateAt};

    #[test]
    fn the_machine_is_blamed_only_if_it_was_late_and_detection_was_wrong() {
        let state = |at_ms, state: &str| StateAt { at_ms, state: state.into() };
        let timeline = vec![state(0.0, "healthy"), state(1_100.0, "degraded_usable")];
        let seen = GrayReport { at_ms: 1_000.0, healthy_after_ms: Some(500.0), timeline, ..GrayReport::default() };
        let run = |gray: GrayReport| Report { gray: Some(gray), stream_ms: 300.0, ..Report::default() };
        let other_paths = vec![OtherPath { path: "p1>d2/r0/mock".into(), timeline: Vec::new() }];
        let muddled = [
            Report { other_paths, ..run(seen.clone()) },
            run(GrayReport { at_ms: 2_000.0, ..seen.clone() }),
            run(GrayReport { healthy_after_ms: None, ..seen.clone() }),
        ];
        let lateness = Lateness::default();
        lateness.record(Duration::from_millis(4));
        assert!(muddled.iter().all(|report| !lateness.judge(report).too_slow));
        lateness.record(Duration::from_millis(30));
        lateness.record(Duration::from_millis(10));
        assert!(muddled.iter().all(|report| lateness.judge(report).too_slow));
        let seldom = muddled.map(|report| lateness.judge(&Report { stream_ms: 8_000.0, ..report }).too_slow);
        assert_eq!(seldom, [true, true, false]);
        assert_eq!(
            lateness.judge(&run(seen)),
            MachineReport { longest_wait_ms: 30.0, held_up_ms: 40.0, too_slow: false }
        );
    }

    #[tokio::test(start_paused = true)]
    async fn scheduling_delay_is_measured() {
        let lateness = Lateness::default();
        let mut watching = std::pin::pin!(lateness.watch());
        assert!(futures_util::FutureExt::now_or_never(&mut watching).is_none());
        tokio::time::advance(SAMPLE_INTERVAL + Duration::from_millis(40)).await;
        assert!(futures_util::FutureExt::now_or_never(&mut watching).is_none());
        assert_eq!(lateness.judge(&Report::default()).longest_wait_ms, 40.0);
    }
}
