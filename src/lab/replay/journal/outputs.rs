//! Abbreviates core inputs and outputs for reports.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Write as _};

use seam_journal::{Input, Said};

/// The maximum number of characters in an abbreviated value.
const SHORT: usize = 88;

/// The start of a value's `Debug` output. Formatting stops at the limit.
pub(super) fn short(value: &impl Debug) -> String {
    cut(value, SHORT)
}

pub(super) fn short_input(input: &Input) -> String {
    match input {
        Input::Health(input) => short(input),
        Input::Policy(input) => short(input),
        Input::Ledger(input) => short(input),
        Input::Mesh(input) => short(input),
    }
}

pub(super) fn cut(value: &impl Debug, max_chars: usize) -> String {
    let mut text = Cut { text: String::new(), left: max_chars };
    if write!(text, "{value:?}").is_err() {
        text.text.push('…');
    }
    text.text
}

/// A writer that fails once it has accepted `left` characters.
struct Cut {
    text: String,
    left: usize,
}

impl fmt::Write for Cut {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for letter in text.chars() {
            self.left = self.left.checked_sub(1).ok_or(fmt::Error)?;
            self.text.push(letter);
        }
        Ok(())
    }
}

/// Counts the outputs by kind.
pub(super) fn kinds(outputs: &[impl Debug]) -> BTreeMap<String, u64> {
    let mut kinds = BTreeMap::new();
    for output in outputs {
        let name = cut(output, 32);
        let name = name.split(|letter: char| !letter.is_alphanumeric()).next().unwrap_or_default();
        *kinds.entry(name.to_owned()).or_default() += 1;
    }
    kinds
}

/// A short description of a recorded output.
pub(super) fn name(output: &Said) -> String {
    match output {
        Said::Decided(record) => match &record.request_id {
            Some(request) => format!("decision {} of request {request}", record.id),
            None => format!("decision {}", record.id),
        },
        other => short(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_value_is_cut_and_a_kind_is_its_first_word() {
        assert_eq!(short(&"abc"), "\"abc\"");
        assert_eq!(short(&"é".repeat(1_000)).chars().count(), SHORT + 1);
        let kinds = kinds(&[Some(1), None, Some(2)]);
        assert_eq!(kinds, BTreeMap::from([("Some".to_owned(), 2), ("None".to_owned(), 1)]));
    }
}
