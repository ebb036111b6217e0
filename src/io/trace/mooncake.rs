//! The JSON lines formats: Mooncake and Qwen-Bailian, which differ mainly in their time unit.

use seam_types::codec::normalize_integers;
use serde_json::Value;

use super::lines::Lines;
use super::turns::Turns;
use super::{TraceError, TraceFormat, TraceRequest};

pub(super) struct Mooncake {
    lines: Lines,
    /// The first line, which was read to detect the format and has not been parsed as a row yet.
    pending: Option<String>,
    /// Milliseconds per unit of the trace's timestamps.
    unit_ms: f64,
    turns: Turns,
}

impl Mooncake {
    pub(super) fn new(lines: Lines, first: String) -> (TraceFormat, Self) {
        // Qwen-Bailian is recognised by its `chat_id` and `parent_chat_id` fields.
        let row: Value = serde_json::from_str(&first).unwrap_or_default();
        let (format, unit_ms) = match row.get("chat_id").and(row.get("parent_chat_id")) {
            Some(_) => (TraceFormat::QwenBailian, 1_000.0),
            None => (TraceFormat::Mooncake, 1.0),
        };
        (format, Self { lines, pending: Some(first), unit_ms, turns: Turns::default() })
    }

    pub(super) fn line(&self) -> u64 {
        self.lines.line()
    }

    pub(super) fn next_row(&mut self) -> Result<Option<TraceRequest>, TraceError> {
        loop {
            if let Some(due) = self.turns.next_due() {
                return Ok(Some(due));
            }
            let line = match self.pending.take() {
                Some(line) => line,
                None => match self.lines.next_line()? {
                    Some(line) => line,
                    None => return Ok(self.turns.pop_earliest()),
                },
            };
            self.take(&line)?;
        }
    }

    fn take(&mut self, line: &str) -> Result<(), TraceError> {
        let allowed = "one JSON object";
        let row: Value = serde_json::from_slice(&normalize_integers(line.as_bytes()))
            .map_err(|error| self.lines.malformed("the line", &error.to_string(), allowed))?;
        if !row.is_object() {
            return Err(self.lines.malformed("the line", line, allowed));
        }
        let session = row.get("session_id").filter(|id| !id.is_null()).map(Value::to_string);
        let (arrival_ms, is_later_turn) = match self.time(&row, "timestamp")? {
            Some(at_ms) => (at_ms, session.as_ref().is_some_and(|session| self.turns.newest(session).is_some())),
            None => {
                let before = session.as_ref().and_then(|session| self.turns.newest(session));
                let after = before.zip(self.time(&row, "delay")?).map(|(before, delay)| before + delay);
                let allowed = "a time, or a delay after an earlier turn of the same session_id";
                (after.ok_or_else(|| self.lines.malformed("timestamp", "nothing", allowed))?, true)
            }
        };
        let tokens = |field: &str, at_least| {
            let value = row.get(field);
            self.lines.tokens(field, &shown(value), value.and_then(Value::as_u64), at_least)
        };
        let request = TraceRequest {
            arrival_ms,
            input_tokens: tokens("input_length", 1)?,
            output_tokens: tokens("output_length", 0)?,
            prefix_hashes: self.hashes(row.get("hash_ids"))?,
        };
        self.turns.add(session, request, is_later_turn);
        Ok(())
    }

    /// Parses an optional time field into milliseconds.
    fn time(&self, row: &Value, field: &str) -> Result<Option<f64>, TraceError> {
        let Some(found) = row.get(field).filter(|found| !found.is_null()) else { return Ok(None) };
        // Adding 0.0 turns -0.0 into 0.0.
        let ms = found.as_f64().map(|time| time * self.unit_ms + 0.0).filter(|ms| ms.is_finite() && *ms >= 0.0);
        let unit = if self.unit_ms == 1.0 { "milliseconds" } else { "seconds" };
        let allowed = format!("a finite number of {unit} of at least 0");
        ms.map(Some).ok_or_else(|| self.lines.malformed(field, &found.to_string(), &allowed))
    }

    fn hashes(&self, found: Option<&Value>) -> Result<Option<Vec<u64>>, TraceError> {
        let Some(found) = found else { return Ok(None) };
        let ids = found.as_array().and_then(|ids| ids.iter().map(Value::as_u64).collect());
        match ids {
            Some(ids) => Ok(Some(ids)),
            None => Err(self.lines.malformed("hash_ids", &shown(Some(found)), "a list of whole numbers")),
        }
    }
}

fn shown(value: Option<&Value>) -> String {
    value.map_or_else(|| "nothing".to_owned(), Value::to_string)
}
