//! Reads one incarnation's segments in sequence, and reports missing or damaged ones.

use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::RangeInclusive;
use std::path::Path;
use std::slice;
use std::sync::Arc;

use seam_journal::{Damage, Entry, FORMAT, Header, JournalError, Reader, Skipped};
use seam_types::codec::Blob;

use super::history::SegmentFile;

/// The read buffer's size in bytes.
const BUFFER: usize = 256 * 1024;

/// One item of an incarnation's journal, with its location.
#[derive(Debug)]
pub struct Item {
    /// The location.
    pub place: Place,
    /// The content.
    pub what: What,
    /// The step's recorded outputs, still encoded, if another build wrote it.
    pub(super) outputs: Vec<Blob>,
}

impl Item {
    fn new(place: Place, what: What) -> Self {
        Self { place, what, outputs: Vec::new() }
    }
}

/// A location in a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The segment file.
    pub path: Arc<Path>,
    /// The byte offset in the file.
    pub at: u64,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, byte {}", self.path.display(), self.at)
    }
}

/// The content of a journal item.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are entries, and there is one at a time")]
pub enum What {
    /// A segment begins.
    Segment(Header),
    /// An entry.
    Entry(Entry),
    /// The segments with these numbers are missing at this point.
    Missing(RangeInclusive<u64>),
    /// The rest of a segment is unreadable; reading continues with the next one.
    Broken(Broken),
    /// Reports the parts of the segment just read that had to be skipped, because a later build wrote them.
    Skipped(Skipped),
}

/// A segment that cannot be read to its end.
#[derive(Debug)]
pub struct Broken {
    /// The cause.
    pub fault: Fault,
    /// Whether it is the incarnation's newest segment.
    pub newest: bool,
}

/// The reason why a segment cannot be read to its end.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The header cannot be read.
    #[error(transparent)]
    Opening(#[from] JournalError),
    /// An entry cannot be read.
    #[error(transparent)]
    Reading(#[from] Damage),
}

impl Broken {
    /// Whether the segment has a later format that this version cannot read. It is not necessarily damaged.
    #[must_use]
    pub fn is_of_other_format(&self) -> bool {
        matches!(self.fault, Fault::Opening(JournalError::Format { found }) if found > FORMAT)
    }

    /// Whether the newest segment ends in the middle of an entry, as when the process is killed while writing.
    /// Everything before that entry is intact.
    #[must_use]
    pub fn is_torn_end(&self) -> bool {
        let torn = matches!(
            self.fault,
            Fault::Opening(JournalError::Header(Damage::Torn { .. })) | Fault::Reading(Damage::Torn { .. })
        );
        torn && self.newest
    }
}

/// Reads one incarnation item by item, holding one entry in memory at a time.
pub struct LifeReader<'a> {
    segments: slice::Iter<'a, SegmentFile>,
    /// The number that the next segment should have.
    expected: Option<u64>,
    /// A segment to open next, once its missing predecessors have been reported.
    waiting: Option<Found<'a>>,
    open: Option<SegmentItems<BufReader<File>>>,
}

/// A segment, its file, and whether it is the incarnation's newest.
struct Found<'a> {
    segment: &'a SegmentFile,
    file: io::Result<File>,
    newest: bool,
}

impl<'a> LifeReader<'a> {
    pub(super) fn new(segments: &'a [SegmentFile]) -> Self {
        Self { segments: segments.iter(), expected: None, waiting: None, open: None }
    }

    /// Opens the next segment, first reporting any that are missing before it.
    fn advance(&mut self) -> Option<Item> {
        let Found { segment, file, newest } = match self.waiting.take() {
            Some(found) => found,
            None => self.find()?,
        };
        let missing = self.expected.filter(|expected| *expected < segment.number);
        self.expected = Some(segment.number.saturating_add(1));
        let place = Place { path: Arc::clone(&segment.path), at: 0 };
        if let Some(first) = missing {
            self.waiting = Some(Found { segment, file, newest });
            return Some(Item::new(place, What::Missing(first..=segment.number.saturating_sub(1))));
        }
        let file = match file {
            Ok(file) => BufReader::with_capacity(BUFFER, file),
            Err(error) => {
                let fault = Fault::Opening(JournalError::Io(error));
                return Some(Item::new(place, What::Broken(Broken { fault, newest })));
            }
        };
        let (items, first) = SegmentItems::begin(Arc::clone(&segment.path), file, newest);
        self.open = items;
        Some(first)
    }
}

impl<'a> LifeReader<'a> {
    /// The next segment that still exists. A running agent may delete its oldest segments meanwhile, but never the
    /// newest.
    fn find(&mut self) -> Option<Found<'a>> {
        loop {
            let segment = self.segments.next()?;
            let newest = self.segments.as_slice().is_empty();
            let file = File::open(&segment.path);
            let deleted = file.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
            if newest || !deleted {
                return Some(Found { segment, file, newest });
            }
        }
    }
}

impl Iterator for LifeReader<'_> {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        match self.open.as_mut().and_then(Iterator::next) {
            Some(item) => Some(item),
            None => {
                self.open = None;
                self.advance()
            }
        }
    }
}

/// The items of one segment, read from `source`. `path` only labels their locations.
pub fn segment_items(path: &Path, source: impl Read, newest: bool) -> impl Iterator<Item = Item> {
    let (items, first) = SegmentItems::begin(path.into(), source, newest);
    std::iter::once(first).chain(items.into_iter().flatten())
}

/// A segment being read.
struct SegmentItems<R> {
    path: Arc<Path>,
    reader: Reader<R>,
    newest: bool,
    /// Whether the skipped parts have been reported.
    skipped_reported: bool,
}

impl<R: Read> SegmentItems<R> {
    fn begin(path: Arc<Path>, source: R, newest: bool) -> (Option<Self>, Item) {
        let place = Place { path: Arc::clone(&path), at: 0 };
        match Reader::open(source) {
            Ok(reader) => {
                let what = What::Segment(reader.header().clone());
                (Some(Self { path, reader, newest, skipped_reported: false }), Item::new(place, what))
            }
            Err(error) => {
                let what = What::Broken(Broken { fault: Fault::Opening(error), newest });
                (None, Item::new(place, what))
            }
        }
    }
}

impl<R: Read> Iterator for SegmentItems<R> {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        let place = Place { path: Arc::clone(&self.path), at: self.reader.at() };
        let what = match self.reader.next_entry().transpose() {
            Some(Ok(entry)) => {
                let outputs = self.reader.take_raw_outputs();
                return Some(Item { place, what: What::Entry(entry), outputs });
            }
            Some(Err(damage)) => What::Broken(Broken { fault: Fault::Reading(damage), newest: self.newest }),
            None if self.skipped_reported || self.reader.skipped().is_empty() => return None,
            None => {
                self.skipped_reported = true;
                What::Skipped(self.reader.skipped().clone())
            }
        };
        Some(Item::new(place, what))
    }
}
