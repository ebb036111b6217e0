//! `seamctl journal verify`: verifies the checksums of journals.

use std::path::{Path, PathBuf};

use clap::Args;
use seam_journal::{Damage, Entry, JournalError};
use seam_lab::replay::files::reader;
use seam_lab::replay::journal::{Broken, Fault, History, Life, SegmentFile, missing};
use seam_lab::replay::routing::FileState;
use seam_types::model::{Generation, NodeName};
use serde::Serialize;

use crate::exit::{Failure, print, print_json};
use crate::replay::routing;
use crate::table::{bytes, count};

/// The flags of `seamctl journal verify`.
#[derive(Args)]
pub(crate) struct Verify {
    /// Journal segments, or directories of them.
    #[arg(value_name = "FILE|DIR", required = true)]
    files: Vec<PathBuf>,
    /// Print the results as one JSON object.
    #[arg(long)]
    json: bool,
}

/// The results for all files.
#[derive(Serialize)]
struct Report {
    files: Vec<FileReport>,
    missing: Vec<Missing>,
}

/// The result for one file.
#[derive(Serialize)]
struct FileReport {
    file: PathBuf,
    /// Valid entries before the first damage.
    entries: u64,
    bytes: u64,
    state: State,
    /// The problem, with its byte offset if known.
    detail: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Sound,
    /// The incarnation's newest segment, which ends in the middle of an entry.
    Torn,
    /// The incarnation's newest segment, which is empty or has only part of its header.
    Empty,
    /// Written in another version's format, so its entries cannot be checked.
    OtherFormat,
    Damaged,
}

/// A range of segments that is missing between two others.
#[derive(Serialize)]
struct Missing {
    node: NodeName,
    generation: Generation,
    first: u64,
    last: u64,
}

impl Verify {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let logs = routing::find(&self.files)?;
        let history = History::open_beside(&self.files, !logs.is_empty()).map_err(Failure::usage)?;
        let mut report = Report::new(&history);
        report.files.extend(logs.read(|_, _| {}).into_iter().map(FileReport::from));
        if self.json {
            print_json(&report)?
        } else {
            print(&report.text())?
        }
        let files = |state| match report.files.iter().filter(|file| file.state == state).count() {
            0 => None,
            files => Some(count(files, "file")),
        };
        let damaged = files(State::Damaged).map(|files| format!("{files} damaged"));
        let missing = (!report.missing.is_empty()).then(|| "segments are missing".to_owned());
        let other = files(State::OtherFormat).map(|files| format!("{files} of another format"));
        let wrong = damaged.is_some() || missing.is_some();
        let problems: Vec<String> = [damaged, missing, other].into_iter().flatten().collect();
        if problems.is_empty() {
            Ok(())
        } else if wrong {
            Err(Failure::failed(anyhow::anyhow!(problems.join(", "))))
        } else {
            // Files of another format may be intact, but this version cannot check them.
            Err(Failure::usage(anyhow::anyhow!(problems.join(", "))))
        }
    }
}

impl Report {
    fn new(history: &History) -> Self {
        let mut report = Self { files: Vec::new(), missing: Vec::new() };
        for incarnation in history.lives() {
            report.add_incarnation(incarnation);
        }
        for stray in history.strays() {
            let (state, detail) = match &stray.error {
                JournalError::Format { .. } => (State::OtherFormat, stray.error.to_string()),
                JournalError::Header(Damage::Torn { .. }) => {
                    (State::Damaged, format!("{EMPTY_HEADER}, and its name identifies no incarnation"))
                }
                error => (State::Damaged, error.to_string()),
            };
            let file = stray.path.clone();
            let bytes = stray.bytes;
            let detail = Some(detail);
            report.files.push(FileReport { file, entries: 0, bytes, state, detail });
        }
        report
    }

    fn add_incarnation(&mut self, incarnation: &Life) {
        let mut expected = None;
        let mut before = None;
        let newest = incarnation.segments.last().map(|segment| segment.number);
        for segment in &incarnation.segments {
            if let Some(first) = expected.filter(|expected| *expected < segment.number) {
                let last = segment.number.saturating_sub(1);
                self.missing.push(Missing {
                    node: incarnation.node.clone(),
                    generation: incarnation.generation,
                    first,
                    last,
                });
            }
            expected = Some(segment.number.saturating_add(1));
            self.files.push(FileReport::new(segment, newest == Some(segment.number), before));
            before = Some(segment);
        }
    }

    fn text(&self) -> String {
        let mut text = String::new();
        for FileReport { file, entries, bytes: size, state, detail } in &self.files {
            let verdict = match (state, detail) {
                (State::Sound, _) => "sound".to_owned(),
                (State::Torn, detail) => format!("sound up to its end, {}", detail.as_deref().unwrap_or_default()),
                (State::Empty | State::OtherFormat | State::Damaged, detail) => detail.clone().unwrap_or_default(),
            };
            let entries = match (state, entries) {
                (State::Empty | State::OtherFormat, _) => String::new(),
                (_, 1) => "1 entry, ".to_owned(),
                (_, entries) => format!("{entries} entries, "),
            };
            text.push_str(&format!("{}: {entries}{}: {verdict}\n", file.display(), bytes(*size)));
        }
        for Missing { node, generation, first, last } in &self.missing {
            text.push_str(&format!("{node}, incarnation {generation}: {}\n", missing(&(*first..=*last))));
        }
        text
    }
}

impl FileReport {
    fn new(segment: &SegmentFile, newest: bool, before: Option<&SegmentFile>) -> Self {
        let mut entries = 0;
        let fault = count_entries(&segment.path, &mut entries).err();
        let (state, detail) = match fault.map(|fault| Broken { fault, newest }) {
            None => (State::Sound, None),
            Some(broken) => {
                let (state, detail) = classify(&broken, before);
                (state, Some(detail))
            }
        };
        Self { file: segment.path.to_path_buf(), entries, bytes: segment.bytes, state, detail }
    }
}

impl From<seam_lab::replay::routing::FileReport> for FileReport {
    fn from(
        seam_lab::replay::routing::FileReport { file, entries, bytes, state, detail, .. }: seam_lab::replay::routing::FileReport,
    ) -> Self {
        let state = match state {
            FileState::Sound => State::Sound,
            FileState::Torn if entries == 0 => State::Empty,
            FileState::Torn => State::Torn,
            FileState::OtherFormat => State::OtherFormat,
            FileState::Damaged => State::Damaged,
        };
        Self { file, entries, bytes, state, detail }
    }
}

/// The message for a segment whose header is missing or incomplete.
const EMPTY_HEADER: &str = "is empty: its header was never written completely";

/// Classifies a segment that cannot be read to its end. `before` is the previous segment of the same incarnation.
fn classify(broken: &Broken, before: Option<&SegmentFile>) -> (State, String) {
    match &broken.fault {
        Fault::Opening(JournalError::Format { .. }) => (State::OtherFormat, broken.fault.to_string()),
        Fault::Opening(JournalError::Header(Damage::Torn { .. })) if !broken.newest => {
            (State::Damaged, format!("{EMPTY_HEADER}, and later segments follow it"))
        }
        Fault::Opening(JournalError::Header(Damage::Torn { .. })) => {
            if before.is_some_and(is_closed) {
                (State::Damaged, format!("{EMPTY_HEADER}, and its incarnation had already shut down"))
            } else {
                (State::Empty, EMPTY_HEADER.to_owned())
            }
        }
        fault if broken.is_torn_end() => (State::Torn, fault.to_string()),
        fault => (State::Damaged, fault.to_string()),
    }
}

/// Whether the segment records a clean shutdown.
fn is_closed(segment: &SegmentFile) -> bool {
    reader(&segment.path)
        .is_ok_and(|reader| reader.map_while(Result::ok).any(|entry| matches!(entry, Entry::Closed(_))))
}

fn count_entries(path: &Path, entries: &mut u64) -> Result<(), Fault> {
    let mut reader = reader(path)?;
    while reader.pass_entry()?.is_some() {
        *entries += 1;
    }
    Ok(())
}
