//! Parses a CSV trace's header, and looks up columns by name.

use std::borrow::Cow;

use seam_io::trace::cell::unescape;
use seam_io::trace::fields::{Fields, is_alike};
use seam_io::trace::{Lines, TraceError};
use seam_types::model::coded;
use serde::{Deserialize, Serialize};

use super::timestamp::parse_ms;

coded!(
    /// The columns that a trace must have.
    Column {
        Timestamp = "timestamp",
        RequestId = "request_id",
        WorkloadType = "workload_type",
        PoolId = "pool_id",
        LatencyMs = "latency_ms",
        JitterMs = "jitter_ms",
        DropRate = "drop_rate",
        Occupancy = "occupancy",
        MaxCapacity = "max_capacity",
        SoftCapacityFraction = "soft_capacity_fraction",
        Criticality = "criticality",
        SlaMs = "sla_ms",
        JitterTolerance = "jitter_tolerance",
        IsReleasePath = "is_release_path",
        IsPrefillDecodeStrict = "is_prefill_decode_strict",
        AlternateCount = "alternate_count",
    }
);

/// The one optional column.
pub(super) const PREFIX_BLOCKS: &str = "prefix_blocks";

/// The position of each column in a line.
pub(super) struct Columns {
    positions: Vec<usize>,
    prefix_blocks: Option<usize>,
    /// The number of fields in the header, which every line must match.
    width: usize,
}

impl Columns {
    /// Reads the header, which may follow a title or comments.
    pub(super) fn read(lines: &mut Lines, fields: &mut Fields) -> Result<Self, TraceError> {
        let names = Vec::from_iter(Column::ALL.iter().map(|column| column.as_str()));
        if !fields.read_header(lines, |line| line.missing_columns(&names))? {
            return Err(lines.malformed("the file", "no line", "a header and at least one request"));
        }
        let no_trace = |lines: &Lines, found: &str| {
            let allowed = format!("a CSV request trace, whose header has the columns {}", names.join(", "));
            lines.malformed("the first line", found, &allowed)
        };
        // A line that starts like JSON may still be a valid CSV header, because an extra column can have any name. So
        // report the file as JSON only if the line also fails as a header.
        let json = fields.begins_json();
        fields.split(lines).map_err(|error| if json { no_trace(lines, "JSON") } else { error })?;
        let header: Vec<&str> = (0..fields.count()).map(|index| fields.get(index)).collect();
        let mut positions = Vec::new();
        let mut missing = Vec::new();
        for name in &names {
            match position(lines, &header, name)? {
                Some(position) => positions.push(position),
                None => missing.push(*name),
            }
        }
        if json && !missing.is_empty() {
            return Err(no_trace(lines, "JSON"));
        }
        // If the line names at most one of the expected columns, it is not a trace's header. A single match proves
        // nothing, because other formats have a `timestamp` column too.
        if missing.len() >= names.len() - 1 {
            if is_row(&header) {
                let allowed = "a header in each file, even if one trace is split across several";
                return Err(lines.malformed("the first line", "a row and no header", allowed));
            }
            return Err(no_trace(lines, &guess_file_kind(&header)));
        }
        if !missing.is_empty() {
            let found = format!("no column {}", missing.join(", "));
            return Err(lines.malformed_untruncated("the header", found, "each of the columns once, in any order"));
        }
        Ok(Self { positions, prefix_blocks: position(lines, &header, PREFIX_BLOCKS)?, width: header.len() })
    }

    /// Whether requests carry the ids of their prompts' prefix blocks.
    pub(super) fn have_prefix_blocks(&self) -> bool {
        self.prefix_blocks.is_some()
    }

    /// Checks that a line has as many fields as the header.
    pub(super) fn fit(&self, lines: &Lines, fields: &Fields) -> Result<(), TraceError> {
        if fields.count() == self.width {
            return Ok(());
        }
        let found = format!("{} fields", fields.count());
        Err(lines.malformed("the line", &found, &format!("{}, as in the header", self.width)))
    }

    /// The text in a column; empty if there is none.
    pub(super) fn text<'a>(&self, fields: &'a Fields, column: Column) -> &'a str {
        unescape(self.positions.get(column as usize).map_or("", |position| fields.get(*position)))
    }

    /// The text in a column, with a decimal comma normalised for parsing.
    pub(super) fn decimal<'a>(&self, fields: &'a Fields, column: Column) -> Cow<'a, str> {
        self.positions.get(column as usize).map_or("".into(), |position| fields.decimal(*position))
    }

    /// The raw text of the prefix blocks; empty if the column is absent.
    pub(super) fn prefix_blocks<'a>(&self, fields: &'a Fields) -> &'a str {
        self.prefix_blocks.map_or("", |position| fields.get(position))
    }
}

/// A column's position, if present. An exact match takes precedence over a loose one.
fn position(lines: &Lines, header: &[&str], name: &str) -> Result<Option<usize>, TraceError> {
    let positions = |is_it: fn(&str, &str) -> bool| {
        let mut positions = header.iter().enumerate().filter(move |(_, field)| is_it(field, name)).map(|(at, _)| at);
        (positions.next(), positions.next())
    };
    let found = match positions(|field, name| field == name) {
        (None, _) => positions(is_alike),
        exact => exact,
    };
    match found {
        (first, None) => Ok(first),
        _ => Err(lines.malformed("the header", &format!("{name} twice"), "each of the columns once, in any order")),
    }
}

/// Whether a line that names no column looks like a data row.
fn is_row(line: &[&str]) -> bool {
    line.len() >= Column::ALL.len() && line.iter().any(|field| parse_ms(field).is_ok())
}

/// Guesses what the file is, for the error message.
fn guess_file_kind(header: &[&str]) -> String {
    let has = |name: &str| header.contains(&name);
    let start: String = header.join(",").chars().take(40).collect();
    if has("ContextTokens") || has("input_tokens") || has("prompt_tokens") || has("Request tokens") {
        "a trace of request lengths (for seamctl compare --trace)".to_owned()
    } else if start.chars().any(|letter| letter.is_control() && letter != '\t') {
        "binary data".to_owned()
    } else {
        format!("{start:?}")
    }
}
