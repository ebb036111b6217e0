//! Parses and validates a CSV trace's requests. Adjacent rows with the same request id are one request's candidates.

use std::io::Read;
use std::sync::Arc;

use seam_cores::policy::decide::Target;
use seam_cores::policy::limits::Limits;
use seam_io::trace::fields::{Fields, flag, number, share, shown};
use seam_io::trace::{Lines, TraceError, open_lines};
use seam_types::codec::parse_integer;
use seam_types::model::{Capacity, RequestId, Workload, WorkloadName};

use super::class_changes::class_with;
use super::columns::{Column, Columns, PREFIX_BLOCKS};
use super::known::{MAX_POOLS, Pools, Refused, RequestIds, hash_of};
use super::timestamp;

/// The maximum number of candidates in one request.
pub const MAX_CANDIDATES: usize = 4_096;

/// The largest latency or jitter of a row: a day, in milliseconds.
const MAX_MS: f64 = 86_400_000.0;
const MS: &str = "a finite number of milliseconds, 0 to 86400000";
const SHARE: &str = "a finite number, 0 to 1";
const FLAG: &str = "true or false";
const SESSIONS: &str = "a whole number of sessions, 1 to 4294967295";

/// One request.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) id: String,
    /// The id's hash, for detecting duplicates.
    pub(super) hash: u128,
    /// The arrival time, in milliseconds since the trace's epoch.
    pub(super) arrival_ms: f64,
    pub(super) workload: Workload,
    /// The ids of its prompt's prefix blocks; empty where the trace has none.
    pub(super) prefix_blocks: Vec<u64>,
    pub(super) rows: Vec<Row>,
}

/// One row: a candidate pool's metrics for a request.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) target: Arc<Target>,
    pub(super) latency_ms: f64,
    pub(super) jitter_ms: f64,
    pub(super) drop_rate: f64,
    pub(super) capacity: Capacity,
    pub(super) alternates: u32,
}

/// A streaming reader of a trace's requests.
pub(super) struct Requests {
    lines: Lines,
    columns: Columns,
    /// The line read last.
    fields: Fields,
    /// Whether that line starts the next request.
    pending: bool,
    /// The first row's text in the `SHARED` columns. Later rows with equal text need no parsing.
    shared: [String; SHARED.len()],
    timestamp: String,
    prefix_blocks: String,
    any: bool,
}

/// The columns that describe the class. All rows of a request must agree in them.
const SHARED: [Column; 6] = [
    Column::WorkloadType,
    Column::Criticality,
    Column::SlaMs,
    Column::JitterTolerance,
    Column::IsReleasePath,
    Column::IsPrefillDecodeStrict,
];

impl Requests {
    /// Opens a trace. `name` identifies it in errors.
    pub(super) fn open(name: &str, input: impl Read + Send + 'static) -> Result<Self, TraceError> {
        let mut lines = open_lines(name, input)?;
        let mut fields = Fields::default();
        let columns = Columns::read(&mut lines, &mut fields)?;
        Ok(Self {
            lines,
            columns,
            fields,
            pending: false,
            shared: Default::default(),
            timestamp: String::new(),
            prefix_blocks: String::new(),
            any: false,
        })
    }

    pub(super) fn have_prefix_blocks(&self) -> bool {
        self.columns.have_prefix_blocks()
    }

    /// An error about the line that was read last.
    pub(super) fn malformed(&self, field: &str, found: &str, allowed: &str) -> TraceError {
        self.lines.malformed(field, found, allowed)
    }

    /// Reads the next request. `number` counts from 1 over the whole replay.
    pub(super) fn next_request(
        &mut self,
        number: u64,
        pools: &mut Pools,
        ids: &mut RequestIds,
    ) -> Result<Option<Request>, TraceError> {
        if !self.pending && !self.read_line()? {
            if self.any {
                return Ok(None);
            }
            return Err(self.malformed("the file", "a header alone", "at least one request"));
        }
        let mut request = self.begin(ids)?;
        self.any = true;
        loop {
            request.rows.push(self.row(number, pools)?);
            self.pending = self.read_line()?;
            if !self.pending || self.text(Column::RequestId) != request.id {
                return Ok(Some(request));
            }
            if request.rows.len() >= MAX_CANDIDATES {
                let found = format!("more than {MAX_CANDIDATES} rows of {}", request.id);
                return Err(self.malformed("request_id", &found, &format!("at most {MAX_CANDIDATES} candidates")));
            }
            self.agrees_with(&request)?;
        }
    }

    fn read_line(&mut self) -> Result<bool, TraceError> {
        if !self.fields.read(&mut self.lines)? {
            return Ok(false);
        }
        self.columns.fit(&self.lines, &self.fields)?;
        Ok(true)
    }

    fn text(&self, column: Column) -> &str {
        self.columns.text(&self.fields, column)
    }

    /// Starts a request from its first row.
    fn begin(&mut self, ids: &mut RequestIds) -> Result<Request, TraceError> {
        let id = self.text(Column::RequestId).to_owned();
        if let Err(error) = RequestId::new(&id) {
            return Err(self.wrong(Column::RequestId, error.allowed));
        }
        let hash = hash_of(&id);
        if !self.any && ids.last() == Some(hash) {
            let found = format!("{id:?} again, continued from the previous file");
            return Err(self.malformed("request_id", &found, "all rows of a request in one file"));
        }
        if !ids.insert(hash) {
            let found = format!("{id:?} again, after other requests");
            return Err(self.malformed("request_id", &found, "the rows of one request next to each other"));
        }
        for (text, column) in self.shared.iter_mut().zip(SHARED) {
            self.columns.text(&self.fields, column).clone_into(text);
        }
        self.columns.text(&self.fields, Column::Timestamp).clone_into(&mut self.timestamp);
        self.columns.prefix_blocks(&self.fields).clone_into(&mut self.prefix_blocks);
        let arrival_ms = self.read_timestamp()?;
        let workload = self.read_class()?;
        Ok(Request { id, hash, arrival_ms, workload, prefix_blocks: self.read_prefix_blocks()?, rows: Vec::new() })
    }

    /// Checks that a later row of a request describes the request in the same way as the first row did.
    fn agrees_with(&self, request: &Request) -> Result<(), TraceError> {
        let first_row = |column: &str, text: &str, found: &str| {
            let allowed = format!("{} as in the first row of {}", shown(text), request.id);
            Err(self.malformed(column, &shown(found), &allowed))
        };
        for (text, column) in self.shared.iter().zip(SHARED) {
            let found = self.text(column);
            if found != text && !agree_in(column, &self.read_class()?, &request.workload) {
                return first_row(column.as_str(), text, found);
            }
        }
        // Check that the timestamp is valid, but do not require it to equal the first row's, because later rows may
        // have been sampled slightly later. The first row gives the arrival time.
        if self.text(Column::Timestamp) != self.timestamp {
            self.read_timestamp()?;
        }
        let found = self.columns.prefix_blocks(&self.fields);
        if found != self.prefix_blocks && self.read_prefix_blocks()? != request.prefix_blocks {
            return first_row(PREFIX_BLOCKS, &self.prefix_blocks, found);
        }
        Ok(())
    }

    /// Parses the `SHARED` columns.
    fn read_class(&self) -> Result<Workload, TraceError> {
        let name = WorkloadName::new(self.text(Column::WorkloadType));
        let name = name.map_err(|error| self.wrong(Column::WorkloadType, error.allowed))?;
        let above_zero = |text: &str| number(text).filter(|number| *number > 0.0);
        let limits = Limits {
            criticality: self.read(Column::Criticality, share, SHARE)?,
            transfer_sla_ms: self.read(Column::SlaMs, above_zero, "a finite number of milliseconds above 0")?,
            jitter_tolerance: self.read(Column::JitterTolerance, share, SHARE)?,
        };
        Ok(Workload {
            is_release_path: self.read(Column::IsReleasePath, flag, FLAG)?,
            is_prefill_decode_strict: self.read(Column::IsPrefillDecodeStrict, flag, FLAG)?,
            ..class_with(name, limits)
        })
    }

    fn read_timestamp(&self) -> Result<f64, TraceError> {
        timestamp::parse_ms(&self.columns.decimal(&self.fields, Column::Timestamp))
            .map_err(|fault| self.wrong(Column::Timestamp, fault.allowed()))
    }

    fn read_prefix_blocks(&self) -> Result<Vec<u64>, TraceError> {
        let mut blocks = Vec::new();
        for text in self.columns.prefix_blocks(&self.fields).split_ascii_whitespace() {
            let wrong = || self.malformed(PREFIX_BLOCKS, &shown(text), "whole numbers separated by spaces");
            blocks.push(parse_integer(text).ok_or_else(wrong)?);
        }
        Ok(blocks)
    }

    /// Parses the current row's pool and metrics.
    fn row(&self, number: u64, pools: &mut Pools) -> Result<Row, TraceError> {
        let ms = |text: &str| self::number(text).filter(|ms| *ms <= MAX_MS);
        let latency_ms = self.read(Column::LatencyMs, ms, MS)?;
        let jitter_ms = self.read(Column::JitterMs, ms, MS)?;
        let drop_rate = self.read(Column::DropRate, share, SHARE)?;
        let sessions = |text: &str| u32::try_from(parse_integer(text)?).ok();
        let max_capacity = self.read(Column::MaxCapacity, |text| sessions(text).filter(|max| *max > 0), SESSIONS)?;
        let within = |text: &str| sessions(text).filter(|active| *active <= max_capacity);
        let active_sessions = within(&self.columns.decimal(&self.fields, Column::Occupancy)).ok_or_else(|| {
            let allowed = format!("a whole number of sessions, 0 to max_capacity, which is {max_capacity}");
            self.wrong(Column::Occupancy, &allowed)
        })?;
        let above_zero = |text: &str| share(text).filter(|share| *share > 0.0);
        let soft_fraction = self.read(Column::SoftCapacityFraction, above_zero, "a number above 0, at most 1")?;
        let alternates = self.read(Column::AlternateCount, sessions, "a whole number, 0 to 4294967295")?;
        let name = self.text(Column::PoolId);
        let target = pools.candidate(name, number).map_err(|refused| match refused {
            Refused::Name(error) => self.wrong(Column::PoolId, error.allowed),
            Refused::TooMany => {
                let allowed = format!("at most {MAX_POOLS} pools in all");
                self.malformed(Column::PoolId.as_str(), &format!("{}, one pool too many", shown(name)), &allowed)
            }
            Refused::Twice => {
                let found = format!("{name} twice in request {}", self.text(Column::RequestId));
                self.malformed(Column::PoolId.as_str(), &found, "each pool once per request")
            }
        })?;
        let capacity = Capacity { active_sessions, max_capacity, soft_fraction };
        Ok(Row { target, latency_ms, jitter_ms, drop_rate, capacity, alternates })
    }

    fn read<T>(&self, column: Column, parse: impl Fn(&str) -> Option<T>, allowed: &str) -> Result<T, TraceError> {
        parse(&self.columns.decimal(&self.fields, column)).ok_or_else(|| self.wrong(column, allowed))
    }

    fn wrong(&self, column: Column, allowed: &str) -> TraceError {
        self.malformed(column.as_str(), &shown(self.text(column)), allowed)
    }
}

/// Whether two classes have the same value in one of the `SHARED` columns.
fn agree_in(column: Column, one: &Workload, other: &Workload) -> bool {
    match column {
        Column::Criticality => one.criticality == other.criticality,
        Column::SlaMs => one.latency_sla_ms == other.latency_sla_ms,
        Column::JitterTolerance => one.jitter_tolerance == other.jitter_tolerance,
        Column::IsReleasePath => one.is_release_path == other.is_release_path,
        Column::IsPrefillDecodeStrict => one.is_prefill_decode_strict == other.is_prefill_decode_strict,
        _ => one.name == other.name,
    }
}
