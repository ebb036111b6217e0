//! Detects that a URL is a load balancer, from the identities of the processes that respond there.

use seam_types::core::Mono;

use super::Incarnation;

/// If the process changes twice within this many milliseconds, with no failed poll in between, the URL is a load
/// balancer rather than a restarting engine. After the same time without a change, the URL counts as a single process
/// again.
const WINDOW_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, Default)]
pub struct Processes {
    last: Incarnation,
    changed_at: Option<Mono>,
    is_balancer: bool,
}

impl Processes {
    pub fn observe(&mut self, now: Mono, found: Incarnation) {
        let last = std::mem::replace(&mut self.last, found);
        let is_recent = self.changed_at.is_some_and(|at| now.ms_since(at) < WINDOW_MS);
        let has_changed = !last.is_unknown() && !last.is_continued_by(found);
        self.is_balancer = is_recent && (self.is_balancer || has_changed);
        if has_changed {
            self.changed_at = Some(now);
        }
    }

    /// Records a failed poll, after which another process is expected.
    pub fn interrupt(&mut self) {
        self.last = Incarnation::default();
    }

    pub fn is_balancer(&self) -> bool {
        self.is_balancer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one poll every 20 s. In `polls`, a letter names the process that responds, and `-` is a failed poll.
    /// The result has a `B` for each poll after which the URL counts as a load balancer.
    fn verdicts(polls: &str) -> String {
        let mut processes = Processes::default();
        let verdict = |(at, poll): (u64, char)| {
            match poll {
                '-' => processes.interrupt(),
                _ => processes.observe(Mono(0).plus_ms(at * 20_000), Incarnation { start: poll.into(), tokens: 0 }),
            }
            if processes.is_balancer() { 'B' } else { '.' }
        };
        (0_u64..).zip(polls.chars()).map(verdict).collect()
    }

    #[test]
    fn processes_that_take_turns_are_a_balancer_until_one_is_left() {
        assert_eq!(verdicts("abaaaa"), "..BBB.");
    }

    #[test]
    fn restarts_are_no_balancer() {
        assert_eq!([verdicts("a-b-c-d"), verdicts("abbbccc")], [".......", "......."]);
    }
}
