//! The sessions that a poll of the engine has taken over from their leases.
//!
//! Polls are up to seconds apart, and a gateway reports the end of a request at once. So a session that has ended is
//! free before the next poll shows that.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct PolledSessions {
    /// The lease numbers of those that have not ended. Each poll cuts this down to the engine's previous count.
    running: BTreeSet<u64>,
    /// The number of those that have ended since the last poll.
    ended: u32,
}

impl PolledSessions {
    /// Begins a new poll's count. An end is never reported if its gateway has died, so the oldest sessions beyond the
    /// previous count are dropped. The new count may lack sessions whose reports are still on their way.
    pub(super) fn begin_poll(&mut self, previous_count: u32) {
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

    /// The part of the engine's last count that is still in use.
    pub(super) fn in_use(&self, reported: u32) -> u32 {
        reported.saturating_sub(self.ended).max(reported.min(self.running.len() as u32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> PolledSessions {
        PolledSessions { running: [1, 2, 3].into(), ended: 0 }
    }

    #[test]
    fn an_ended_session_is_subtracted_once() {
        let mut sessions = three();
        for lease in [2, 2, 9] {
            sessions.end(lease);
        }
        assert_eq!(sessions.in_use(5), 4, "two sessions have no lease");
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
