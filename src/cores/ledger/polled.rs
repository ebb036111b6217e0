//! Tracks the sessions that the polled engine now counts itself, and whose leases have therefore been freed.
//!
//! Polls can be seconds apart, but a gateway reports the end of a request at once. This lets the ledger free a session
//! without waiting for the next poll.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct PolledSessions {
    /// The lease numbers of the sessions that have not ended. Each poll trims the set to the engine's previous count.
    running: BTreeSet<u64>,
    /// The number of sessions that have ended since the last poll.
    ended: u32,
    /// The sessions without a lease in the poll before the last.
    unleased_before: u32,
}

impl PolledSessions {
    /// Starts counting for a new poll. Drops the oldest sessions until no more than `previous_count` are left, because
    /// the sessions of a gateway that has died are never reported as ended. The new poll's count cannot serve as this
    /// limit, because it may already omit sessions whose end reports are still in flight.
    pub(super) fn begin_poll(&mut self, previous_count: u32) {
        self.unleased_before = previous_count.saturating_sub(self.leased());
        self.ended = 0;
        while self.running.len() > previous_count as usize {
            self.running.pop_first();
        }
    }

    pub(super) fn add(&mut self, lease: u64) {
        self.running.insert(lease);
    }

    pub(super) fn end(&mut self, lease: u64) {
        if self.running.remove(&lease) {
            self.ended += 1;
        }
    }

    /// The sessions with a lease in the last poll.
    fn leased(&self) -> u32 {
        self.running.len() as u32 + self.ended
    }

    /// Returns how many of the `reported` sessions, the engine's count at the last poll, are still in use.
    ///
    /// A gateway's own check and test requests have no lease, and end long before the next poll. So while the engine
    /// also has leased sessions, the ledger counts a session without a lease only once it has appeared in two polls.
    /// The gateway differs in this: it counts such a session from the first poll.
    pub(super) fn in_use(&self, reported: u32) -> u32 {
        if self.leased() == 0 {
            return reported;
        }
        let unleased = reported.saturating_sub(self.leased()).min(self.unleased_before);
        reported.min(self.running.len() as u32) + unleased
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> PolledSessions {
        PolledSessions { running: [1, 2, 3].into(), ..PolledSessions::default() }
    }

    #[test]
    fn an_ended_session_is_subtracted_once() {
        let mut sessions = three();
        sessions.begin_poll(5);
        for lease in [2, 2, 9] {
            sessions.end(lease);
        }
        assert_eq!(sessions.in_use(5), 4, "two sessions have no lease");
    }

    #[test]
    fn a_session_without_a_lease_counts_from_its_second_poll() {
        let mut sessions = three();
        sessions.begin_poll(3);
        assert_eq!(sessions.in_use(4), 3);
        sessions.begin_poll(4);
        assert_eq!(sessions.in_use(4), 4);
        assert_eq!(PolledSessions::default().in_use(4), 4, "no gateway uses this engine");
    }

    #[test]
    fn an_end_that_the_poll_has_seen_first_is_not_subtracted_again() {
        let mut sessions = three();
        sessions.begin_poll(3);
        sessions.end(2);
        assert_eq!(sessions.in_use(2), 2);
    }

    #[test]
    fn sessions_whose_ends_are_not_reported_are_forgotten() {
        let mut sessions = three();
        assert_eq!(sessions.in_use(0), 0);
        sessions.begin_poll(0);
        assert_eq!(sessions, PolledSessions::default());
    }
}
