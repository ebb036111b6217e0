//! The budget for requests that are computed a second time, by a hedged copy or by a restart between their legs.

use serde::{Deserialize, Serialize};

use crate::paths::estimates::PathCondition;

/// The rate of a budget. It allows an initial burst of `burst` repeated requests, and then one for every `handovers`
/// handovers.
struct Rate {
    handovers: u32,
    burst: u32,
}

/// The rate for paths that are not gray. It is much lower, because noise and overload can also make a path suspect.
const OF_SUSPECT: Rate = Rate { handovers: 125, burst: 5 };
const OF_GRAY: Rate = Rate { handovers: 10, burst: 50 };

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HedgeBudget {
    /// The debt of the budget for paths that are not gray. Like the debt for gray paths, it is the number of handovers
    /// that must begin before the budget is full again.
    suspect_debt: u32,
    gray_debt: u32,
    /// The number of hedged copies since startup.
    pub count: u64,
}

impl HedgeBudget {
    pub(crate) fn allows(&self, condition: PathCondition) -> bool {
        let (debt, rate) =
            if condition == PathCondition::Gray { (self.gray_debt, OF_GRAY) } else { (self.suspect_debt, OF_SUSPECT) };
        debt <= (rate.burst - 1) * rate.handovers
    }

    pub(crate) fn charge(&mut self, condition: PathCondition) {
        if condition == PathCondition::Gray {
            self.gray_debt += OF_GRAY.handovers;
        } else {
            self.suspect_debt += OF_SUSPECT.handovers;
        }
    }

    pub(super) fn record_handover(&mut self) {
        self.suspect_debt = self.suspect_debt.saturating_sub(1);
        self.gray_debt = self.gray_debt.saturating_sub(1);
    }

    /// Repays the gray budget by one handover. Otherwise it would never refill if a fault has stopped all handovers.
    pub(super) fn record_upkeep(&mut self) {
        self.gray_debt = self.gray_debt.saturating_sub(1);
    }
}
