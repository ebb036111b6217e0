//! Reads one incarnation's segments in sequence, and reports missing or damaged ones.

use std::fmt;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use seam_journal::{Damage, Entry, FORMAT, Header, JournalError, Reader, Skipped};
use seam_types::codec::Blob;

use crate::replay::files;

/// One segment's file.
#[derive(Clone, Debug)]
pub struct SegmentFile {
    /// The file's path.
    pub path: Arc<Path>,
    /// The segment's number in its incarnation: from the header, or from the file name if the header is unreadable.
    pub number: u64,
    /// Its size in bytes when the history was opened.
    pub bytes: u64,
    /// Whether its header is readable.
    pub has_header: bool,
}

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
    fn new(path: &Arc<Path>, at: u64, what: What) -> Self {
        Self { place: Place { path: Arc::clone(path), at }, what, outputs: Vec::new() }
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

/// The items of one incarnation. One entry is held in memory at a time.
pub(super) fn items_of(segments: &[SegmentFile]) -> impl Iterator<Item = Item> {
    let newest_number = segments.last().map(|segment| segment.number);
    let mut expected = None;
    let found = segments.iter().filter_map(move |SegmentFile { path, number, .. }| {
        let newest = newest_number == Some(*number);
        let file = files::open(path);
        // A running agent may delete its oldest segments meanwhile, but never the newest.
        if !newest && file.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return None;
        }
        let first_missing = expected.replace(number.saturating_add(1)).filter(|expected| expected < number);
        let missing = first_missing.map(|first| Item::new(path, 0, What::Missing(first..=number - 1)));
        Some(missing.into_iter().chain(read_segment(Arc::clone(path), file, newest)))
    });
    found.flatten()
}

/// The items of one segment, read from `source`. `path` only labels their locations.
pub fn segment_items(path: &Path, source: impl Read, newest: bool) -> impl Iterator<Item = Item> {
    read_segment(path.into(), Ok(source), newest)
}

fn read_segment<R: Read>(path: Arc<Path>, source: io::Result<R>, newest: bool) -> impl Iterator<Item = Item> {
    let (first, mut open) = match source.map_err(JournalError::Io).and_then(Reader::open) {
        Ok(reader) => (What::Segment(reader.header().clone()), Some(reader)),
        Err(error) => (What::Broken(Broken { fault: error.into(), newest }), None),
    };
    std::iter::once(Item::new(&path, 0, first)).chain(std::iter::from_fn(move || {
        let reader = open.as_mut()?;
        let at = reader.at();
        match reader.next_entry() {
            Ok(Some(entry)) => {
                Some(Item { outputs: reader.take_raw_outputs(), ..Item::new(&path, at, What::Entry(entry)) })
            }
            Err(damage) => Some(Item::new(&path, at, What::Broken(Broken { fault: damage.into(), newest }))),
            Ok(None) if reader.skipped().is_empty() => None,
            Ok(None) => Some(Item::new(&path, at, What::Skipped(open.take()?.skipped().clone()))),
        }
    }))
}
