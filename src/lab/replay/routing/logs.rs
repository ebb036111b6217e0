//! Finds the files of routing logs, and reads their entries in order.

use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use seam_journal::routing::{self, ROUTING_EXTENSION, RoutingEntry, Snapshot, StoredEntry};
use seam_journal::{Damage, Header, JournalError, Reader};
use seam_types::model::{Generation, NodeName};
use serde::Serialize;
use serde_json::Value;

/// The routing logs of any number of gateways, sorted by node, incarnation and number.
#[derive(Debug, Default)]
pub struct RoutingLogs(Vec<(Option<Identity>, PathBuf)>);

/// A file's node, incarnation and number.
type Identity = (NodeName, Generation, u64);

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
    /// Whether a path names a file of a routing log.
    #[must_use]
    pub fn is_file(path: &Path) -> bool {
        path.extension().is_some_and(|extension| extension == ROUTING_EXTENSION) && !path.is_dir()
    }

    /// Finds the routing logs at `paths`. A path may be a log file or a directory, which is searched together with its
    /// direct subdirectories. A file that is given twice counts once.
    ///
    /// # Errors
    /// A path cannot be read. The message names it.
    pub fn find(paths: &[impl AsRef<Path>]) -> io::Result<Self> {
        let mut found = Vec::new();
        paths.iter().try_for_each(|path| collect(path.as_ref(), 2, &mut found))?;
        let mut files: Vec<_> = found.into_iter().map(|path| (identity(&path), path)).collect();
        files.sort();
        files.dedup_by(|one, other| one.0.is_some() && one.0 == other.0);
        Ok(Self(files))
    }

    /// Whether there is no file.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The files.
    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter().map(|(_, path)| path)
    }

    /// Passes every readable entry to `visit`, and returns a report on each file.
    pub fn read(&self, mut visit: impl FnMut(LogFile<'_>, RoutingEntry<Snapshot>)) -> Vec<FileReport> {
        let mut reports: Vec<FileReport> = Vec::new();
        for (index, (identity, path)) in self.0.iter().enumerate() {
            let number_at = |index: Option<usize>| {
                let (node, generation, number) = self.0.get(index?)?.0.as_ref()?;
                let own = identity.as_ref()?;
                (*node == own.0 && *generation == own.1).then_some(*number)
            };
            let previous = number_at(index.checked_sub(1));
            let own = number_at(Some(index));
            let is_adjacent = previous.is_some_and(|previous| own == previous.checked_add(1));
            let follows_previous = is_adjacent && reports.last().is_some_and(|last| last.state == FileState::Sound);
            let is_newest = identity.is_some() && number_at(Some(index + 1)).is_none();
            let mut entries = 0;
            let mut lost = 0;
            let result = read_file(path, is_newest, |header, at, StoredEntry { entry, original_input }| {
                entries += 1;
                if let RoutingEntry::Snapshot { lost: before, .. } = entry {
                    lost = before;
                }
                visit(LogFile { path, header, at, follows_previous, original_input: original_input.as_ref() }, entry);
            });
            let (state, detail) = match result {
                Ok(()) if previous.is_some() && !is_adjacent => {
                    (FileState::Damaged, Some("the file before it is missing".to_owned()))
                }
                Ok(()) => (FileState::Sound, None),
                Err((state, detail)) => (state, Some(detail)),
            };
            // Report the file only if it still exists. A running gateway may have deleted its oldest file since the
            // files were listed.
            if let Ok(found) = path.metadata() {
                reports.push(FileReport { file: path.clone(), entries, lost, bytes: found.len(), state, detail });
            }
        }
        reports
    }
}

/// Adds the files at `path`, up to `depth` directories down.
fn collect(path: &Path, depth: u8, found: &mut Vec<PathBuf>) -> io::Result<()> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    if RoutingLogs::is_file(path) {
        // A missing file is an error only if the user named it explicitly.
        if depth == 2 {
            path.metadata().map_err(named)?;
        }
        found.push(path.to_owned());
    } else if depth > 0 && path.is_dir() {
        for entry in path.read_dir().map_err(named)? {
            collect(&entry.map_err(named)?.path(), depth - 1, found)?;
        }
    }
    Ok(())
}

fn open(path: &Path) -> Result<Reader<BufReader<File>>, JournalError> {
    Reader::open(BufReader::new(File::open(path)?))
}

/// Identifies a file by its header, or by its name if the header is unreadable.
fn identity(path: &Path) -> Option<Identity> {
    match open(path).as_ref().map(Reader::header) {
        Ok(header) => Some((header.node.clone(), header.generation, header.segment)),
        Err(_) => routing::named(path.to_owned()).map(|file| (file.node, file.generation, file.number)),
    }
}

fn read_file(
    path: &Path,
    is_newest: bool,
    mut visit: impl FnMut(&Header, u64, StoredEntry),
) -> Result<(), (FileState, String)> {
    let mut reader = open(path).map_err(|error| match &error {
        JournalError::Format { .. } => (FileState::OtherFormat, error.to_string()),
        JournalError::Header(Damage::Torn { .. }) if is_newest => (FileState::Torn, error.to_string()),
        _ => (FileState::Damaged, error.to_string()),
    })?;
    loop {
        let at = reader.at();
        match reader.next_routing() {
            Ok(Some(entry)) => visit(reader.header(), at, entry),
            Ok(None) => return Ok(()),
            Err(damage) => {
                let state = match damage {
                    Damage::Torn { .. } if is_newest => FileState::Torn,
                    Damage::Entry { .. } if reader.header().may_know_more() => FileState::OtherFormat,
                    _ => FileState::Damaged,
                };
                return Err((state, damage.to_string()));
            }
        }
    }
}
