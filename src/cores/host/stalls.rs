//! This host's own stalls, each with the time needed to catch up afterwards. A measurement taken during them says
//! nothing about the path.

use std::collections::VecDeque;

use seam_types::core::Mono;

use crate::health::stall::CATCH_UP_MS;

/// Maximum stalls kept; the oldest are evicted.
const MAX_STALLS: usize = 256;
/// The shortest stall that is followed by a catch-up period, in milliseconds. Shorter ones leave no significant
/// backlog, and a busy host has many of them every second.
const PAUSE_MS: f64 = 100.0;

/// The periods in which this host was stalled or catching up, oldest first and disjoint.
#[derive(Clone, Debug, Default)]
pub struct Stalls(VecDeque<(Mono, Mono)>);

impl Stalls {
    /// Records a stall. One of at least 100 ms is extended by a catch-up time as long as itself, up to a second.
    pub fn add(&mut self, from: Mono, until: Mono) {
        let stalled_ms = ms(from, until);
        let catch_up_ms = if stalled_ms < PAUSE_MS { 0.0 } else { stalled_ms.min(CATCH_UP_MS) };
        let until = Mono(until.0.saturating_add((catch_up_ms * 1e6) as u64));
        if let Some(last) = self.0.back_mut().filter(|last| from <= last.1) {
            last.1 = until.max(last.1);
            return;
        }
        if self.0.len() == MAX_STALLS {
            self.0.pop_front();
        }
        self.0.push_back((from, until));
    }

    /// Milliseconds between `start` and `now` in which this host was late. `stalled_since` is the start of a stall that
    /// is in progress.
    #[must_use]
    pub fn late_ms(&self, start: Mono, now: Mono, stalled_since: Option<Mono>) -> f64 {
        let past = self.0.iter().rev().take_while(|(_, until)| *until > start);
        let past_ms: f64 = past.map(|(from, until)| ms(start.max(*from), now.min(*until))).sum();
        let counted = self.0.back().map_or(start, |(_, until)| start.max(*until));
        past_ms + stalled_since.map_or(0.0, |since| ms(counted.max(since), now))
    }
}

fn ms(from: Mono, until: Mono) -> f64 {
    until.0.saturating_sub(from.0) as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    #[test]
    fn long_stall_includes_catch_up_time_and_overlaps_count_once() {
        let mut stalls = Stalls::default();
        stalls.add(at(1_000), at(1_300));
        let late = |stalls: &Stalls, start, now| stalls.late_ms(at(start), at(now), None);
        assert_eq!(late(&stalls, 0, 5_000), 600.0);
        assert_eq!(
            [late(&stalls, 1_300, 1_310), late(&stalls, 1_590, 1_610), late(&stalls, 1_600, 2_000)],
            [10.0, 10.0, 0.0]
        );
        // A second stall during the catch-up time.
        stalls.add(at(1_400), at(1_550));
        assert_eq!(late(&stalls, 0, 5_000), 700.0);
        stalls.add(at(10_000), at(20_000));
        assert_eq!(late(&stalls, 20_000, 30_000), CATCH_UP_MS);
        assert_eq!(stalls.late_ms(at(20_900), at(21_300), Some(at(20_950))), 400.0, "a new stall is in progress");
    }

    #[test]
    fn short_stall_has_no_catch_up_time() {
        let mut stalls = Stalls::default();
        for number in 0..2 * MAX_STALLS as u64 {
            stalls.add(at(number * 100), at(number * 100 + 8));
        }
        assert_eq!(stalls.0.len(), MAX_STALLS);
        assert_eq!(stalls.late_ms(at(51_000), at(51_100), None), 8.0);
        assert_eq!(stalls.late_ms(at(51_008), at(51_100), None), 0.0);
        assert_eq!(stalls.late_ms(at(51_150), at(51_250), Some(at(51_210))), 40.0);
    }
}
