//! The writer for one segment.

use std::io::{self, Write};

use super::frame::{write_entry, write_prologue};
use super::model_lists::ModelLists;
use super::pack::Packer;
use super::routing::RoutingEntry;
use super::{Entry, Header, stored};

/// Writes one segment. Entries are buffered into packs: they are certain to be written only after the next
/// [`flush`](Self::flush), and may be lost if the writer is dropped before it.
#[must_use]
pub struct Writer<W> {
    out: W,
    written: u64,
    packer: Packer,
    pieces: Vec<u8>,
    bytes: Vec<u8>,
    lists: ModelLists,
}

/// A buffer that has grown beyond this many bytes is freed once the current entry is written.
const MAX_KEPT_BUFFER: usize = 1024 * 1024;

impl<W: Write> Writer<W> {
    /// Writes the prologue and the header. `out` should be buffered.
    ///
    /// # Errors
    /// Writing to `out` fails.
    pub fn begin(mut out: W, header: &Header) -> io::Result<Self> {
        let mut bytes = Vec::new();
        header.append_to(&mut bytes).map_err(io::Error::other)?;
        let written = write_prologue(&mut out)? + write_entry(&mut out, &bytes)?;
        Ok(Self {
            out,
            written: written as u64,
            packer: Packer::new(),
            pieces: Vec::new(),
            bytes,
            lists: ModelLists::default(),
        })
    }

    /// Appends one entry, and returns its uncompressed size in bytes. An oversized entry is not written.
    ///
    /// # Errors
    /// Writing to `out` fails. An entry of more than [`MAX_ENTRY`](super::MAX_ENTRY) bytes is
    /// [`InvalidInput`](io::ErrorKind::InvalidInput).
    pub fn append(&mut self, entry: &Entry) -> io::Result<u64> {
        self.bytes.clear();
        stored::append(entry, &mut self.pieces, &mut self.bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let before = self.packer.appended();
        let written = match entry {
            // A snapshot may be large, so it is streamed.
            Entry::Snapshot(snapshot) => {
                self.packer.append_with(&mut self.out, &self.bytes, |body| stored::write_snapshot(snapshot, body))?
            }
            _ => self.packer.append(&mut self.out, &self.bytes)?,
        };
        self.written += written as u64;
        self.shrink_buffers();
        Ok(self.packer.appended() - before)
    }

    /// Like [`append`](Self::append), but for a routing log.
    pub fn append_routing(&mut self, entry: RoutingEntry) -> io::Result<()> {
        self.bytes.clear();
        self.lists.append(entry, &mut self.bytes).map_err(io::Error::other)?;
        self.written += self.packer.append(&mut self.out, &self.bytes)? as u64;
        self.shrink_buffers();
        Ok(())
    }

    fn shrink_buffers(&mut self) {
        for buffer in [&mut self.bytes, &mut self.pieces] {
            if buffer.capacity() > MAX_KEPT_BUFFER {
                *buffer = Vec::new();
            }
        }
    }

    /// Writes all appended entries to `out`.
    ///
    /// # Errors
    /// Writing to `out` fails.
    pub fn flush(&mut self) -> io::Result<()> {
        self.written += self.packer.flush(&mut self.out)? as u64;
        Ok(())
    }

    /// The segment's size so far, in bytes. Unflushed entries count uncompressed.
    pub fn written(&self) -> u64 {
        self.written + self.packer.waiting() as u64
    }

    /// The underlying writer.
    pub fn get_ref(&self) -> &W {
        &self.out
    }

    /// The underlying writer.
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }

    /// Flushes, and returns the underlying writer.
    ///
    /// # Errors
    /// Writing to `out` fails.
    pub fn finish(mut self) -> io::Result<W> {
        self.flush()?;
        Ok(self.out)
    }

    /// Like [`finish`](Self::finish), but ignores errors. Use it for a writer that cannot fail.
    pub fn into_inner(mut self) -> W {
        let _ = self.flush();
        self.out
    }
}
