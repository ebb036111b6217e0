//! Compression of a segment's entries: one LZ4 stream with linked blocks, cut into packs at each flush.
//!
//! ```text
//! pack      how many entries u32 │ the next piece of the LZ4 stream
//! unpacked  entry, …
//! entry     length u32, its top bit: more follows │ the head │ length u32, … │ more of the body │ …
//! ```
//!
//! A body is streamed in pieces, so it is never held in memory whole while it is written. An entry whose last piece is
//! empty was abandoned part way, and is skipped.

use std::io::{self, BufRead, Read, Write};

use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use seam_types::codec::CodecError;

use super::error::Damage;
use super::frame::{Frames, MAX_ENTRY, write_entry};

/// The size at which a pack is flushed. A large entry can make it exceed this.
const MAX_PACK: usize = 64 * 1024;
/// The size in bytes at which a streamed body is cut into pieces.
const PIECE: usize = 64 * 1024;
/// Bytes of a piece's length prefix.
const LENGTH: usize = 4;
/// The top bit of a length, set if another piece of the entry follows.
const MORE: u32 = 1 << 31;
/// Bytes of the entry count at the start of each pack.
const COUNT: usize = 4;
/// Maximum entries in one pack, given that each has a length prefix.
const MAX_ENTRIES: u32 = (MAX_PACK / LENGTH) as u32;

/// Packs entries.
pub(super) struct Packer {
    stream: FrameEncoder<Vec<u8>>,
    /// The number of uncompressed bytes that are not flushed yet. `entries` counts the entries in them.
    waiting: usize,
    entries: u32,
    appended: u64,
    piece: Vec<u8>,
}

/// The writer for an entry's body.
pub(super) struct Body<'p> {
    packer: &'p mut Packer,
    /// Bytes left before the entry's size limit.
    left: usize,
}

impl Packer {
    pub(super) fn new() -> Self {
        let info = FrameInfo::new().block_mode(BlockMode::Linked).block_size(BlockSize::Max64KB);
        let stream = FrameEncoder::with_frame_info(info, vec![0; COUNT]);
        Self { stream, waiting: 0, entries: 0, appended: 0, piece: Vec::new() }
    }

    /// Appends one entry, and flushes a full pack to `out`. Returns the bytes written.
    pub(super) fn append(&mut self, out: &mut impl Write, entry: &[u8]) -> io::Result<usize> {
        if entry.len() > MAX_ENTRY {
            return Err(too_long());
        }
        self.put(entry, false)?;
        self.entries += 1;
        self.write_full(out)
    }

    /// Like `append`, but with a streamed body after the head.
    pub(super) fn append_with(
        &mut self,
        out: &mut impl Write,
        head: &[u8],
        body: impl FnOnce(&mut Body<'_>) -> Result<(), CodecError>,
    ) -> io::Result<usize> {
        self.put(head, true)?;
        self.piece.clear();
        let written = body(&mut Body { packer: self, left: MAX_ENTRY });
        let last = if written.is_ok() { std::mem::take(&mut self.piece) } else { Vec::new() };
        self.put(&last, false)?;
        self.piece = last;
        self.entries += u32::from(written.is_ok());
        let full = self.write_full(out)?;
        written.map(|()| full).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
    }

    /// Writes the pending entries to `out` as one pack. Returns the bytes written.
    pub(super) fn flush(&mut self, out: &mut impl Write) -> io::Result<usize> {
        if self.entries == 0 {
            return Ok(0);
        }
        self.stream.flush()?;
        let packed = self.stream.get_mut();
        if let Some(count) = packed.first_chunk_mut::<COUNT>() {
            *count = self.entries.to_le_bytes();
        }
        self.waiting = 0;
        self.entries = 0;
        let written = write_entry(out, packed);
        packed.truncate(COUNT);
        packed.shrink_to(2 * MAX_PACK);
        written
    }

    /// Uncompressed bytes of all entries so far.
    pub(super) fn appended(&self) -> u64 {
        self.appended
    }

    /// Uncompressed bytes not yet flushed.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    fn write_full(&mut self, out: &mut impl Write) -> io::Result<usize> {
        if self.waiting < MAX_PACK { Ok(0) } else { self.flush(out) }
    }

    fn put(&mut self, piece: &[u8], more: bool) -> io::Result<()> {
        let length = u32::try_from(piece.len()).map_err(io::Error::other)? | if more { MORE } else { 0 };
        self.stream.write_all(&length.to_le_bytes())?;
        self.stream.write_all(piece)?;
        self.waiting += LENGTH + piece.len();
        self.appended += (LENGTH + piece.len()) as u64;
        Ok(())
    }
}

impl Write for Body<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.left = self.left.checked_sub(bytes.len()).ok_or_else(too_long)?;
        if self.packer.piece.len() + bytes.len() > PIECE && !self.packer.piece.is_empty() {
            let mut piece = std::mem::take(&mut self.packer.piece);
            self.packer.put(&piece, true)?;
            piece.clear();
            self.packer.piece = piece;
        }
        self.packer.piece.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn too_long() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("journal entry exceeds {MAX_ENTRY} bytes"))
}

/// One pack's part of the stream.
struct PackBytes {
    bytes: Vec<u8>,
    read: usize,
}

impl Read for PackBytes {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.bytes.get(self.read..).unwrap_or_default().read(into)?;
        self.read += read;
        Ok(read)
    }
}

/// An entry's head and its body.
type Halves<'a> = (&'a [u8], &'a [u8]);

/// Unpacks entries.
pub(super) struct Unpacker<R> {
    frames: Frames<R>,
    stream: FrameDecoder<PackBytes>,
    /// The offset of the current pack.
    begin: u64,
    /// Entries left in the current pack.
    left: u32,
    entry: Vec<u8>,
}

impl<R: Read> Unpacker<R> {
    pub(super) fn new(frames: Frames<R>) -> Self {
        let stream = FrameDecoder::new(PackBytes { bytes: Vec::new(), read: 0 });
        Self { frames, stream, begin: 0, left: 0, entry: Vec::new() }
    }

    /// The offset of the next entry's pack.
    pub(super) fn at(&self) -> u64 {
        if self.left > 0 { self.begin } else { self.frames.at() }
    }

    /// The next entry's head and its body; none at the end of the file.
    pub(super) fn next(&mut self) -> Result<Option<Halves<'_>>, Damage> {
        if self.left == 0 && !self.next_pack()? {
            return Ok(None);
        }
        self.left -= 1;
        let head = self.read().map_err(|error| match error.kind() {
            io::ErrorKind::FileTooLarge => Damage::TooLarge { at: self.begin },
            _ => self.malformed(error.to_string()),
        })?;
        if self.left == 0 && !self.is_pack_used_up() {
            return Err(self.malformed("data after the last entry".to_owned()));
        }
        Ok(self.entry.split_at_checked(head))
    }

    /// Skips one entry without decompressing it. Returns the size of the whole pack if the entry is the first in its
    /// pack, and 0 otherwise.
    pub(super) fn skip(&mut self) -> Result<Option<u64>, Damage> {
        let first = self.left == 0;
        if first && !self.next_pack()? {
            return Ok(None);
        }
        self.left -= 1;
        Ok(Some(if first { self.frames.at() - self.begin } else { 0 }))
    }

    fn is_pack_used_up(&mut self) -> bool {
        let pack = self.stream.get_ref();
        // The LZ4 stream has no end mark, so a decoder with nothing left in its buffer finds the end unexpected.
        pack.read == pack.bytes.len()
            && self.stream.fill_buf().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof)
    }

    /// Begins the next pack; false at the end of the file.
    fn next_pack(&mut self) -> Result<bool, Damage> {
        self.begin = self.frames.at();
        let pack = self.stream.get_mut();
        if !self.frames.read(&mut pack.bytes)? {
            return Ok(false);
        }
        pack.read = COUNT;
        self.left = pack.bytes.first_chunk::<COUNT>().map_or(0, |count| u32::from_le_bytes(*count));
        match self.left {
            1..=MAX_ENTRIES => Ok(true),
            count => Err(self.malformed(format!("invalid entry count {count} in a pack"))),
        }
    }

    /// Reads one entry, and returns the length of its head.
    fn read(&mut self) -> io::Result<usize> {
        loop {
            self.entry.clear();
            self.entry.shrink_to(MAX_PACK);
            let mut head = None;
            loop {
                let mut length = [0; LENGTH];
                self.stream.read_exact(&mut length)?;
                let length = u32::from_le_bytes(length);
                let more = length & MORE != 0;
                let bytes = (length & !MORE) as usize;
                if self.entry.len() + bytes > MAX_ENTRY {
                    return Err(io::ErrorKind::FileTooLarge.into());
                }
                if (&mut self.stream).take(bytes as u64).read_to_end(&mut self.entry)? < bytes {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                match head {
                    None if !more => return Ok(bytes),
                    None => head = Some(bytes),
                    Some(_) if more => {}
                    // The writer abandoned this entry.
                    Some(_) if bytes == 0 => break,
                    Some(head) => return Ok(head),
                }
            }
        }
    }

    fn malformed(&self, detail: String) -> Damage {
        Damage::Entry { at: self.begin, source: CodecError::Malformed { what: "packed entries", detail } }
    }
}
