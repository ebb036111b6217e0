//! Formats an error and its causes on one line.

use std::error::Error;

/// Joins an error and its causes with colons, for a program's final message. A cause whose text already appears is
/// skipped, because many of Seam's errors include their source.
#[must_use]
pub fn with_causes(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let words = error.to_string();
        if !text.contains(&words) {
            text.push_str(": ");
            text.push_str(&words);
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{words}")]
    struct TestError {
        words: &'static str,
        source: Option<Box<TestError>>,
    }

    /// An error chain in which each message is the cause of the one before.
    fn error_chain(words: &[&'static str]) -> TestError {
        let (first, rest) = words.split_first().unwrap();
        TestError { words: first, source: (!rest.is_empty()).then(|| Box::new(error_chain(rest))) }
    }

    #[test]
    fn each_cause_appears_once() {
        for (chain, expected) in [
            (&["no start"] as &[&str], "no start"),
            (&["no start", "no rail", "in use"], "no start: no rail: in use"),
            (&["no start", "rail a: in use", "in use"], "no start: rail a: in use"),
            (&["a: in use", "in use", "port 1"], "a: in use: port 1"),
            (&["no start", "", "in use"], "no start: in use"),
        ] {
            assert_eq!(with_causes(&error_chain(chain)), expected);
        }
    }
}
