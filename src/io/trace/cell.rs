//! Keeps users' text from becoming a formula when a spreadsheet opens a CSV file.
//!
//! Spreadsheets treat a cell that begins with an apostrophe as text, so a formula is escaped with an apostrophe. A text
//! that already looks like an escaped formula gets one more, so that [`unescape`] always returns the original.

use std::borrow::Cow;

/// Escapes a text for use as a cell. Do not pass numbers, because a negative number would be turned into text.
pub fn escape(text: &str) -> Cow<'_, str> {
    if is_like_formula(text) { format!("'{text}").into() } else { text.into() }
}

/// Returns the original text of an escaped cell.
pub fn unescape(cell: &str) -> &str {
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
