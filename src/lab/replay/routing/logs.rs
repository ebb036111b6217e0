//! Finds the files of routing logs, and reads their entries in order.

use std::io;
use std::path::{Path, PathBuf};

use seam_journal::routing::{ROUTING_EXTENSION, RoutingEntry, Snapshot, StoredEntry};
use seam_journal::{Damage, Header, JournalError, Segment};
use serde::Serialize;
use serde_json::Value;

use crate::replay::files;

/// The routing logs of any number of gateways.
#[derive(Debug, Default)]
pub struct RoutingLogs {
    /// Sorted by node, incarnation and number.
    files: Vec<Segment>,
    /// The files whose incarnation is known from neither their header nor their name.
    strays: Vec<PathBuf>,
}

/// The file that an entry comes from.
#[derive(Clone, Copy, Debug)]
pub struct LogFile<'a> {
    /// Its path.
    pub path: &'a Path,
    /// Its header.
    pub header: &'a Header,
    /// The byte offset of the pack (a batch of entries) that contains the entry.
    pub at: u64,
    /// Whether the previous file of the same incarnation is present and was read to its end.
    pub follows_previous: bool,
    /// The entry's [`StoredEntry::original_input`].
    pub original_input: Option<&'a Value>,
}

/// How far a file could be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FileState {
    /// The file was read to its end.
    Sound,
    /// The file is an incarnation's newest, and ends in the middle of an entry. This happens after a crash, or while
    /// the file is still being written.
    Torn,
    /// A later version wrote something that this one cannot read.
    OtherFormat,
    /// The file has some other read error, or the file before it is missing.
    Damaged,
}

/// The result of reading one file.
#[derive(Clone, Debug, Serialize)]
pub struct FileReport {
    /// Its path.
    pub file: PathBuf,
    /// The number of entries that were read.
    pub entries: u64,
    /// The number of entries that the gateway dropped before it began this file.
    pub lost: u64,
    /// The file's size in bytes.
    pub bytes: u64,
    /// How far it could be read.
    pub state: FileState,
    /// A description of the problem; `None` if the file is intact.
    pub detail: Option<String>,
}

impl RoutingLogs {
    /// Finds the routing logs at `paths`. A path may be a log file or a directory, which is searched together with its
    /// direct subdirectories. A file that is given twice counts once.
    ///
    /// # Errors
    /// A path cannot be read. The message names it.
    pub fn find(paths: &[impl AsRef<Path>]) -> io::Result<Self> {
        let mut logs = Self::default();
        for path in paths.iter().map(AsRef::as_ref) {
            let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
            if path.metadata().map_err(named)?.is_dir() {
                files::in_folder(path, ROUTING_EXTENSION).map_err(named)?.iter().for_each(|file| logs.add(file));
            } else if files::has_extension(path, ROUTING_EXTENSION) {
                logs.add(path);
            }
        }
        logs.files.sort();
        logs.files.dedup_by(|one, other| are_of_one_incarnation(one, other) && one.number == other.number);
        Ok(logs)
    }

    fn add(&mut self, path: &Path) {
        match files::identify(path, files::reader(path).as_ref().ok().map(|it| it.header())) {
            Some(file) => self.files.push(file),
            None => self.strays.push(path.to_owned()),
        }
    }

    /// Whether there is no file.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.paths().next().is_none()
    }

    /// The files.
    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.strays.iter().chain(self.files.iter().map(|file| &file.path))
    }

    /// Passes every readable entry to `visit`, and returns a report on each file.
    pub fn read(&self, mut visit: impl FnMut(LogFile<'_>, RoutingEntry<Snapshot>)) -> Vec<FileReport> {
        let mut reports = Vec::from_iter(self.strays.iter().filter_map(|path| read(path, false, false, &mut visit)));
        for incarnation in self.files.chunk_by(are_of_one_incarnation) {
            let mut previous = None::<(u64, bool)>;
            for (index, Segment { number, path, .. }) in incarnation.iter().enumerate() {
                let follows_previous = previous.is_some_and(|(before, is_sound)| is_sound && before + 1 == *number);
                let is_after_gap = previous.is_some_and(|(before, _)| before + 1 != *number);
                let Some(mut report) = read(path, follows_previous, index + 1 == incarnation.len(), &mut visit) else {
                    continue;
                };
                previous = Some((*number, report.state == FileState::Sound));
                if is_after_gap && report.state == FileState::Sound {
                    report.state = FileState::Damaged;
                    report.detail = Some("the file before it is missing".to_owned());
                }
                reports.push(report);
            }
        }
        reports
    }
}

fn are_of_one_incarnation(one: &Segment, other: &Segment) -> bool {
    one.node == other.node && one.generation == other.generation
}

/// Reads one file. Returns `None` if a running gateway has deleted it since the files were listed.
fn read(
    path: &Path,
    follows_previous: bool,
    is_newest: bool,
    visit: &mut impl FnMut(LogFile<'_>, RoutingEntry<Snapshot>),
) -> Option<FileReport> {
    let bytes = path.metadata().ok()?.len();
    let mut entries = 0;
    let mut lost = 0;
    let (state, detail) = match files::reader(path) {
        Err(error @ JournalError::Format { .. }) => (FileState::OtherFormat, Some(error.to_string())),
        Err(error @ JournalError::Header(Damage::Torn { .. })) if is_newest => {
            (FileState::Torn, Some(error.to_string()))
        }
        Err(error) => (FileState::Damaged, Some(error.to_string())),
        Ok(mut reader) => loop {
            let at = reader.at();
            let StoredEntry { entry, original_input } = match reader.next_routing() {
                Ok(Some(stored)) => stored,
                Ok(None) => break (FileState::Sound, None),
                Err(torn @ Damage::Torn { .. }) if is_newest => break (FileState::Torn, Some(torn.to_string())),
                Err(unknown @ Damage::Entry { .. }) if reader.header().may_know_more() => {
                    break (FileState::OtherFormat, Some(unknown.to_string()));
                }
                Err(damage) => break (FileState::Damaged, Some(damage.to_string())),
            };
            entries += 1;
            if let RoutingEntry::Snapshot { lost: before, .. } = entry {
                lost = before;
            }
            let original_input = original_input.as_ref();
            visit(LogFile { path, header: reader.header(), at, follows_previous, original_input }, entry);
        },
    };
    Some(FileReport { file: path.to_owned(), entries, lost, bytes, state, detail })
}
