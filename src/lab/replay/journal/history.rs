//! Finds journal segments, groups them by node and incarnation, and reads one incarnation after another.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use seam_journal::routing::ROUTING_EXTENSION;
use seam_journal::{EXTENSION, JournalError, Segment};
use seam_types::model::{Generation, NodeName};

use super::note::Overview;
use super::reader::{Item, SegmentFile, What, items_of};
use super::report::{Report, StrayReport};
use super::verify::Verifier;
use crate::replay::files;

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
        Self::open_beside(paths, false)
    }

    /// Like [`open`](Self::open). If `paths` also have routing logs, a directory without segments is no error.
    ///
    /// # Errors
    /// As for `open`.
    pub fn open_beside(paths: &[impl AsRef<Path>], has_logs: bool) -> Result<Self, HistoryError> {
        let mut found = Vec::new();
        for path in paths.iter().map(AsRef::as_ref) {
            if path.is_dir() {
                let listed = files::in_folder(path, EXTENSION).map_err(|source| unreadable(path, source))?;
                if listed.is_empty() && !has_logs {
                    return Err(HistoryError::Empty { path: path.to_owned() });
                }
                found.extend(listed.into_iter().map(|path| (path, true)));
            } else if !(has_logs && files::has_extension(path, ROUTING_EXTENSION)) {
                found.push((path.to_owned(), false));
            }
        }
        if found.len() > MAX_SEGMENTS {
            return Err(HistoryError::TooMany { found: found.len() });
        }
        let mut lives = BTreeMap::<(NodeName, Generation), BTreeMap<u64, SegmentFile>>::new();
        let mut strays = Vec::new();
        for (path, is_listed) in found {
            let bytes = match path.metadata() {
                Ok(metadata) => metadata.len(),
                // A running agent deleted the file after the directory was listed.
                Err(error) if is_listed && error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(unreadable(&path, error)),
            };
            let reader = files::reader(&path);
            match (files::identify(&path, reader.as_ref().ok().map(|it| it.header())), reader) {
                // An error can be dropped here, because it occurs again and is reported when the segment is read.
                (Some(Segment { node, generation, number, .. }), reader) => {
                    let segment =
                        SegmentFile { path: path.as_path().into(), number, bytes, has_header: reader.is_ok() };
                    if let Some(first) = lives.entry((node.clone(), generation)).or_default().insert(number, segment) {
                        let first = first.path.to_path_buf();
                        return Err(HistoryError::Duplicate { node, generation, number, first, second: path });
                    }
                }
                (None, Err(JournalError::Io(source))) => return Err(unreadable(&path, source)),
                (None, Err(source @ JournalError::Magic { .. })) if !is_listed => {
                    return Err(HistoryError::NoJournal { path, source });
                }
                // Skip a file in a directory that has the journal extension but is not a journal.
                (None, Err(JournalError::Magic { .. }) | Ok(_)) => {}
                (None, Err(error)) => strays.push(Stray { path, bytes, error }),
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
        self.lives.iter().flat_map(|life| &life.segments).any(|segment| segment.has_header)
    }

    /// Reports the files that cannot be assigned to an incarnation.
    #[must_use]
    pub fn stray_reports(&self) -> Vec<StrayReport> {
        self.strays
            .iter()
            .map(|stray| StrayReport { file: stray.path.clone(), error: stray.error.to_string() })
            .collect()
    }

    /// Replays each incarnation in turn. For each item, `progress` is called with the number of the history's
    /// [bytes](Self::bytes) that have been read so far.
    pub fn verify(&self, progress: impl FnMut(u64)) -> Report {
        let mut hash = blake3::Hasher::new();
        let lives = self.read(progress, |life, items| {
            let mut verifier = Verifier::new(life.node.clone(), life.generation);
            items.for_each(|item| verifier.take(item));
            let report = verifier.finish();
            hash.update(report.hash.as_bytes());
            report
        });
        Report { lives, strays: self.stray_reports(), hash: hash.finalize().to_hex().to_string() }
    }

    /// Summarises each incarnation without replaying it. `progress` is called as in [`verify`](Self::verify).
    pub fn overviews(&self, progress: impl FnMut(u64)) -> Vec<Overview> {
        self.read(progress, |life, items| {
            let mut overview = Overview::new(life.node.clone(), life.generation);
            items.for_each(|item| overview.take(&item));
            overview
        })
    }

    /// Passes each incarnation and its items to `read`, and returns the results.
    pub(crate) fn read<T>(
        &self,
        mut progress: impl FnMut(u64),
        mut read: impl FnMut(&Life, &mut dyn Iterator<Item = Item>) -> T,
    ) -> Vec<T> {
        let mut sizes = self.lives.iter().flat_map(|life| &life.segments).map(|segment| segment.bytes);
        let mut segment = 0..0;
        let mut report = |item: &Item| {
            if let What::Segment(_) = item.what {
                segment = segment.end..segment.end + sizes.next().unwrap_or(0);
            }
            // An offset counts the bytes after decompression, so it may be beyond the file's size.
            progress(segment.end.min(segment.start.saturating_add(item.place.at)));
        };
        self.lives.iter().map(|life| read(life, &mut life.items().inspect(&mut report))).collect()
    }
}

impl Life {
    /// The total size of the incarnation's segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Iterates over the incarnation's items in order.
    pub fn items(&self) -> impl Iterator<Item = Item> {
        items_of(&self.segments)
    }
}

fn unreadable(path: &Path, source: io::Error) -> HistoryError {
    HistoryError::Io { path: path.to_owned(), source }
}
