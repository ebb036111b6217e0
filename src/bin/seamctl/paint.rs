//! Terminal colours and sanitising. Colour is used only on terminals, and never carries information that the text
//! lacks.

use std::ffi::OsStr;
use std::io::IsTerminal as _;

use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use seam_types::model::PathState;

const GOOD: Style = AnsiColor::Green.on_default();
const WARNING: Style = AnsiColor::Yellow.on_default();
const BAD: Style = AnsiColor::Red.on_default().bold();

/// Whether to use colour on standard output, by the same rules as `--help`: `NO_COLOR`, `CLICOLOR` and `TERM`.
pub(crate) fn colour() -> bool {
    AutoStream::choice(&std::io::stdout()) != ColorChoice::Never
}

/// Whether `TERM` supports control sequences.
pub(crate) fn term_supports_escapes() -> bool {
    supports_escapes(std::env::var_os("TERM").as_deref())
}

/// Whether standard error is a terminal on which a line can be overwritten.
pub(crate) fn can_overwrite_line() -> bool {
    std::io::stderr().is_terminal() && term_supports_escapes()
}

/// Whether this terminal type interprets control sequences.
fn supports_escapes(term: Option<&OsStr>) -> bool {
    term.is_none_or(|term| term != "dumb")
}

/// Replaces control characters, except line breaks, with spaces. Use it for text that comes from engines, clients or
/// operators.
pub(crate) fn printable(text: &str) -> String {
    let is_bidi_control = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|c: char| c.is_control() && c != '\n' || is_bidi_control(c), " ")
}

/// Like [`printable`], and replaces line breaks too.
pub(crate) fn one_line(text: &str) -> String {
    printable(text).replace('\n', " ")
}

/// Colours the states and verdicts in `text`, word by word, so that columns stay aligned.
pub(crate) fn states(text: &str) -> String {
    let mut painted = String::with_capacity(text.len() * 2);
    let mut rest = text;
    while let Some(start) = rest.find(is_word) {
        let (before, from) = rest.split_at(start);
        let (word, after) = from.split_at(from.find(|c| !is_word(c)).unwrap_or(from.len()));
        painted.push_str(before);
        match style(word) {
            Some(style) => painted.push_str(&format!("{style}{word}{style:#}")),
            None => painted.push_str(word),
        }
        rest = after;
    }
    painted.push_str(rest);
    painted
}

fn is_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_' || letter == '-'
}

fn style(word: &str) -> Option<Style> {
    let state = PathState::ALL.iter().find(|state| state.as_str() == word);
    match (state, word) {
        (Some(PathState::Healthy), _) | (None, "held" | "ok") => Some(GOOD),
        (Some(PathState::Restored | PathState::DegradedUsable | PathState::DegradedRestricted), _) | (None, "warn") => {
            Some(WARNING)
        }
        (Some(PathState::QuarantineCandidate | PathState::Quarantined), _) | (None, "missed" | "fail") => Some(BAD),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dumb_terminal_is_shown_no_control_sequence() {
        assert_eq!(
            ["dumb", "xterm-256color", ""].map(|term| supports_escapes(Some(OsStr::new(term)))),
            [false, true, true]
        );
        assert!(supports_escapes(None));
    }

    #[test]
    fn only_whole_words_are_painted_and_nothing_else_changes() {
        assert_eq!(states("clean   healthy  0.03\n"), "clean   \u{1b}[32mhealthy\u{1b}[0m  0.03\n");
        assert_eq!(states("(missed)"), "(\u{1b}[1m\u{1b}[31mmissed\u{1b}[0m)");
        for text in ["", "unhealthy", "healthy_spared", "a-healthy", "p99 2.0 ≥ 1"] {
            assert_eq!(states(text), text);
        }
    }
}
