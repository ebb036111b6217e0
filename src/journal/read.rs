//! One segment, read.

use std::io::Read;

use super::first::{self, First};
use super::frame::{FIRST, Frames, read_prologue};
use super::pack::Unpacker;
use super::stored::Reading;
use super::{Damage, Entry, Header, JournalError, Skipped};
use crate::codec::{self, Blob, CodecError};
use crate::policy::Costs;

/// Reads one segment of any format, entry by entry, in memory bounded by one entry.
pub struct Reader<R> {
    header: Header,
    entries: Entries<R>,
    reading: Reading,
    /// Nothing can be read any more.
    ended: bool,
}

/// The entries of a segment by its format.
enum Entries<R> {
    First(First<R>),
    Packed(Box<Unpacker<R>>),
}

impl<R: Read> Reader<R> {
    /// Reads the head of a segment. `source` is best buffered.
    ///
    /// # Errors
    /// It is no journal, of a later format, or damaged before its first entry.
    pub fn open(mut source: R) -> Result<Self, JournalError> {
        let (format, at) = read_prologue(&mut source)?;
        let mut frames = Frames::new(source, at);
        let mut bytes = Vec::new();
        if !frames.read(&mut bytes).map_err(JournalError::Header)? {
            return Err(JournalError::Header(Damage::Torn { at, bytes: 0 }));
        }
        let unreadable = |source: CodecError| JournalError::Header(Damage::Entry { at, source });
        let (header, entries) = if format == FIRST {
            (first::header(&bytes).map_err(unreadable)?, Entries::First(First::new(frames)))
        } else {
            let header: Header = codec::decode_named("journal header", &bytes).map_err(unreadable)?;
            (header, Entries::Packed(Box::new(Unpacker::new(frames))))
        };
        let reading = Reading::new(!header.is_of_this_build(), header.may_know_more());
        Ok(Self { header, entries, reading, ended: false })
    }

    /// What the segment says of itself.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Where the next entry begins, in bytes from the start of the segment; of entries that are packed
    /// together, where the first of them does.
    pub fn at(&self) -> u64 {
        match &self.entries {
            Entries::First(first) => first.at(),
            Entries::Packed(unpacker) => unpacker.at(),
        }
    }

    /// The next entry; none at the end. After damage there is none either.
    ///
    /// # Errors
    /// Says where the segment cannot be read on, and why.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, Damage> {
        if self.ended {
            return Ok(None);
        }
        let entry = self.read();
        self.ended = !matches!(entry, Ok(Some(_)));
        entry
    }

    /// Passes over the next entry without making anything of it, and says how many bytes it takes; none at
    /// the end. Of entries that are packed together the first counts for all. Only the checksums are looked
    /// at: after it no entry can be read.
    ///
    /// # Errors
    /// Says where the segment cannot be read on, and why.
    pub fn pass_entry(&mut self) -> Result<Option<u64>, Damage> {
        if self.ended {
            return Ok(None);
        }
        let passed = match &mut self.entries {
            Entries::First(first) => first.pass(),
            Entries::Packed(unpacker) => unpacker.pass(),
        };
        self.ended = !matches!(passed, Ok(Some(_)));
        passed
    }

    /// What was passed over so far because a later version wrote it.
    pub fn skipped(&self) -> &Skipped {
        &self.reading.skipped
    }

    /// What the turn that was read last had said, as another build wrote it: with the fields that it had
    /// there. Nothing where this build wrote it.
    pub(crate) fn take_said(&mut self) -> Vec<Blob> {
        std::mem::take(&mut self.reading.said)
    }

    /// The gateway's costs in the turn that was read last.
    pub(crate) fn take_costs(&mut self) -> Costs {
        std::mem::take(&mut self.reading.costs)
    }

    fn read(&mut self) -> Result<Option<Entry>, Damage> {
        loop {
            let at = self.at();
            let entry = match &mut self.entries {
                Entries::First(first) => {
                    let Some(bytes) = first.next()? else { return Ok(None) };
                    first::stored(bytes).and_then(|(stored, state)| self.reading.understood(stored, &state))
                }
                Entries::Packed(unpacker) => {
                    let Some((head, body)) = unpacker.next()? else { return Ok(None) };
                    self.reading.entry(head, body)
                }
            };
            // What is of a later kind is passed over.
            if let Some(entry) = entry.map_err(|source| Damage::Entry { at, source })? {
                return Ok(Some(entry));
            }
        }
    }
}

impl<R: Read> Iterator for Reader<R> {
    type Item = Result<Entry, Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_entry().transpose()
    }
}
