//! Detects a trace's format, and reads its requests in order of arrival.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::fields::Fields;
use super::lines::{Lines, open_lines};
use super::mooncake::Mooncake;
use super::table::Table;
use super::{TraceError, TraceFormat, TraceRequest, dynamo};

/// An iterator over a trace's requests, which ends after the first error.
pub struct TraceReader {
    format: TraceFormat,
    rows: Rows,
    first_ms: Option<f64>,
    last_ms: f64,
    file: String,
    ended: bool,
}

enum Rows {
    Mooncake(Mooncake),
    Table(Box<Table>),
    Dynamo(std::vec::IntoIter<TraceRequest>),
}

impl Rows {
    fn of_json(name: &str, lines: Lines, first: String) -> Result<(TraceFormat, Self), TraceError> {
        if dynamo::is_event(&first) {
            return Ok((TraceFormat::Dynamo, Self::Dynamo(dynamo::arrivals(name, lines, first)?.into_iter())));
        }
        let (format, rows) = Mooncake::new(lines, first);
        Ok((format, Self::Mooncake(rows)))
    }
}

impl TraceReader {
    /// Opens a trace file.
    ///
    /// # Errors
    /// The file cannot be opened, or is none of the known formats.
    pub fn open(path: &Path) -> Result<Self, TraceError> {
        let name = path.display().to_string();
        let file = File::open(path).map_err(|source| TraceError::Io { file: name.clone(), source })?;
        Self::from_reader(&name, file)
    }

    /// Reads a trace from any source; `name` identifies it in errors.
    ///
    /// # Errors
    /// The beginning cannot be read, or is none of the known formats.
    pub fn from_reader(name: &str, input: impl Read + Send + 'static) -> Result<Self, TraceError> {
        let mut lines = open_lines(name, input)?;
        // The first line that is a JSON object or a known header determines the format.
        let mut first = Fields::default();
        if !first.read_header(&mut lines, |line| if line.begins_object() { 0 } else { Table::missing_columns(line) })? {
            return Err(lines.malformed("the file", "no line", "at least one request"));
        }
        let (format, rows) = if first.begins_json() {
            Rows::of_json(name, lines, first.into_line())?
        } else {
            let (format, table) = Table::new(lines, first)?;
            (format, Rows::Table(Box::new(table)))
        };
        Ok(Self { format, rows, first_ms: None, last_ms: 0.0, file: name.to_owned(), ended: false })
    }

    /// The detected format.
    #[must_use]
    pub fn format(&self) -> TraceFormat {
        self.format
    }

    fn pull(&mut self) -> Result<Option<TraceRequest>, TraceError> {
        let (row, line) = match &mut self.rows {
            Rows::Mooncake(rows) => (rows.next_row()?, rows.line()),
            Rows::Table(rows) => (rows.next_row()?, rows.line()),
            Rows::Dynamo(rows) => (rows.next(), 1),
        };
        let Some(row) = row else {
            if self.first_ms.is_none() {
                return Err(self.malformed(line, "the file", "no request".into(), "at least one".into()));
            }
            return Ok(None);
        };
        let first_ms = *self.first_ms.get_or_insert(row.arrival_ms);
        let arrival_ms = row.arrival_ms - first_ms;
        if arrival_ms < self.last_ms {
            let found = format!("a time {} ms earlier than the previous request", self.last_ms - arrival_ms);
            return Err(self.malformed(line, "arrival", found, "arrival times that never decrease".into()));
        }
        self.last_ms = arrival_ms;
        Ok(Some(TraceRequest { arrival_ms, ..row }))
    }

    fn malformed(&self, line: u64, field: &str, found: String, allowed: String) -> TraceError {
        TraceError::Malformed { file: self.file.clone(), line, field: field.to_owned(), found, allowed }
    }
}

impl Iterator for TraceReader {
    type Item = Result<TraceRequest, TraceError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let item = self.pull().transpose();
        self.ended = !matches!(item, Some(Ok(_)));
        item
    }
}
