//! Text tables and formatting helpers. Output is normally at most 100 columns wide.

use bytesize::ByteSize;
use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Table, Width, presets};
use seam_cores::policy::select::Skipped;
use seam_types::model::{Outcome, PathState, Reason, Role};
use seam_types::page::wrap;

use crate::paint::{one_line, printable};

/// Maximum table width, in characters.
const WIDTH: u16 = 100;

/// Formats rows under a header, wrapping cells to fit.
pub(crate) fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    lines(&arranged(&head, rows.into_iter().map(Vec::from)))
}

/// Like [`table`], but each row stays on one line however wide it gets, so that names can be copied.
pub(crate) fn unwrapped<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(head).add_rows(rows.into_iter().map(printable_row));
    lines(&table)
}

/// Like [`table`], but right-aligns every column except the first.
pub(crate) fn numbers<'a>(
    head: impl AsRef<[&'a str]>,
    rows: impl IntoIterator<Item = impl Into<Vec<String>>>,
) -> String {
    let mut table = arranged(head.as_ref(), rows.into_iter().map(Into::into));
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    lines(&table)
}

/// A table with a variable number of columns. Numeric columns are right-aligned.
pub(crate) fn grid(heads: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let rows: Vec<Vec<String>> = rows.into_iter().collect();
    let numeric = |at: usize| rows.iter().filter_map(|row| row.get(at)).all(|cell| cell.parse::<f64>().is_ok());
    let numeric: Vec<bool> = (0..heads.len()).map(numeric).collect();
    let mut table = arranged(heads, rows);
    for (column, numeric) in table.column_iter_mut().zip(numeric) {
        if numeric {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    lines(&table)
}

fn arranged(heads: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Dynamic)
        .set_width(WIDTH)
        .set_header(heads);
    let mut codes: Vec<usize> = heads.iter().map(|head| longest_code(head)).collect();
    let mut cells: Vec<String> = heads.iter().map(|head| (*head).to_owned()).collect();
    for row in rows {
        codes.iter_mut().zip(&row).for_each(|(widest, cell)| *widest = longest_code(cell).max(*widest));
        cells.extend(row.iter().filter(|cell| longest_code(cell) > 0).cloned());
        table.add_row(printable_row(row));
    }
    if splits_a_code(&table.to_string(), &cells) {
        for (column, code) in table.column_iter_mut().zip(codes).filter(|(_, code)| *code > 0) {
            // A reason code is always shorter than the table's width.
            let width = u16::try_from(code).unwrap_or(WIDTH).saturating_add(column.padding_width());
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(width)));
        }
    }
    table
}

/// Replaces control characters with spaces, because a cell may hold a name that a client or an engine has chosen.
fn printable_row(row: impl IntoIterator<Item = String>) -> Vec<String> {
    row.into_iter().map(|cell| one_line(&cell)).collect()
}

/// Whether wrapping split a reason code: `text` has fewer intact codes than `cells`.
fn splits_a_code(text: &str, cells: &[String]) -> bool {
    let count = |text: &str| words(text).filter(|word| is_code(word)).count();
    count(text) < cells.iter().map(|cell| count(cell)).sum()
}

/// The length of the longest reason code in `text`. Codes are never wrapped, because users search for them.
fn longest_code(text: &str) -> usize {
    words(text).filter(|word| is_code(word)).map(str::len).max().unwrap_or_default()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
}

fn is_code(word: &str) -> bool {
    Reason::ALL.iter().any(|code| code.as_str() == word)
        || Outcome::ALL.iter().any(|code| code.as_str() == word)
        || PathState::ALL.iter().any(|code| code.as_str() == word)
        || Skipped::ALL.iter().any(|code| code.as_str() == word)
}

/// Formats names and values, one pair per line.
pub(crate) fn pairs(rows: impl IntoIterator<Item = (&'static str, String)>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic).set_width(WIDTH);
    for (name, value) in rows {
        table.add_row([name.to_owned(), printable(&value)]);
    }
    lines(&table)
}

/// Wraps text to the table width minus `indent`.
pub(crate) fn paragraph(text: &str, indent: usize) -> String {
    wrap(&printable(text), usize::from(WIDTH) - indent, "", 0)
}

fn lines(table: &Table) -> String {
    let text = table.to_string();
    text.lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// A value, or a dash where there is none.
pub(crate) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// A role as the manual names it. JSON keeps the released name `router`.
pub(crate) fn role_name(role: Role) -> &'static str {
    if role == Role::Router { "gateway" } else { role.as_str() }
}

/// Formats a count with its noun, adding `s` unless the count is 1.
pub(crate) fn count(number: usize, what: &str) -> String {
    if number == 1 { format!("1 {what}") } else { format!("{number} {what}s") }
}

/// Formats a size in the largest unit that fits: `1.5 GiB`.
pub(crate) fn bytes(count: u64) -> String {
    ByteSize(count).display().iec().to_string()
}

/// Formats a duration given in milliseconds, to the second.
pub(crate) fn span(ms: u64) -> String {
    humantime::format_duration(std::time::Duration::from_secs(ms / 1000)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_in_the_unit_that_fits() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!([1 << 10, 1 << 20, 1 << 30].map(bytes), ["1.0 KiB", "1.0 MiB", "1.0 GiB"]);
        assert_eq!(bytes(64 << 20), "64.0 MiB");
        assert_eq!(bytes(3 << 50), "3.0 PiB");
        assert_eq!(bytes(3 << 60), "3.0 EiB");
    }

    #[test]
    fn reason_codes_are_never_wrapped() {
        let long = "x".repeat(50);
        for code in Reason::ALL.iter().map(|reason| reason.as_str()).chain(Skipped::ALL.iter().map(|one| one.as_str()))
        {
            let text = table(["pool", "verdict", "note"], [[long.clone(), format!("refused, {code}"), long.clone()]]);
            assert!(text.contains(code), "{code}: {text}");
            assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
        }
        let heads = ["class", "admitted_despite_degradation", "rerouted_to_alternate"];
        let text = grid(&heads, [vec![long, "1".to_owned(), "2".to_owned()]]);
        assert!(heads.iter().all(|head| text.contains(head)), "{text}");
    }

    #[test]
    fn no_line_is_wider_than_a_hundred_columns() {
        let long = "x".repeat(70);
        let text = table(["a", "b"], [[long.clone(), long]]);
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    }

    #[test]
    fn a_name_in_a_cell_cannot_add_a_line_or_an_escape_sequence() {
        let rows = [["a\u{1b}[31mb\nforged\u{202e}name".to_owned()]];
        for text in [table(["model"], rows.clone()), unwrapped(["model"], rows.clone()), numbers(["model"], rows)] {
            assert_eq!(text, " model\n a [31mb forged name\n");
        }
    }
}
