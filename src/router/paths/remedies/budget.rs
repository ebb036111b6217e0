//! One model's budgets for the remedies against bad KV paths. The budgets apply even while paths are gray, because a
//! wrong verdict could otherwise trigger any number of remedies.
//!
//! Each budget is a leaky bucket. A remedy adds its cost to a debt, client traffic pays the debt off, and a remedy may
//! start only while the debt is below a limit.

use serde::{Deserialize, Serialize};

use crate::paths::scales::RATE_WINDOW_S;

/// The tokens that `Doubt` tests may transfer, as a share of the tokens in client handovers.
const DOUBT_SHARE: f64 = 0.01;
/// The tokens that `Fault` and `Routine` tests may transfer together, as a share of the tokens in client handovers.
const FAULT_SHARE: f64 = 0.09;
/// The rate that `Doubt` tests are allowed even without client handovers, in tokens per second. Without a minimum, a
/// verdict that has stopped all handovers could never be cleared.
const MIN_DOUBT_RATE: f64 = 32.0;
/// Like `MIN_DOUBT_RATE`, but for `Fault` and `Routine` tests together.
const MIN_FAULT_RATE: f64 = 512.0;
/// The debt limit for `Doubt` tests, in tokens. It equals 5 tests of the smallest regular size, which a quiet fleet
/// needs to tell a faulty pair from its two ends.
const DOUBT_BURST: f64 = 10_240.0;
/// The debt limit for `Fault` tests, in tokens. It equals 16 tests of the smallest regular size.
const FAULT_BURST: f64 = 32_768.0;
/// The debt limit for `Routine` tests, in tokens. It equals 2 tests of the smallest regular size.
const ROUTINE_BURST: f64 = 4_096.0;
/// The cost multiplier for a test whose prompt cannot be cached and must be computed each time. GPU time is scarcer
/// than bandwidth.
pub(crate) const FULL_PREFILL_WEIGHT: u64 = 3;
/// The share of time for which unsplit prompts may stall the model's streams.
const STALL_SHARE: f64 = 0.11;
/// The burst of stall time that is allowed on top of that share, in seconds.
const STALL_BURST_S: f64 = 0.75;

/// Why a test transfer is sent. It decides which budget pays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TestReason {
    /// A transfer was late, which may be just the noise that every fleet has.
    Doubt,
    /// A fault is evident, and the test shows how far it reaches or confirms its repair.
    Fault,
    /// A gray path is retested. These tests share their rate with `Fault`, but have a separate debt. Otherwise the
    /// burst of tests that found a fault would block retests, and a repair could go unnoticed for a minute.
    Routine,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Budget {
    /// An exponentially decaying sum of the tokens in client handovers.
    recent_tokens: f64,
    /// The debts for the three test reasons, in tokens.
    doubt_debt: f64,
    fault_debt: f64,
    #[serde(default)]
    routine_debt: f64,
    /// The debt for unsplit prompts, expressed as seconds for which all of the model's streams are stalled.
    stall_debt_s: f64,
    /// The number of other gateways. Gateways share their test results, so they also divide the budget for a fault
    /// among themselves.
    pub(super) other_gateways: u32,
}

impl Budget {
    pub(crate) fn record_handover(&mut self, tokens: u64) {
        self.recent_tokens += tokens as f64;
    }

    pub(crate) fn repay(&mut self, seconds: f64) {
        let faded_tokens = self.recent_tokens * (seconds / RATE_WINDOW_S).min(1.0);
        self.recent_tokens -= faded_tokens;
        let own_seconds = seconds * self.own_share();
        self.doubt_debt = (self.doubt_debt - (DOUBT_SHARE * faded_tokens).max(MIN_DOUBT_RATE * seconds)).max(0.0);
        self.repay_fault_and_routine((FAULT_SHARE * faded_tokens).max(MIN_FAULT_RATE * own_seconds));
        self.stall_debt_s = (self.stall_debt_s - STALL_SHARE * own_seconds).max(0.0);
    }

    fn own_share(&self) -> f64 {
        1.0 / (1.0 + f64::from(self.other_gateways))
    }

    /// Splits the repayment evenly. What one debt does not need goes to the other.
    fn repay_fault_and_routine(&mut self, tokens: f64) {
        let for_routine = (tokens / 2.0).max(tokens - self.fault_debt).min(self.routine_debt);
        self.routine_debt -= for_routine;
        self.fault_debt = (self.fault_debt - (tokens - for_routine)).max(0.0);
    }

    pub(crate) fn allows_test(&self, reason: TestReason) -> bool {
        match reason {
            TestReason::Doubt => self.doubt_debt < DOUBT_BURST,
            // Gateways divide the debt limit among themselves, but each keeps at least half of it. Gateways that find a
            // fault at the same time duplicate each other's first tests.
            TestReason::Fault => self.fault_debt < FAULT_BURST * self.own_share().max(0.5),
            TestReason::Routine => self.routine_debt < ROUTINE_BURST * self.own_share(),
        }
    }

    pub(crate) fn charge_test(&mut self, reason: TestReason, tokens: u64) {
        match reason {
            TestReason::Doubt => self.doubt_debt += tokens as f64,
            TestReason::Fault => self.fault_debt += tokens as f64,
            TestReason::Routine => self.routine_debt += tokens as f64,
        }
    }

    pub(crate) fn refund_test(&mut self, tokens: u64) {
        let of_fault = (tokens as f64).min(self.fault_debt);
        self.fault_debt -= of_fault;
        self.routine_debt = (self.routine_debt - (tokens as f64 - of_fault)).max(0.0);
    }

    pub(crate) fn allows_stall(&self) -> bool {
        self.stall_debt_s < STALL_BURST_S * self.own_share()
    }

    pub(crate) fn charge_stall(&mut self, seconds: f64) {
        self.stall_debt_s += seconds;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::scales::TEST_TOKENS;

    /// Sends tests for an hour as fast as the budget allows, and returns their mean rate in tokens per second.
    fn test_rate(reason: TestReason, client_rate: u64) -> u64 {
        let mut budget = Budget::default();
        let mut tokens = 0;
        for _ in 0..4 * 3_600 {
            budget.record_handover(client_rate / 4);
            budget.repay(0.25);
            while budget.allows_test(reason) {
                budget.charge_test(reason, TEST_TOKENS.0);
                tokens += TEST_TOKENS.0;
            }
        }
        tokens / 3_600
    }

    #[test]
    fn tests_take_their_share_of_the_traffic_and_never_stop() {
        for (reason, client_rate, expected) in [
            (TestReason::Doubt, 100_000, 1_000),
            (TestReason::Fault, 100_000, 9_000),
            (TestReason::Routine, 100_000, 9_000),
            (TestReason::Routine, 0, 512),
        ] {
            let rate = test_rate(reason, client_rate);
            assert!(rate.abs_diff(expected) <= expected / 100, "{reason:?} beside {client_rate}: {rate}");
        }
    }

    #[test]
    fn a_gray_path_is_tested_every_8_s_after_a_burst_however_few_clients_there_are() {
        let mut budget = Budget::default();
        for _ in 0..10 {
            for reason in [TestReason::Fault, TestReason::Routine] {
                assert!(budget.allows_test(reason), "{reason:?}: {budget:?}");
                while budget.allows_test(reason) {
                    budget.charge_test(reason, TEST_TOKENS.0);
                }
            }
            budget.repay(8.0);
        }
    }

    #[test]
    fn noise_and_routine_leave_budget_for_a_new_fault() {
        let mut budget = Budget::default();
        for reason in [TestReason::Doubt, TestReason::Routine] {
            while budget.allows_test(reason) {
                budget.charge_test(reason, TEST_TOKENS.1);
            }
        }
        assert!(budget.allows_test(TestReason::Fault));
    }
}
