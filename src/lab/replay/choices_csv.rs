//! Writes `choices.csv`: every policy's choice for each replayed request.

use std::io::Write;

use seam_io::trace::cell::escape;

use super::{Placed, Sink};

/// Writes one CSV line per request: `request_id`, `workload`, one column per policy with the pool that it chose (empty
/// if none), and `seam_outcome`. Text that a spreadsheet would run as a formula gets a leading apostrophe.
pub struct ChoicesCsv<W: Write> {
    out: csv::Writer<W>,
    begun: bool,
}

impl<W: Write> ChoicesCsv<W> {
    /// Creates the writer. The header is written with the first request.
    pub fn new(out: W) -> Self {
        Self { out: csv::Writer::from_writer(out), begun: false }
    }

    /// Flushes and returns the underlying writer.
    ///
    /// # Errors
    /// Any write error.
    pub fn finish(self) -> std::io::Result<W> {
        self.out.into_inner().map_err(|error| error.into_error())
    }
}

impl<W: Write> Sink for ChoicesCsv<W> {
    fn placed(&mut self, placed: &Placed<'_>) -> std::io::Result<()> {
        if !self.begun {
            self.begun = true;
            let policies = placed.policies.iter().map(|policy| policy.as_str());
            self.out.write_record(["request_id", "workload"].into_iter().chain(policies).chain(["seam_outcome"]))?;
        }
        let chosen = placed.chosen.iter().map(|pool| pool.unwrap_or_default());
        let first = [placed.request_id, placed.workload.as_str()];
        for text in first.into_iter().chain(chosen) {
            self.out.write_field(escape(text).as_bytes())?;
        }
        self.out.write_record([placed.outcome.as_str()])?;
        Ok(())
    }
}
