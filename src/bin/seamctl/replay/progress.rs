//! A replay's progress line, which appears on standard error if that is a terminal.

use std::io::Read;
use std::path::{Path, PathBuf};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use seam_lab::replay::journal::History;

const UPDATES_PER_SECOND: u8 = 4;
/// Rows or entries between two updates of their count, each of which formats it and reads the clock.
const UPDATE_ROWS: u64 = 1_024;

/// The progress of a replay. Dropping it clears the line.
pub(super) struct Progress {
    /// Its position and length are bytes of input.
    bar: ProgressBar,
    /// The unit that is counted: `rows` or `entries`.
    unit: &'static str,
    rows: u64,
    shown_rows: u64,
}

impl Progress {
    pub(super) fn of(files: &[PathBuf]) -> Self {
        Self::new("rows", files.iter().map(|path| file_size(path)).sum())
    }

    /// Tracks progress through journals. The result is to be called for each entry, with the bytes read so far.
    pub(super) fn of_journals(history: &History) -> impl FnMut(u64) + use<> {
        let mut progress = Self::new("entries", Some(history.bytes()));
        move |bytes| {
            progress.advance(1);
            if progress.rows == progress.shown_rows {
                progress.bar.set_position(bytes);
            }
        }
    }

    fn new(unit: &'static str, size: Option<u64>) -> Self {
        let bar = ProgressBar::with_draw_target(size, ProgressDrawTarget::stderr_with_hz(UPDATES_PER_SECOND));
        let template = if size.is_some() { "{msg}, {percent} % of the input, {eta} left" } else { "{msg}" };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        Self { bar: bar.with_message(format!("0 {unit}")), unit, rows: 0, shown_rows: 0 }
    }

    /// Counts the bytes that are read from `input`.
    pub(super) fn track(&self, input: Box<dyn Read + Send>) -> impl Read + Send + use<> {
        self.bar.wrap_read(input)
    }

    pub(super) fn advance(&mut self, rows: usize) {
        self.rows += rows as u64;
        if self.rows - self.shown_rows >= UPDATE_ROWS {
            self.shown_rows = self.rows;
            self.bar.set_message(format!("{} {}", self.rows, self.unit));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// The size of a regular file. A pipe has none.
fn file_size(path: &Path) -> Option<u64> {
    let metadata = path.metadata().ok()?;
    metadata.is_file().then_some(metadata.len())
}
