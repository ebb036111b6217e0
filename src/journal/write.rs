//! One segment, written.

use std::io::{self, Write};

use super::frame::{write_entry, write_prologue};
use super::pack::Packer;
use super::{Entry, Header, stored};
use crate::codec;
use crate::policy::Costs;

/// Writes one segment. Entries are packed together: what was appended is in the segment after the next
/// [`flush`](Self::flush), and is lost if it is dropped before.
#[must_use]
pub struct Writer<W> {
    out: W,
    written: u64,
    packer: Packer,
    pieces: Vec<u8>,
    bytes: Vec<u8>,
}

/// A buffer that a large entry has left is not kept.
const KEPT: usize = 1024 * 1024;

impl<W: Write> Writer<W> {
    /// Begins a segment. `out` is best buffered.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn begin(mut out: W, header: &Header) -> io::Result<Self> {
        let mut bytes = Vec::new();
        codec::append_named("journal header", header, &mut bytes).map_err(io::Error::other)?;
        let written = write_prologue(&mut out)? + write_entry(&mut out, &bytes)?;
        Ok(Self { out, written: written as u64, packer: Packer::new(), pieces: Vec::new(), bytes })
    }

    /// Appends one entry, and says how many bytes it has before it is packed. One that is too large is not
    /// written.
    ///
    /// # Errors
    /// Those of `out`; an entry of more than [`MAX_ENTRY`](super::MAX_ENTRY) bytes is
    /// [`InvalidInput`](io::ErrorKind::InvalidInput).
    pub fn append(&mut self, entry: &Entry) -> io::Result<u64> {
        self.append_with_costs(entry, &Costs::default())
    }

    /// As [`append`](Self::append), for a turn of the policy that came with the gateway's costs.
    pub(crate) fn append_with_costs(&mut self, entry: &Entry, costs: &Costs) -> io::Result<u64> {
        self.bytes.clear();
        stored::append(entry, costs, &mut self.pieces, &mut self.bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let before = self.packer.appended();
        let written = match entry {
            // A state may be large: it is packed as it is written.
            Entry::Snapshot(snapshot) => self
                .packer
                .append_with(&mut self.out, &self.bytes, |body| codec::write_named("snapshot", snapshot, body))?,
            _ => self.packer.append(&mut self.out, &self.bytes)?,
        };
        self.written += written as u64;
        let bytes = self.packer.appended() - before;
        for buffer in [&mut self.bytes, &mut self.pieces] {
            if buffer.capacity() > KEPT {
                *buffer = Vec::new();
            }
        }
        Ok(bytes)
    }

    /// Packs whatever was appended, and writes it.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn flush(&mut self) -> io::Result<()> {
        self.written += self.packer.flush(&mut self.out)? as u64;
        Ok(())
    }

    /// How many bytes the segment has so far; what waits to be packed counts as it is.
    pub fn written(&self) -> u64 {
        self.written + self.packer.waiting() as u64
    }

    /// What it writes to.
    pub fn get_ref(&self) -> &W {
        &self.out
    }

    /// What it writes to.
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }

    /// What it wrote to, with everything that was appended.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn finish(mut self) -> io::Result<W> {
        self.flush()?;
        Ok(self.out)
    }

    /// As [`finish`](Self::finish), for what cannot fail: an error is lost.
    pub fn into_inner(mut self) -> W {
        let _ = self.flush();
        self.out
    }
}
