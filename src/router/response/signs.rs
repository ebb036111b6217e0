//! Watches a response for signs of garbage, without parsing or keeping it. The signs are a Unicode replacement
//! character and a long run of one token. A client can cause either on purpose, so a sign only triggers an output
//! check.

use std::hash::BuildHasher;
use std::sync::LazyLock;

use foldhash::fast::FixedState;
use memchr::memmem::Finder;

/// This many identical frames in a row count as a run of one token. Whole frames can be compared, because the events of
/// one stream differ only in their tokens.
const RUN_FRAMES: u8 = 8;
/// A response's text begins with a run if its first `RUN_BYTES` bytes repeat a pattern of at most `MAX_PERIOD` bytes.
const RUN_BYTES: usize = 24;
const MAX_PERIOD: usize = 8;
/// Only this much of a frame is searched.
const MAX_BYTES: usize = 1_024;

/// The state for one response.
#[derive(Clone, Copy, Debug, Default)]
pub struct Signs {
    last_hash: Option<u32>,
    repeats: u8,
    has_found: bool,
}

impl Signs {
    /// Scans a frame. Returns true only for the first sign of garbage in the response.
    pub fn find(&mut self, frame: &[u8]) -> bool {
        static REPLACEMENT: LazyLock<[Finder<'_>; 2]> = LazyLock::new(|| ["\u{fffd}", r"\ufffd"].map(Finder::new));
        if self.has_found {
            return false;
        }
        let frame = frame.get(..MAX_BYTES).unwrap_or(frame);
        let hash = FixedState::default().hash_one(frame) as u32;
        let previous = self.last_hash.replace(hash);
        self.repeats = if previous == Some(hash) { self.repeats + 1 } else { 1 };
        self.has_found = self.repeats >= RUN_FRAMES
            || REPLACEMENT.iter().any(|finder| finder.find(frame).is_some())
            || previous.is_none() && begins_with_run(frame);
        self.has_found
    }
}

/// Whether the text of a whole response begins with a run.
fn begins_with_run(body: &[u8]) -> bool {
    static FIELDS: LazyLock<[Finder<'_>; 2]> = LazyLock::new(|| [r#""text":""#, r#""content":""#].map(Finder::new));
    let text = FIELDS.iter().find_map(|field| body.get(field.find(body)? + field.needle().len()..));
    let start = text.and_then(|text| text.get(..RUN_BYTES));
    start
        .is_some_and(|start| (1..=MAX_PERIOD).any(|period| start.get(period..).is_some_and(|it| start.starts_with(it))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found_in(texts: &[&str]) -> Vec<usize> {
        let mut signs = Signs::default();
        let frame = |text: &str| format!(r#"data: {{"choices":[{{"text":"{text}","finish_reason":null}}]}}"#);
        (0..texts.len()).filter(|at| signs.find(frame(texts[*at]).as_bytes())).collect()
    }

    #[test]
    fn a_run_or_a_replacement_character_is_reported_once() {
        assert_eq!(found_in(&["!"; 300]), [7]);
        assert_eq!(found_in(&[&" the".repeat(8)]), [0]);
        assert_eq!(found_in(&["a", "\u{fffd}", "\u{fffd}"]), [1]);
        assert_eq!(found_in(&["a", r"\ufffd"]), [1]);
    }

    #[test]
    fn ordinary_text_has_no_sign() {
        assert_eq!(found_in(&["It was the best of times, it was the worst of times"]), [0; 0]);
        assert_eq!(found_in(&["-", "-", "-", "-", " 日本", "-", "-", "-", "-", ""]), [0; 0]);
    }
}
