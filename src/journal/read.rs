//! The reader for one segment.

use std::io::Read;

use seam_types::codec::{Blob, CodecError};

use super::frame::{FORMAT_1, Frames, read_prologue};
use super::model_lists::ModelLists;
use super::older::format1::{self, Format1};
use super::pack::Unpacker;
use super::routing::{self, StoredEntry};
use super::stored::Decoder;
use super::{Damage, Entry, Header, JournalError, Skipped, older};

/// Reads one segment of any format, entry by entry, in memory bounded by one entry.
pub struct Reader<R> {
    header: Header,
    entries: Entries<R>,
    decoder: Decoder,
    /// Whether the reader has reached the end of the file or a damaged entry.
    ended: bool,
    lists: ModelLists,
}

/// The entry reader for the segment's format.
enum Entries<R> {
    Format1(Format1<R>),
    Packed(Box<Unpacker<R>>),
}

impl<R: Read> Reader<R> {
    /// Reads a segment's header. `source` should be buffered.
    ///
    /// # Errors
    /// The file is not a journal, has a later format, or is damaged before its first entry.
    pub fn open(mut source: R) -> Result<Self, JournalError> {
        let (format, at) = read_prologue(&mut source)?;
        let mut frames = Frames::new(source, at);
        let mut bytes = Vec::new();
        if !frames.read(&mut bytes).map_err(JournalError::Header)? {
            return Err(JournalError::Header(Damage::Torn { at, bytes: 0 }));
        }
        let unreadable = |source: CodecError| JournalError::Header(Damage::Entry { at, source });
        let (header, entries) = if format == FORMAT_1 {
            (format1::header(&bytes).map_err(unreadable)?, Entries::Format1(Format1::new(frames)))
        } else {
            (Header::decode(&bytes).map_err(unreadable)?, Entries::Packed(Box::new(Unpacker::new(frames))))
        };
        let decoder = Decoder::new(!header.is_of_this_build(), header.may_know_more());
        Ok(Self { header, entries, decoder, ended: false, lists: ModelLists::default() })
    }

    /// The segment's header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The byte offset of the next entry, or of its pack.
    pub fn at(&self) -> u64 {
        match &self.entries {
            Entries::Format1(entries) => entries.at(),
            Entries::Packed(unpacker) => unpacker.at(),
        }
    }

    /// The next entry; `None` at the end, and after an error has been returned.
    ///
    /// # Errors
    /// The position and cause of the damage.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, Damage> {
        if self.ended {
            return Ok(None);
        }
        let entry = self.read();
        self.ended = !matches!(entry, Ok(Some(_)));
        entry
    }

    /// Skips the next entry and returns its size in bytes; `None` at the end. Entries are compressed in packs, so the
    /// first entry of a pack reports the size of the whole pack. Skipping only verifies checksums, and the reader
    /// cannot decode any entries afterwards.
    ///
    /// # Errors
    /// The position and cause of the damage.
    pub fn pass_entry(&mut self) -> Result<Option<u64>, Damage> {
        if self.ended {
            return Ok(None);
        }
        let skipped = match &mut self.entries {
            Entries::Format1(entries) => entries.skip(),
            Entries::Packed(unpacker) => unpacker.skip(),
        };
        self.ended = !matches!(skipped, Ok(Some(_)));
        skipped
    }

    /// Like [`next_entry`](Self::next_entry), but for a routing log. Do not call it again after an error.
    pub fn next_routing(&mut self) -> Result<Option<StoredEntry>, Damage> {
        let at = self.at();
        let bytes = match &mut self.entries {
            Entries::Format1(entries) => entries.next()?,
            Entries::Packed(unpacker) => unpacker.next()?.map(|(head, _)| head),
        };
        let entry = bytes.map(|bytes| routing::decode(bytes, &self.header, &mut self.lists));
        entry.transpose().map_err(|source| Damage::Entry { at, source })
    }

    /// Data skipped so far because a later version wrote it.
    pub fn skipped(&self) -> &Skipped {
        &self.decoder.skipped
    }

    /// Takes the encoded outputs of the last step, which contain exactly the fields that the writer's build had. Empty
    /// if this build wrote the segment.
    pub fn take_raw_outputs(&mut self) -> Vec<Blob> {
        std::mem::take(&mut self.decoder.said)
    }

    fn read(&mut self) -> Result<Option<Entry>, Damage> {
        loop {
            let at = self.at();
            let entry = match &mut self.entries {
                Entries::Format1(entries) => {
                    let Some(bytes) = entries.next()? else { return Ok(None) };
                    format1::stored(bytes).and_then(|(stored, state)| self.decoder.decode_stored(stored, &state))
                }
                Entries::Packed(unpacker) => {
                    let Some((head, body)) = unpacker.next()? else { return Ok(None) };
                    self.decoder.entry(head, body)
                }
            };
            // Entries of an unknown kind are skipped.
            if let Some(mut entry) = entry.map_err(|source| Damage::Entry { at, source })? {
                if !self.header.is_of_this_build() {
                    older::faults::convert(&mut entry, &self.header.node);
                    older::records::convert(&mut entry);
                }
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
