//! Keeps users' text from becoming a formula when a spreadsheet opens a CSV file.
//!
//! Spreadsheets take a cell that begins with an apostrophe for text. Such text gets a further one if it could be taken
//! for an escaped formula, so that [`unescape`] always returns the original.

use std::borrow::Cow;

/// The cell for a text. Numbers must not pass through here, because a negative one would become text.
pub(crate) fn escape(text: &str) -> Cow<'_, str> {
    if is_like_formula(text) { format!("'{text}").into() } else { text.into() }
}

/// The text in a cell.
pub(crate) fn unescape(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|text| is_like_formula(text)).unwrap_or(cell)
}

fn is_like_formula(text: &str) -> bool {
    text.trim_start_matches('\'').starts_with(['=', '+', '-', '@', '\t', '\r'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_could_be_a_formula_is_escaped_and_all_text_comes_back() {
        for text in ["=1+1", "+1", "-x", "@SUM(1)", "\t=1", "\r=1", "'=1", "''-"] {
            assert_eq!(escape(text), format!("'{text}"));
            assert_eq!(unescape(&escape(text)), text);
        }
        for text in ["", "a=1", "'a", "'", "r-1"] {
            assert_eq!((&*escape(text), unescape(text)), (text, text));
        }
    }
}
