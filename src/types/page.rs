//! Word wrapping for terminal output.

/// The maximum line length, in characters.
pub const MAX_COLUMNS: usize = 100;

/// A text builder that wraps lines between words, and indents continuation lines by four more columns.
#[derive(Default)]
pub struct Page {
    text: String,
}

impl Page {
    /// Adds a line.
    pub fn line(&mut self, indent: usize, words: &str) {
        let mut column = self.start(indent);
        for (index, word) in words.split(' ').enumerate() {
            let length = word.chars().count();
            if index > 0 {
                if column + 1 + length > MAX_COLUMNS {
                    self.text.push('\n');
                    column = self.start(indent + 4);
                } else {
                    self.text.push(' ');
                    column += 1;
                }
            }
            // A word is split only if it is wider than a line.
            for letter in word.chars() {
                if column >= MAX_COLUMNS {
                    self.text.push('\n');
                    column = self.start(indent + 4);
                }
                self.text.push(letter);
                column += 1;
            }
        }
        self.text.push('\n');
    }

    /// The finished text.
    pub fn text(self) -> String {
        self.text
    }

    fn start(&mut self, indent: usize) -> usize {
        self.text.extend(std::iter::repeat_n(' ', indent));
        indent
    }
}
