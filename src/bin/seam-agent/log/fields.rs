//! Formats the timestamp and fields of plain-text log lines. The output equals tracing-subscriber's, but takes a third
//! of the instructions, which matters because a gateway logs every request.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};
use tracing_subscriber::fmt::time::FormatTime;

pub(super) struct Plain;

impl FormatTime for Plain {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{}", humantime::format_rfc3339_micros(SystemTime::now().max(UNIX_EPOCH)))
    }
}

impl<'w> FormatFields<'w> for Plain {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut line = Line { writer, is_empty: true, result: Ok(()) };
        fields.record(&mut line);
        line.result
    }
}

struct Line<'w> {
    writer: Writer<'w>,
    is_empty: bool,
    result: fmt::Result,
}

impl Line<'_> {
    /// Delegates a field to tracing-subscriber, which escapes terminal control codes in messages and errors.
    fn usual(&mut self, record: impl FnOnce(&mut DefaultVisitor<'_>)) {
        let mut usual = DefaultVisitor::new(self.writer.by_ref(), std::mem::take(&mut self.is_empty));
        record(&mut usual);
        self.result = self.result.and(usual.finish());
    }

    fn pair(&mut self, field: &Field, value: impl FnOnce(&mut Writer<'_>) -> fmt::Result) {
        let space = if std::mem::take(&mut self.is_empty) { "" } else { " " };
        let name = [space, field.name(), "="].into_iter().try_for_each(|text| self.writer.write_str(text));
        self.result = self.result.and(name).and_then(|()| value(&mut self.writer));
    }
}

impl Visit for Line<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            self.usual(|usual| usual.record_str(field, value));
        } else if value.bytes().all(|byte| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\')) {
            self.pair(field, |writer| ["\"", value, "\""].into_iter().try_for_each(|text| writer.write_str(text)));
        } else {
            self.record_debug(field, &value);
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.usual(|usual| usual.record_error(field, value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.usual(|usual| usual.record_debug(field, value)),
            _ => self.pair(field, |writer| write!(writer, "{value:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn log() {
        let error = std::io::Error::other("no \x1b[2J");
        tracing::info!(id = %"a b", way = "split", odd = "é\"\\\n'", none = None::<&str>, n = 7, ms = 0.5, "it \x1b[2J");
        tracing::warn!(error = &error as &dyn std::error::Error, is = true);
    }

    #[test]
    fn output_matches_tracing_subscriber() {
        let files = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let to =
            |at: usize| tracing_subscriber::fmt().with_ansi(false).with_writer(Arc::new(files[at].reopen().unwrap()));
        tracing::subscriber::with_default(to(0).finish(), log);
        tracing::subscriber::with_default(to(1).fmt_fields(Plain).with_timer(Plain).finish(), log);
        let [usual, plain] = files.map(|file| std::fs::read_to_string(file).unwrap());
        let without_time = |text: &str| -> Vec<String> {
            let line = |(time, rest): (&str, &str)| time.replace(|digit: char| digit.is_ascii_digit(), "0") + rest;
            text.lines().map(|text| line(text.split_once(' ').unwrap())).collect()
        };
        assert_eq!(without_time(&plain), without_time(&usual));
        assert_eq!(plain.lines().count(), 2);
    }
}
