//! Word wrapping for terminal output.

use textwrap::{Options, WordSplitter};

/// The maximum line length, in characters.
pub const MAX_COLUMNS: usize = 100;

/// Wraps `text` at spaces into lines of at most `width` columns, each with its line break. The first line begins with
/// `head`, and the others with `indent` spaces. A word is split only if it is wider than a line.
pub fn wrap(text: &str, width: usize, head: &str, indent: usize) -> String {
    let indent = " ".repeat(indent);
    // Names and flags stay whole at their hyphens, so that they can be copied.
    let options = Options::new(width).word_splitter(WordSplitter::NoHyphenation);
    textwrap::fill(text, options.initial_indent(head).subsequent_indent(&indent)) + "\n"
}

/// A text builder that wraps lines between words, and indents continuation lines by four more columns.
#[derive(Default)]
pub struct Page {
    text: String,
}

impl Page {
    /// Adds a line. Control characters become spaces, because the words may come from clients and engines.
    pub fn line(&mut self, indent: usize, words: &str) {
        self.text += &wrap(&words.replace(char::is_control, " "), MAX_COLUMNS, &" ".repeat(indent), indent + 4);
    }

    /// The finished text.
    pub fn text(self) -> String {
        self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_at_spaces_and_only_an_overlong_word_is_split() {
        assert_eq!(wrap("use --dry-run now", 13, "> ", 2), "> use\n  --dry-run\n  now\n");
        assert_eq!(wrap("a 0123456789", 8, "", 2), "a 012345\n  6789\n");
    }

    #[test]
    fn a_page_shows_no_control_characters() {
        let mut page = Page::default();
        page.line(2, "a\u{1b}[2J\nb");
        assert_eq!(page.text(), "  a [2J b\n");
    }
}
