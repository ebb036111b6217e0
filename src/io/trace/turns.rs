//! Sorts conversation turns into arrival order. A trace may list a session's turns together, giving the later ones only
//! as a delay after the previous turn.

use std::collections::{BTreeMap, HashMap};

use super::TraceRequest;

/// The maximum number of sessions tracked; turns of further ones count as independent requests.
const MAX_SESSIONS: usize = 1 << 20;
/// The maximum total size of the buffered turns, in bytes. Beyond this size, the earliest turn is released even if it
/// is not due yet.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// A buffer that puts turns into arrival order. The trace already lists two kinds of request in that order: the first
/// turns of sessions, and requests without a session. So once such a request is read, every buffered turn with an
/// earlier arrival time can be released.
#[derive(Default)]
pub(super) struct Turns {
    /// The arrival time of each session's latest turn, by the hash of its name.
    newest: HashMap<[u8; 32], f64>,
    /// The buffered turns, keyed by arrival time and then by position in the trace.
    waiting: BTreeMap<(u64, u64), TraceRequest>,
    waiting_bytes: usize,
    added: u64,
    now_ms: f64,
}

impl Turns {
    /// The arrival time of a session's latest turn, if the session is known.
    pub(super) fn newest(&self, session: &str) -> Option<f64> {
        self.newest.get(blake3::hash(session.as_bytes()).as_bytes()).copied()
    }

    /// Adds the trace's next request.
    pub(super) fn add(&mut self, session: Option<String>, request: TraceRequest, is_later_turn: bool) {
        if !is_later_turn {
            self.now_ms = self.now_ms.max(request.arrival_ms);
        }
        if let Some(session) = session
            && (is_later_turn || self.newest.len() < MAX_SESSIONS)
        {
            self.newest.insert(blake3::hash(session.as_bytes()).into(), request.arrival_ms);
        }
        self.added += 1;
        self.waiting_bytes += bytes_of(&request);
        // Non-negative floats sort in the same order as their bits.
        self.waiting.insert((request.arrival_ms.to_bits(), self.added), request);
    }

    /// Removes the earliest turn if it is due.
    pub(super) fn next_due(&mut self) -> Option<TraceRequest> {
        let ((first, _), _) = self.waiting.first_key_value()?;
        let is_due = *first <= self.now_ms.to_bits() || self.waiting_bytes > MAX_WAITING_BYTES;
        if is_due { self.pop_earliest() } else { None }
    }

    /// Removes the earliest turn, due or not, as at the end of the trace.
    pub(super) fn pop_earliest(&mut self) -> Option<TraceRequest> {
        let (_, request) = self.waiting.pop_first()?;
        self.waiting_bytes -= bytes_of(&request);
        Some(request)
    }
}

fn bytes_of(request: &TraceRequest) -> usize {
    size_of::<TraceRequest>() + request.prefix_hashes.as_ref().map_or(0, |ids| size_of_val(ids.as_slice()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(arrival_ms: f64, ids: usize) -> TraceRequest {
        TraceRequest { arrival_ms, input_tokens: 1, output_tokens: 1, prefix_hashes: Some(vec![0; ids]) }
    }

    #[test]
    fn later_turns_wait_until_nothing_can_come_before_them() {
        let mut turns = Turns::default();
        let session = |name: &str| Some(name.to_owned());
        let mut released = Vec::new();
        for (session, at_ms, later) in [
            (session("a"), 0.0, false),
            (session("a"), 500.0, true),
            (session("a"), 90.0, true),
            (session("b"), 100.0, false),
            (session("b"), 700.0, true),
            (None, 500.0, false),
        ] {
            turns.add(session, request(at_ms, 0), later);
            released.push(std::iter::from_fn(|| turns.next_due()).map(|turn| turn.arrival_ms).collect::<Vec<_>>());
        }
        assert_eq!(released, [vec![0.0], vec![], vec![], vec![90.0, 100.0], vec![], vec![500.0, 500.0]]);
        assert_eq!([turns.newest("a"), turns.newest("b"), turns.newest("c")], [Some(90.0), Some(700.0), None]);
        assert_eq!(turns.pop_earliest(), Some(request(700.0, 0)));
        assert_eq!((turns.pop_earliest(), turns.waiting_bytes), (None, 0));
    }

    #[test]
    fn the_buffer_is_bounded() {
        let mut turns = Turns::default();
        let ids = MAX_WAITING_BYTES / 8 / 4;
        let mut released = Vec::new();
        for turn in 0..8 {
            turns.add(Some("a".to_owned()), request(f64::from(turn), ids), true);
            released.extend(std::iter::from_fn(|| turns.next_due()).map(|turn| turn.arrival_ms));
            assert!(turns.waiting_bytes <= MAX_WAITING_BYTES);
        }
        assert_eq!(released, [0.0, 1.0, 2.0, 3.0, 4.0]);
    }
}
