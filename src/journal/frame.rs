//! The bytes of a segment: the prologue, and frames with their lengths and checksums.
//!
//! ```text
//! prologue   "SEAMJRNL" │ format u16
//! frame      length u32, its top bit: more follows │ CRC32C of the bytes u32 │ CRC32C of these eight u32 │ bytes
//! ```
//!
//! All numbers are little-endian. A length is trusted only if its own checksum matches, so a flipped bit in it is not
//! mistaken for the end of the file. An entry that does not fit one frame continues in the next.
//!
//! After a power failure, a file's length may have reached the disk without all of its contents. The file then ends in
//! zeros, which can start at any offset. A frame that overlaps those zeros counts as torn, not damaged.

use std::io::{self, Read, Write};

use super::error::{Damage, JournalError};

/// The first bytes of every segment.
pub(super) const MAGIC: [u8; 8] = *b"SEAMJRNL";
/// The format version that this build writes. It can also read earlier versions.
pub const FORMAT: u16 = 2;
/// Format 1: entries without field names, each in its own frames.
pub(super) const FORMAT_1: u16 = 1;
/// Maximum bytes of one entry, over all its frames.
pub const MAX_ENTRY: usize = 512 * 1024 * 1024;
/// Maximum bytes of one frame.
const MAX_FRAME: usize = 1024 * 1024;
/// The top bit of a length, set if another frame of the entry follows.
const MORE: u32 = 1 << 31;
const HEAD: usize = 12;

pub(super) fn write_prologue(out: &mut impl Write) -> io::Result<usize> {
    out.write_all(&MAGIC)?;
    out.write_all(&FORMAT.to_le_bytes())?;
    Ok(MAGIC.len() + size_of::<u16>())
}

/// Reads the prologue, and returns the format and the prologue's length.
pub(super) fn read_prologue(source: &mut impl Read) -> Result<(u16, u64), JournalError> {
    let mut prologue = Vec::new();
    source.by_ref().take(10).read_to_end(&mut prologue)?;
    let torn = |bytes| JournalError::Header(Damage::Torn { at: 0, bytes });
    let length = prologue.len() as u64;
    let valid = MAGIC.iter().chain(&FORMAT.to_le_bytes()).zip(&prologue).take_while(|(is, found)| is == found).count();
    if let Some(cut) = prologue.get(valid..)
        && !cut.is_empty()
        && cut.iter().all(|byte| *byte == 0)
        && let Some(zeros) = rest_is_zeros(source)?
    {
        return Err(torn(length + zeros));
    }
    let (magic, format) = prologue.split_at_checked(MAGIC.len()).unwrap_or((&prologue, &[]));
    if !MAGIC.starts_with(magic) {
        return Err(JournalError::Magic { found: format!("\"{}\"", magic.escape_ascii()) });
    }
    let Some((format, _)) = format.split_first_chunk() else { return Err(torn(length)) };
    match u16::from_le_bytes(*format) {
        format @ FORMAT_1..=FORMAT => Ok((format, length)),
        found => Err(JournalError::Format { found }),
    }
}

/// Writes one entry as one or more frames, and returns the bytes written.
pub(super) fn write_entry(out: &mut impl Write, entry: &[u8]) -> io::Result<usize> {
    if entry.len() > MAX_ENTRY {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("journal entry too large: {} bytes", entry.len()),
        ));
    }
    let mut written = 0;
    let mut pieces = entry.chunks(MAX_FRAME).peekable();
    while let Some(piece) = pieces.next() {
        let more = if pieces.peek().is_some() { MORE } else { 0 };
        let mut head = [0; HEAD];
        let length = (piece.len() as u32 | more).to_le_bytes();
        let sum = crc32c::crc32c(piece).to_le_bytes();
        head[..4].copy_from_slice(&length);
        head[4..8].copy_from_slice(&sum);
        let head_sum = crc32c::crc32c(&head[..8]).to_le_bytes();
        head[8..].copy_from_slice(&head_sum);
        out.write_all(&head)?;
        out.write_all(piece)?;
        written += HEAD + piece.len();
    }
    Ok(written)
}

/// Reads entries in order, reassembling each from its frames.
pub(super) struct Frames<R> {
    source: R,
    /// Bytes read so far.
    at: u64,
}

impl<R: Read> Frames<R> {
    pub(super) fn new(source: R, at: u64) -> Self {
        Self { source, at }
    }

    /// The offset of the next frame.
    pub(super) fn at(&self) -> u64 {
        self.at
    }

    /// Reads one entry into `entry`; false at the end of the file.
    pub(super) fn read(&mut self, entry: &mut Vec<u8>) -> Result<bool, Damage> {
        entry.clear();
        let begin = self.at;
        loop {
            let frame = self.at;
            let head: [u8; HEAD] = match self.head(begin)? {
                Some(head) => head,
                None if frame == begin => return Ok(false),
                None => return Err(Damage::Torn { at: begin, bytes: frame - begin }),
            };
            let words = head.as_chunks::<4>().0;
            let word = |index: usize| words.get(index).map_or(0, |word| u32::from_le_bytes(*word));
            let length = word(0);
            let sum = word(1);
            let head_sum = word(2);
            let computed = crc32c::crc32c(&head[..8]);
            if head_sum != computed {
                return Err(if head.last() == Some(&0) && self.rest_is_zeros()?.is_some() {
                    Damage::Torn { at: begin, bytes: self.at - begin }
                } else {
                    Damage::Checksum { at: frame, what: "a frame's head", found: head_sum, computed }
                });
            }
            let bytes = (length & !MORE) as usize;
            if bytes > MAX_FRAME || entry.len() + bytes > MAX_ENTRY {
                return Err(Damage::TooLarge { at: begin });
            }
            let from = entry.len();
            if self.fill(entry, bytes)? < bytes {
                return Err(Damage::Torn { at: begin, bytes: self.at - begin });
            }
            let body = entry.get(from..).unwrap_or_default();
            let computed = crc32c::crc32c(body);
            if sum != computed {
                // The last write may have reached the disk only partly.
                let torn = match self.rest_is_zeros()? {
                    Some(zeros) => zeros == 0 || body.last() == Some(&0),
                    None => false,
                };
                return Err(if torn {
                    Damage::Torn { at: begin, bytes: self.at - begin }
                } else {
                    Damage::Checksum { at: frame, what: "a frame's bytes", found: sum, computed }
                });
            }
            if length & MORE == 0 {
                return Ok(true);
            }
        }
    }

    /// Reads the next frame's header, or returns `None` at the end of the file. `begin` is the offset of the entry that
    /// the frame belongs to.
    fn head(&mut self, begin: u64) -> Result<Option<[u8; HEAD]>, Damage> {
        let mut head = Vec::with_capacity(HEAD);
        let found = self.fill(&mut head, HEAD)?;
        match <[u8; HEAD]>::try_from(head) {
            Ok(head) => Ok(Some(head)),
            Err(_) if found == 0 => Ok(None),
            Err(_) => Err(Damage::Torn { at: begin, bytes: self.at - begin }),
        }
    }

    /// Appends up to `bytes` bytes, and returns how many were read.
    fn fill(&mut self, into: &mut Vec<u8>, bytes: usize) -> Result<usize, Damage> {
        let at = self.at;
        let read = (&mut self.source).take(bytes as u64).read_to_end(into);
        let read = read.map_err(|source| Damage::Io { at, source })?;
        self.at += read as u64;
        Ok(read)
    }

    /// The length of the rest of the file, if it is all zeros.
    fn rest_is_zeros(&mut self) -> Result<Option<u64>, Damage> {
        let at = self.at;
        let rest = rest_is_zeros(&mut self.source).map_err(|source| Damage::Io { at, source })?;
        self.at += rest.unwrap_or_default();
        Ok(rest)
    }
}

/// Reads to the end, and returns the number of bytes if all are zero.
fn rest_is_zeros(source: &mut impl Read) -> io::Result<Option<u64>> {
    let mut zeros = 0;
    let mut block = Vec::new();
    while source.by_ref().take(64 * 1024).read_to_end(&mut block)? > 0 {
        if block.iter().any(|byte| *byte != 0) {
            return Ok(None);
        }
        zeros += block.len() as u64;
        block.clear();
    }
    Ok(Some(zeros))
}
