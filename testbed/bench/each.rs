//! The time of something too short to be timed alone.

use std::time::Duration;

const ROUNDS: usize = 15;

/// Prints what each of `times` took that `round` does: the median of the rounds, the least and the most.
pub fn print(name: &str, times: u32, mut round: impl FnMut() -> Duration) {
    // The first fills the caches.
    let mut each: Vec<Duration> = (0..=ROUNDS).map(|_| round() / times).skip(1).collect();
    each.sort();
    if let (Some(median), Some(least), Some(most)) = (each.get(ROUNDS / 2), each.first(), each.last()) {
        println!("{name}: {median:?} [{least:?} to {most:?}]");
    }
}
