//! The retry budget: retries may add 10 % to the load, which protects failing engines from a retry storm.

use serde::{Deserialize, Serialize};

use crate::base::core::Mono;

/// The length of the sliding window.
const WINDOW_S: usize = 10;
/// The retries that a window always allows.
const MIN_RETRIES: u32 = 3;
const REQUESTS_PER_RETRY: u32 = 10;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RetryBudget {
    /// A ring buffer with one entry for each second of the window.
    seconds: [Second; WINDOW_S],
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Second {
    /// The second that this entry covers, counted from 1 so that 0 marks an unused slot.
    number: u64,
    requests: u32,
    retries: u32,
}

impl RetryBudget {
    /// Counts a new request.
    pub(crate) fn deposit(&mut self, now: Mono) {
        if let Some(second) = self.current(now) {
            second.requests = second.requests.saturating_add(1);
        }
    }

    /// Takes one retry from the budget, or returns the time at which to try again.
    pub(crate) fn withdraw(&mut self, now: Mono) -> Result<(), Mono> {
        self.check(now)?;
        self.current(now).into_iter().for_each(|second| second.retries += 1);
        Ok(())
    }

    /// Like [`withdraw`](Self::withdraw), without taking the retry.
    pub(crate) fn check(&self, now: Mono) -> Result<(), Mono> {
        let number = second_number(now);
        let window = || self.seconds.iter().filter(|second| second.number + WINDOW_S as u64 > number);
        let (requests, retries) = window().fold((0_u32, 0_u32), |(requests, retries), second| {
            (requests.saturating_add(second.requests), retries.saturating_add(second.retries))
        });
        if retries >= (requests / REQUESTS_PER_RETRY).max(MIN_RETRIES) {
            let oldest = window().filter(|second| second.retries > 0).map(|second| second.number).min();
            return Err(Mono((oldest.unwrap_or(number) + WINDOW_S as u64 - 1).saturating_mul(1_000_000_000)));
        }
        Ok(())
    }

    fn current(&mut self, now: Mono) -> Option<&mut Second> {
        let number = second_number(now);
        let second = self.seconds.get_mut(usize::try_from(number % WINDOW_S as u64).ok()?)?;
        if second.number != number {
            *second = Second { number, ..Second::default() };
        }
        Some(second)
    }
}

fn second_number(now: Mono) -> u64 {
    now.0 / 1_000_000_000 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono(seconds * 1_000_000_000)
    }

    #[test]
    fn allows_three_retries_or_a_tenth_of_the_requests() {
        let mut budget = RetryBudget::default();
        for _ in 0..3 {
            budget.withdraw(at(5)).unwrap();
        }
        let again = budget.withdraw(at(6)).unwrap_err();
        assert!(again > at(14) && again <= at(16), "{again:?}");
        budget.withdraw(again).unwrap();
        for _ in 0..100 {
            budget.deposit(at(40));
        }
        let taken = (0..50).take_while(|_| budget.withdraw(at(41)).is_ok()).count();
        assert_eq!(taken, 10);
    }
}
