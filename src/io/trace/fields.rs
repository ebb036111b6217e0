//! Finds a CSV file's header and separator, splits its lines into fields, and parses the numbers in them.
//!
//! The `csv` crate's parser splits the fields. It is called once for each field, so that blanks may precede a quote.

use std::borrow::Cow;
use std::ops::Range;

use csv_core::{ReadFieldResult, Reader, ReaderBuilder};

use super::{Lines, TraceError};

/// The supported separators and their names.
const SEPARATORS: [(u8, &str); 3] = [(b'\t', "tab"), (b';', "semicolon"), (b',', "comma")];

/// The maximum number of title and comment lines that are skipped before the header.
const MAX_LINES_ABOVE_HEADER: usize = 1_000;

/// The fields of one line. The buffers are reused for the next line.
#[derive(Default)]
pub struct Fields {
    line: String,
    /// The separator, detected from the header.
    separator: u8,
    parser: Reader,
    /// The fields' text, with quotes resolved.
    text: String,
    spans: Vec<Range<usize>>,
}

impl Fields {
    /// Reads the header without splitting it, and skips any title or comments above it. Returns whether there was a line.
    ///
    /// `missing` counts the required columns that a line lacks. If no line has them all, the closest match becomes the
    /// current line, so that the caller's error refers to it. The lines that were read after it are then lost.
    pub fn read_header(&mut self, lines: &mut Lines, missing: impl Fn(&Self) -> usize) -> Result<bool, TraceError> {
        let mut any = lines.read_line(&mut self.line)?;
        // A file written for spreadsheets may start with a line that names the separator.
        if self.line.len() == "sep=,".len() && self.line.starts_with("sep=") {
            any = lines.read_line(&mut self.line)?;
        }
        let mut likeliest = (usize::MAX, lines.line(), self.line.clone());
        for _ in 0..=MAX_LINES_ABOVE_HEADER {
            self.detect_separator();
            if self.split(lines).is_err() {
                self.spans.clear();
            }
            match missing(self) {
                0 => return Ok(any),
                count if count < likeliest.0 => likeliest = (count, lines.line(), self.line.clone()),
                _ => {}
            }
            // Stop at the first line that looks like a data row, so that data above a header is never skipped silently.
            let numbers = (0..self.count()).filter(|index| number(&self.decimal(*index)).is_some()).count();
            let is_row = numbers >= 3 && !self.line.trim_start().starts_with('#');
            if is_row || !matches!(lines.read_line(&mut self.line), Ok(true)) {
                break;
            }
        }
        let (_, number, line) = likeliest;
        lines.set_line(number);
        self.line = line;
        self.detect_separator();
        Ok(any)
    }

    /// Chooses the one of `SEPARATORS` that occurs most often in the line. The others may occur too, inside column
    /// names.
    fn detect_separator(&mut self) {
        let commonest = SEPARATORS.into_iter().max_by_key(|(byte, _)| self.line.matches(char::from(*byte)).count());
        self.separator = commonest.map_or(b',', |(byte, _)| byte);
        self.parser = ReaderBuilder::new().delimiter(self.separator).build();
    }

    /// Counts the columns in `names` that are missing from this line.
    pub fn missing_columns(&self, names: &[&str]) -> usize {
        names.iter().filter(|name| !(0..self.count()).any(|index| is_alike(self.get(index), name))).count()
    }

    /// Whether the line is the beginning of a JSON object.
    pub(super) fn begins_object(&self) -> bool {
        self.line.trim_start().starts_with('{')
    }

    /// Reads and splits the next line with a non-empty field. Returns whether there was one.
    pub fn read(&mut self, lines: &mut Lines) -> Result<bool, TraceError> {
        while lines.read_line(&mut self.line)? {
            // Skip a line of only separators, which is how spreadsheets write an empty row.
            if self.line.contains(|letter: char| letter != char::from(self.separator) && !letter.is_whitespace()) {
                self.split(lines)?;
                return Ok(true);
            }
        }
        self.spans.clear();
        Ok(false)
    }

    /// The line itself.
    pub(super) fn into_line(self) -> String {
        self.line
    }

    /// Splits the current line into fields.
    pub fn split(&mut self, lines: &Lines) -> Result<(), TraceError> {
        self.spans.clear();
        self.parser.reset();
        let mut text = std::mem::take(&mut self.text).into_bytes();
        text.resize(self.line.len(), 0);
        let separator = char::from(self.separator);
        let mut rest = self.line.as_str();
        let mut end = 0;
        loop {
            // A tab that separates fields is not a blank.
            rest = rest.trim_start_matches(|letter: char| letter.is_whitespace() && letter != separator);
            let output = text.get_mut(end..).unwrap_or_default();
            let (result, read, written) = self.parser.read_field(rest.as_bytes(), output);
            if rest.starts_with('"') {
                self.check_quotes(lines, rest, read)?;
            }
            self.spans.push(end..end + written);
            end += written;
            rest = rest.get(read..).unwrap_or_default();
            if result != (ReadFieldResult::Field { record_end: false }) {
                break;
            }
        }
        text.truncate(end);
        self.text = String::from_utf8(text).map_err(|_| lines.malformed("the line", "invalid UTF-8", "UTF-8 text"))?;
        Ok(())
    }

    /// Checks the quoted field in the first `length` bytes of `rest`, because the parser accepts any input.
    fn check_quotes(&self, lines: &Lines, rest: &str, length: usize) -> Result<(), TraceError> {
        // Blank out the escaped quotes, so that the next quote is the closing one.
        let inside = rest.get(1..length).unwrap_or_default().replace("\"\"", "  ");
        let Some((quoted, tail)) = inside.split_once('"') else {
            return Err(lines.malformed("the line", "an unclosed quote", "quotes in pairs"));
        };
        if tail.trim_end_matches(char::from(self.separator)).trim().is_empty() {
            return Ok(());
        }
        let found = shown(rest.get(quoted.len() + 2..).unwrap_or_default().trim());
        let name = SEPARATORS.iter().find(|(byte, _)| *byte == self.separator).map_or("comma", |(_, name)| name);
        Err(lines.malformed("the line", &found, &format!("a {name} after a quoted field")))
    }

    /// Whether the line is the beginning of a JSON object or array.
    pub fn begins_json(&self) -> bool {
        self.line.trim_start().starts_with(['{', '['])
    }

    /// The number of fields.
    pub fn count(&self) -> usize {
        self.spans.len()
    }

    /// One field, trimmed; empty if `index` is past the last.
    pub fn get(&self, index: usize) -> &str {
        self.spans.get(index).and_then(|span| self.text.get(span.clone())).unwrap_or_default().trim()
    }

    /// One field, prepared for parsing as a number. In a semicolon-separated file, a comma is the decimal mark.
    pub fn decimal(&self, index: usize) -> Cow<'_, str> {
        let text = self.get(index);
        match text.split_once(',') {
            Some((whole, rest)) if self.separator == b';' && !text.contains('.') => format!("{whole}.{rest}").into(),
            _ => text.into(),
        }
    }
}

/// Whether a header field matches a column name, ignoring case and word separators.
pub fn is_alike(field: &str, name: &str) -> bool {
    letters(field).eq(letters(name))
}

fn letters(text: &str) -> impl Iterator<Item = u8> {
    text.bytes().filter(|byte| !matches!(byte, b'_' | b'-' | b' ')).map(|byte| byte.to_ascii_lowercase())
}

/// Formats input for an error message: escaped, and truncated to 80 characters.
pub fn shown(text: &str) -> String {
    if text.is_empty() { "nothing".to_owned() } else { format!("{text:?}").chars().take(80).collect() }
}

/// A finite number of at least 0.
pub fn number(text: &str) -> Option<f64> {
    // Adding 0.0 turns -0.0 into 0.0.
    text.parse::<f64>().ok().map(|number| number + 0.0).filter(|number| number.is_finite() && *number >= 0.0)
}

/// A number in [0, 1].
pub fn share(text: &str) -> Option<f64> {
    number(text).filter(|number| *number <= 1.0)
}

/// `true` or `false` in any case, `1` or `0`.
pub fn flag(text: &str) -> Option<bool> {
    if text == "1" || text.eq_ignore_ascii_case("true") {
        Some(true)
    } else if text == "0" || text.eq_ignore_ascii_case("false") {
        Some(false)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::trace::open_lines;

    fn fields(line: &str) -> Result<Vec<String>, String> {
        let mut lines = open_lines("t", Cursor::new(line.to_owned())).unwrap();
        let mut fields = Fields::default();
        fields.read_header(&mut lines, |_| 0).and_then(|_| fields.split(&lines)).map_err(|error| error.to_string())?;
        Ok((0..fields.count()).map(|index| fields.get(index).to_owned()).collect())
    }

    #[test]
    fn quotes_are_resolved_and_blanks_around_a_field_dropped() {
        for (line, expected) in [
            ("a,b,c", vec!["a", "b", "c"]),
            (" a , b,\tc ", vec!["a", "b", "c"]),
            ("a,,", vec!["a", "", ""]),
            ("a;b,c; d ;", vec!["a", "b,c", "d", ""]),
            ("\ta\tb, c\t", vec!["", "a", "b, c", ""]),
            ("\t\"a\tb\"\t\"\" \t", vec!["", "a\tb", "", ""]),
            (r#""a",b,"c""#, vec!["a", "b", "c"]),
            (r#" "a" , "b,b" ,c"#, vec!["a", "b,b", "c"]),
            (r#""a ""quoted"" a",b"c,"""""#, vec![r#"a "quoted" a"#, r#"b"c"#, "\""]),
            ("\"\",", vec!["", ""]),
            ("größe,\u{a0}\"ü, é\",≥", vec!["größe", "ü, é", "≥"]),
        ] {
            assert_eq!(fields(line).unwrap(), expected, "{line}");
        }
    }

    #[test]
    fn quotes_that_do_not_pair_are_refused() {
        for (line, found) in [
            (r#"a,"b"#, "found an unclosed quote"),
            (r#"""",b"#, "found an unclosed quote"),
            (r#"a,"b"c,d"#, r#"found "c,d", allowed a comma"#),
            ("\"a\" \u{1b}[31mred", r#"found "\u{1b}[31mred", allowed a comma"#),
            (r#""a"b"c""#, r#"found "b\"c\"", allowed a comma"#),
            (r#""a"b;"c""#, r#"found "b;\"c\"", allowed a semicolon"#),
        ] {
            let error = fields(line).unwrap_err();
            assert!(error.contains(found), "{line}: {error}");
        }
    }

    #[test]
    fn input_in_errors_is_escaped_and_truncated() {
        assert_eq!([shown(""), shown("a\tb")], ["nothing", r#""a\tb""#]);
        assert_eq!(shown(&"\u{7}".repeat(1_000)).chars().count(), 80);
    }

    #[test]
    fn numbers_are_finite_and_not_negative() {
        assert_eq!([number("1.5"), number("0"), number("2e3")], [Some(1.5), Some(0.0), Some(2000.0)]);
        assert!(number("-0").unwrap().is_sign_positive());
        for bad in ["", "NaN", "inf", "-1", "1,5", "1e999", "x"] {
            assert_eq!(number(bad), None, "{bad}");
        }
        assert_eq!([share("1"), share("1.0001")], [Some(1.0), None]);
    }

    #[test]
    fn between_semicolons_a_comma_is_the_decimal_sign() {
        let text = "a;b;c\n1,5;1.234,5;\"0,25\"\n;;\n\n2.5;;x,y\n";
        let mut lines = open_lines("t", Cursor::new(text)).unwrap();
        let mut fields = Fields::default();
        assert!(fields.read_header(&mut lines, |_| 0).unwrap());
        assert!(fields.read(&mut lines).unwrap());
        assert_eq!([0, 1, 2].map(|at| number(&fields.decimal(at))), [Some(1.5), None, Some(0.25)]);
        assert!(fields.read(&mut lines).unwrap());
        assert_eq!((lines.line(), fields.get(2)), (5, "x,y"), "empty rows are skipped");
        assert!(!fields.read(&mut lines).unwrap());
    }
}
