//! Deserialises TOML and reports every problem, not only the first: an invalid entry is recorded and removed, and the
//! rest is parsed again.

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::path::Path;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use super::units::duration;
use super::{ConfigError, Problem, unknown_key};

/// Maximum size of a configuration file, in bytes.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Maximum problems to report.
const MAX_PROBLEMS: usize = 32;

/// A TOML text, which knows which keys are set and on which lines.
pub(super) struct Document<'t> {
    text: &'t str,
    origin: &'t str,
    root: Spanned<DeTable<'t>>,
}

impl<'t> Document<'t> {
    /// Checks the syntax of `text`; `origin` names it in errors.
    pub(super) fn parse(text: &'t str, origin: &'t str) -> Result<Self, ConfigError> {
        let (root, errors) = DeTable::parse_recoverable(text);
        if !errors.is_empty() {
            let problems = errors
                .iter()
                .take(MAX_PROBLEMS)
                .map(|error| Problem {
                    line: error.span().map(|span| line_of(text, span.start)),
                    key: String::new(),
                    detail: explain_syntax(error.message(), text, error.span()),
                })
                .collect();
            return Err(ConfigError { origin: origin.to_owned(), problems });
        }
        Ok(Self { text, origin, root })
    }

    /// Whether the text sets this dotted key.
    pub(super) fn has_key(&self, key: &str) -> bool {
        let mut table = Some(self.root.get_ref());
        key.split('.').all(|part| {
            let found = table.and_then(|table| table.get(part)).map(Spanned::get_ref);
            table = match found {
                Some(DeValue::Table(inner)) => Some(inner),
                _ => None,
            };
            found.is_some()
        })
    }

    /// Builds an error from `problems`, adding their line numbers.
    pub(super) fn refuse(&self, mut problems: Vec<Problem>) -> ConfigError {
        for problem in &mut problems {
            problem.line = locate(&self.root, &problem.key).map(|offset| line_of(self.text, offset));
        }
        ConfigError { origin: self.origin.to_owned(), problems }
    }
}

/// Returns the file's text and its name for error messages.
pub(super) fn read_file(path: &Path) -> Result<(String, String), ConfigError> {
    let origin = path.display().to_string();
    let unreadable = |detail: String| ConfigError::single(&origin, "", detail);
    // A pipe has no size, so the limit applies while reading.
    let read =
        File::open(path).and_then(|file| io::read_to_string(seam_io::text::decode(file).take(MAX_FILE_BYTES + 1)));
    let text = read.map_err(|error| unreadable(format!("cannot be read: {error}")))?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(unreadable(format!("found more than {MAX_FILE_BYTES} bytes, allowed at most that many")));
    }
    Ok((text, origin))
}

/// The names of the top-level tables and keys; `None` if the text is not TOML.
pub(super) fn tables(text: &str) -> Option<Vec<String>> {
    let (root, errors) = DeTable::parse_recoverable(text);
    errors.is_empty().then(|| root.get_ref().keys().map(|key| key.get_ref().to_string()).collect())
}

/// Reads `text` as a `T`. Every configuration type is read with this one deserializer, so that each is compiled once.
pub(super) fn read<'t, T: DeserializeOwned>(text: &'t str, origin: &'t str) -> Result<(T, Document<'t>), ConfigError> {
    let document = Document::parse(text, origin)?;
    let mut rest = document.root.clone();
    let mut problems = Vec::new();
    loop {
        let error = match T::deserialize(toml::Deserializer::from(rest.clone())) {
            Ok(value) if problems.is_empty() => return Ok((value, document)),
            Ok(_) => break,
            Err(error) => error,
        };
        let span = error.span();
        let (key, found) = span.as_ref().and_then(|span| find(document.root.get_ref(), span, "")).unwrap_or_default();
        if !is_follow_up(error.message(), &key, &problems) {
            problems.push(Problem {
                line: if key.is_empty() { None } else { span.as_ref().map(|span| line_of(text, span.start)) },
                detail: explain(error.message(), &key, &found),
                key,
            });
        }
        let removed = span.is_some_and(|span| remove(rest.get_mut(), &span));
        if !removed || problems.len() == MAX_PROBLEMS {
            break;
        }
    }
    // List problems with a line number first: a misspelt key is often the reason for a "missing key" problem.
    problems.sort_by_key(|problem| (problem.line.is_none(), problem.line));
    Err(ConfigError { origin: origin.to_owned(), problems })
}

/// Whether a key is missing only because it was removed as invalid.
fn is_follow_up(message: &str, table: &str, problems: &[Problem]) -> bool {
    let Some(field) = message.strip_prefix("missing field `").and_then(|rest| rest.strip_suffix('`')) else {
        return false;
    };
    let lost = if table.is_empty() { field.to_owned() } else { format!("{table}.{field}") };
    problems.iter().any(|problem| {
        problem.key.strip_prefix(&lost).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    })
}

/// The innermost entry whose key or value has exactly this span: its dotted key and its text.
fn find(table: &DeTable<'_>, span: &Range<usize>, prefix: &str) -> Option<(String, String)> {
    table.iter().find_map(|(key, value)| {
        let name = if prefix.is_empty() { key.get_ref().to_string() } else { format!("{prefix}.{}", key.get_ref()) };
        find_in_value(value, span, &name)
            .or_else(|| (key.span() == *span).then(|| (name.clone(), show(value.get_ref()))))
    })
}

fn find_in_value(value: &Spanned<DeValue<'_>>, span: &Range<usize>, name: &str) -> Option<(String, String)> {
    let inner = match value.get_ref() {
        DeValue::Table(table) => find(table, span, name),
        DeValue::Array(items) => {
            items.iter().enumerate().find_map(|(index, item)| find_in_value(item, span, &format!("{name}[{index}]")))
        }
        _ => None,
    };
    inner.or_else(|| (value.span() == *span).then(|| (name.to_owned(), show(value.get_ref()))))
}

/// Removes the innermost entry whose key or value has exactly this span.
fn remove(table: &mut DeTable<'_>, span: &Range<usize>) -> bool {
    if table.iter_mut().any(|(_, value)| remove_in_value(value.get_mut(), span)) {
        return true;
    }
    let key = table.iter().find(|(key, value)| key.span() == *span || value.span() == *span);
    let Some(key) = key.map(|(key, _)| key.get_ref().to_string()) else { return false };
    table.remove(key.as_str()).is_some()
}

fn remove_in_value(value: &mut DeValue<'_>, span: &Range<usize>) -> bool {
    match value {
        DeValue::Table(table) => remove(table, span),
        DeValue::Array(items) => {
            if items.iter_mut().any(|item| remove_in_value(item.get_mut(), span)) {
                return true;
            }
            let before = items.len();
            *items = std::mem::replace(items, DeArray::new()).into_iter().filter(|item| item.span() != *span).collect();
            items.len() < before
        }
        _ => false,
    }
}

/// The byte offset of a dotted key's entry, or of the nearest enclosing entry that exists.
fn locate(root: &Spanned<DeTable<'_>>, key: &str) -> Option<usize> {
    let mut table = root.get_ref();
    let mut at = None;
    for part in key.split('.') {
        let (name, index) = match part.split_once('[') {
            Some((name, rest)) => (name, rest.trim_end_matches(']').parse::<usize>().ok()),
            None => (part, None),
        };
        let Some((found, mut value)) = table.iter().find(|(key, _)| key.get_ref() == name) else { return at };
        at = Some(found.span().start);
        if let (DeValue::Array(items), Some(index)) = (value.get_ref(), index) {
            let Some(item) = items.get(index) else { return at };
            at = Some(item.span().start);
            value = item;
        }
        match value.get_ref() {
            DeValue::Table(inner) => table = inner,
            _ => return at,
        }
    }
    at
}

/// Adds a hint to a syntax error if its line contains a Unicode character that only looks like a space or a quote.
fn explain_syntax(message: &str, text: &str, span: Option<Range<usize>>) -> String {
    let line = span.and_then(|span| text.trim_start_matches('\u{feff}').lines().nth(line_of(text, span.start) - 1));
    for letter in line.unwrap_or_default().chars().take_while(|letter| *letter != '#') {
        let name = match letter {
            '\u{a0}' | '\u{202f}' => "a no-break space",
            '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => "an invisible character",
            '\u{2018}'..='\u{201f}' => "a typographic quote",
            _ if letter.is_whitespace() && !letter.is_ascii() => "a special space",
            _ => continue,
        };
        return format!("{message}; the line has {name} (U+{:04X}), so type it again", u32::from(letter));
    }
    message.to_owned()
}

/// Rewrites a serde error for operators. An unknown key gets a suggestion of the nearest known one.
fn explain(message: &str, key: &str, found: &str) -> String {
    let leaf = key.rsplit('.').next().unwrap_or(key);
    if let Some(rest) = message.strip_prefix("unknown field ") {
        let mut quoted = rest.split('`').skip(1).step_by(2);
        let unknown = quoted.next().unwrap_or(leaf);
        let known: Vec<&str> = quoted.collect();
        return unknown_key(unknown, &known);
    }
    if let Some(rest) = message.strip_prefix("unknown variant ") {
        let known: Vec<&str> = rest.split('`').skip(1).step_by(2).skip(1).collect();
        return format!("found {found}, allowed one of {}", known.join(", "));
    }
    if message.starts_with("wanted string or table") {
        return format!(
            "found {found}, allowed one of this key's names, in quotes; docs/reference/configuration.md lists them"
        );
    }
    if let Some(field) = message.strip_prefix("missing field ") {
        return format!("the key {field} is missing");
    }
    if let Some((_, expected)) = message.split_once(", expected ") {
        let number = found.trim_matches('"').trim();
        if kind(expected).contains("number") && found.starts_with('"') && number.parse::<f64>().is_ok() {
            // Do not state the type's range, because the key may allow a narrower one.
            let kind = if kind(expected).contains("whole") { "a whole number" } else { "a number" };
            return format!("found {found}, allowed {kind}: write {number} without quotes");
        }
        if expected == duration::EXPECTED && found.parse::<f64>().is_ok_and(|seconds| seconds >= 0.0) {
            return format!("found {found}, allowed {expected}: write \"{found}s\" or \"{found}ms\"");
        }
        if expected == "a sequence" && found == "a table" {
            return format!("found a table, allowed an array: for an array of tables, write [[{key}]]");
        }
        return format!("found {found}, allowed {}", kind(expected));
    }
    message.to_owned()
}

/// Translates serde's expected type into TOML terms.
fn kind(expected: &str) -> String {
    match expected {
        "f32" | "f64" => "a number".to_owned(),
        "u8" => format!("a whole number, 0 to {}", u8::MAX),
        "u16" => format!("a whole number, 0 to {}", u16::MAX),
        "u32" => format!("a whole number, 0 to {}", u32::MAX),
        "u64" | "usize" => "a whole number of at least 0".to_owned(),
        "i8" | "i16" | "i32" | "i64" | "isize" => "a whole number".to_owned(),
        "a boolean" => "true or false, without quotes".to_owned(),
        "a string" => "text in quotes".to_owned(),
        "a sequence" => "an array".to_owned(),
        "a map" => "a table".to_owned(),
        other if other.starts_with("struct ") => "a table".to_owned(),
        other => other.to_owned(),
    }
}

fn show(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => format!("{:?}", text.chars().take(80).collect::<String>()),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(value) => value.to_string(),
        DeValue::Array(_) => "an array".to_owned(),
        DeValue::Table(_) => "a table".to_owned(),
    }
}

fn line_of(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn a_refusal_says_what_to_type() {
        for (text, expected) in [
            ("[gateway]\nretries\u{a0}= 2", "a no-break space (U+00A0)"),
            ("[gateway]\nwait = 120", "write \"120s\""),
            ("[engines]\nurl = 'http://127.0.0.1:1'", "write [[engines]]"),
            ("[gateway]\nretries = '2'", "allowed a whole number: write 2 without quotes"),
        ] {
            let error = Config::from_toml(text, "a.toml").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
