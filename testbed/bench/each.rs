//! Times operations that are too short to time individually.

use std::time::Duration;

const ROUNDS: usize = 15;

/// Prints the time per operation, where `round` runs `times` operations: median, minimum and maximum over the rounds.
pub fn print(name: &str, times: u32, mut round: impl FnMut() -> Duration) {
    // The first round warms the caches.
    let mut each: Vec<Duration> = (0..=ROUNDS).map(|_| round() / times).skip(1).collect();
    each.sort();
    if let (Some(median), Some(least), Some(most)) = (each.get(ROUNDS / 2), each.first(), each.last()) {
        println!("{name}: {median:?} [{least:?} to {most:?}]");
    }
}
