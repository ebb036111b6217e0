//! Finds journal segments and groups them by node and incarnation.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use seam_journal::{Header, JournalError, Reader};
use seam_types::model::{Generation, NodeName};

use super::axis::Axis;
use super::merge::Merged;
use super::reader::LifeReader;

/// The maximum number of segment files in one history.
const MAX_SEGMENTS: usize = 1_000_000;

/// The journal segments of one or more incarnations.
#[derive(Debug, Default)]
pub struct History {
    lives: Vec<Life>,
    strays: Vec<Stray>,
}

/// One incarnation of a node (one run of its agent) and its segments.
#[derive(Clone, Debug)]
pub struct Life {
    /// The node's name.
    pub node: NodeName,
    /// The generation that identifies the incarnation.
    pub generation: Generation,
    /// The segments in order. Numbers are unique, but some may be missing.
    pub segments: Vec<SegmentFile>,
}

/// One segment's file.
#[derive(Clone, Debug)]
pub struct SegmentFile {
    /// The file's path.
    pub path: Arc<Path>,
    /// The segment's number in its incarnation: from the header, or from the file name if the header is unreadable.
    pub number: u64,
    /// Its size in bytes when the history was opened.
    pub bytes: u64,
    /// The header; `None` if it is unreadable.
    pub header: Option<Header>,
}

/// A journal file whose incarnation is known from neither its header nor its name.
#[derive(Debug)]
pub struct Stray {
    /// The file's path.
    pub path: PathBuf,
    /// Its size in bytes.
    pub bytes: u64,
    /// The error from reading the header.
    pub error: JournalError,
}

/// An error opening a history.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// A file or directory cannot be read.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file is not a journal.
    #[error("{}: {source}", path.display())]
    NoJournal {
        /// The file.
        path: PathBuf,
        /// The error from reading the header.
        source: JournalError,
    },
    /// A directory and its direct subdirectories contain no segment.
    #[error("{}: no journal in this directory (no *.journal file here or in a direct subdirectory)", path.display())]
    Empty {
        /// The directory.
        path: PathBuf,
    },
    /// One segment was given twice.
    #[error(
        "segment {number} of {node}, incarnation {generation}, is given twice: {} and {}",
        first.display(), second.display()
    )]
    Duplicate {
        /// The node's name.
        node: NodeName,
        /// The incarnation.
        generation: Generation,
        /// The segment's number.
        number: u64,
        /// The first file.
        first: PathBuf,
        /// The second file.
        second: PathBuf,
    },
    /// The history has too many files.
    #[error("journal segments: found {found}, allowed at most {MAX_SEGMENTS}")]
    TooMany {
        /// The number of files.
        found: usize,
    },
}

impl History {
    /// Finds the segments in the given files and directories, including direct subdirectories. Reads only the headers.
    ///
    /// # Errors
    /// A path is unreadable or not a journal, a directory has no segment, a segment is given twice, or there are too
    /// many.
    pub fn open(paths: &[impl AsRef<Path>]) -> Result<Self, HistoryError> {
        let mut files = Vec::new();
        for path in paths.iter().map(AsRef::as_ref) {
            let io = |source| HistoryError::Io { path: path.to_owned(), source };
            if path.metadata().map_err(io)?.is_dir() {
                let found = in_folder(path).map_err(io)?;
                if found.is_empty() {
                    return Err(HistoryError::Empty { path: path.to_owned() });
                }
                files.extend(found.into_iter().map(|path| (path, true)));
            } else {
                files.push((path.to_owned(), false));
            }
        }
        if files.len() > MAX_SEGMENTS {
            return Err(HistoryError::TooMany { found: files.len() });
        }
        let mut lives: BTreeMap<(NodeName, Generation), BTreeMap<u64, SegmentFile>> = BTreeMap::new();
        let mut strays = Vec::new();
        for (path, listed) in files {
            let ((node, generation), segment) = match head(&path) {
                Ok(Ok(segment)) => segment,
                Ok(Err(stray)) => {
                    strays.push(stray);
                    continue;
                }
                // Skip a file in a directory that has the journal extension but is not a journal.
                Err(HistoryError::NoJournal { .. }) if listed => continue,
                // A running agent deleted the file after the directory was listed.
                Err(HistoryError::Io { source, .. }) if listed && source.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            let number = segment.number;
            let life = lives.entry((node.clone(), generation)).or_default();
            if let Some(first) = life.insert(number, segment) {
                let first = first.path.to_path_buf();
                let second = path;
                return Err(HistoryError::Duplicate { node, generation, number, first, second });
            }
        }
        let life = |((node, generation), segments): (_, BTreeMap<_, _>)| Life {
            node,
            generation,
            segments: segments.into_values().collect(),
        };
        Ok(Self { lives: lives.into_iter().map(life).collect(), strays })
    }

    /// The incarnations, ordered by node and generation.
    #[must_use]
    pub fn lives(&self) -> &[Life] {
        &self.lives
    }

    /// Files that are too damaged to be assigned to an incarnation.
    #[must_use]
    pub fn strays(&self) -> &[Stray] {
        &self.strays
    }

    /// The total size of all segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.lives.iter().map(Life::bytes).sum()
    }

    /// Whether any segment can be read at all.
    #[must_use]
    pub fn is_readable(&self) -> bool {
        self.lives.iter().flat_map(|life| &life.segments).any(|segment| segment.header.is_some())
    }

    /// The items of all incarnations, merged by time.
    #[must_use]
    pub fn merged(&self) -> Merged<'_> {
        Merged::new(&self.lives)
    }
}

impl Life {
    /// The total size of the incarnation's segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// The incarnation's time axis; `None` if no segment header is readable.
    #[must_use]
    pub fn axis(&self) -> Option<Axis> {
        self.segments.iter().find_map(|segment| segment.header.as_ref()).map(Axis::of)
    }

    /// Iterates over the incarnation's items in order.
    #[must_use]
    pub fn items(&self) -> LifeReader<'_> {
        LifeReader::new(&self.segments)
    }
}

/// All files with the journal extension in a directory and its direct subdirectories.
fn in_folder(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut folders = vec![dir.to_owned()];
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            folders.push(path);
        }
    }
    folders.sort();
    let mut files = Vec::new();
    for folder in folders {
        let mut found = Vec::new();
        for entry in folder.read_dir()? {
            found.push(entry?.path());
        }
        found.retain(|path| path.extension().is_some_and(|extension| extension == seam_journal::EXTENSION));
        found.sort();
        files.extend(found);
    }
    Ok(files)
}

type Placed = ((NodeName, Generation), SegmentFile);

/// Assigns a file to its incarnation, by its header or else by its name.
fn head(path: &Path) -> Result<Result<Placed, Stray>, HistoryError> {
    let io = |source| HistoryError::Io { path: path.to_owned(), source };
    let named = seam_journal::named(path.to_owned());
    let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (bytes, read) = match opened {
        Ok((bytes, file)) => (bytes, Reader::open(BufReader::new(file))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(io(error)),
        Err(error) => (0, Err(JournalError::Io(error))),
    };
    let path: Arc<Path> = path.into();
    let error = match read {
        Ok(reader) => {
            let header = reader.header().clone();
            let life = (header.node.clone(), header.generation);
            return Ok(Ok((life, SegmentFile { path, number: header.segment, bytes, header: Some(header) })));
        }
        Err(error) => error,
    };
    match (named, error) {
        // The error can be dropped here, because it occurs again and is reported when the segment is read.
        (Some(named), _) => {
            let life = (named.node, named.generation);
            Ok(Ok((life, SegmentFile { path, number: named.number, bytes, header: None })))
        }
        (None, JournalError::Io(source)) => Err(HistoryError::Io { path: path.to_path_buf(), source }),
        (None, source @ JournalError::Magic { .. }) => {
            Err(HistoryError::NoJournal { path: path.to_path_buf(), source })
        }
        (None, error) => Ok(Err(Stray { path: path.to_path_buf(), bytes, error })),
    }
}
