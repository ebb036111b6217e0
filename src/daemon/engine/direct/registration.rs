//! Tracks whether the process that was registered at an address is still there. A pod that dies cannot unregister, and
//! its successor may respond to polls before it registers.

use seam_engines::{EngineStatus, Incarnation, State};

#[derive(Clone, Copy, Default)]
pub(super) struct Registration {
    /// The first process that was seen to be up at the address.
    process: Option<Incarnation>,
    /// Whether the registered process counts as gone: the engine is dead, or it is back with no evidence that it is the
    /// same process.
    has_ended: bool,
    /// Whether the engine was found dead before it was ever up. Either it was still starting, or it died early and
    /// another process now has its address.
    was_absent: bool,
}

impl Registration {
    pub(super) fn record(&mut self, status: &EngineStatus) {
        match (status.state, self.process) {
            (State::Dead, _) if !status.is_paused => self.has_ended = true,
            (State::Up, None) => {
                *self = Self { process: Some(status.incarnation), has_ended: false, was_absent: self.has_ended };
            }
            (State::Up, Some(first)) if first.start != 0 && status.incarnation.start != 0 && !status.is_balancer => {
                self.has_ended = first.is_replaced_by(status.incarnation);
            }
            _ => {}
        }
    }

    /// Whether another entry may take the address. `differs` means that the new entry has a different role, port or
    /// key.
    pub(super) fn is_replaceable(self, differs: bool) -> bool {
        self.has_ended || self.was_absent && differs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registration_ends_with_its_process() {
        // Each character is one poll. A digit is the start time that a live engine reports, or 0 if it reports none. A
        // dash is a failed poll.
        for (polls, by_same, by_other) in [
            ("", false, false),
            ("11", false, false),
            ("1-1", false, false),
            ("-", true, true),
            ("1-", true, true),
            ("12", true, true),
            ("0-0", true, true),
            ("-1", false, true),
        ] {
            let mut registration = Registration::default();
            for start in polls.chars().map(|poll| poll.to_digit(10)) {
                registration.record(&EngineStatus {
                    state: if start.is_some() { State::Up } else { State::Dead },
                    incarnation: Incarnation { start: start.unwrap_or(0).into(), tokens: 0 },
                    ..EngineStatus::default()
                });
            }
            assert_eq!([false, true].map(|it| registration.is_replaceable(it)), [by_same, by_other], "{polls}");
        }
    }
}
