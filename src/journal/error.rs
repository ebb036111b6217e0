//! Errors from reading a journal.

use seam_types::codec::CodecError;

use super::frame::{FORMAT, MAX_ENTRY};

/// An error that prevents a segment from being opened.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// An I/O error.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The file does not start with the journal's magic bytes.
    #[error("not a journal: it begins with {found}, a journal begins with \"SEAMJRNL\"")]
    Magic {
        /// The first bytes, escaped.
        found: String,
    },
    /// The format version is not supported.
    #[error("journal format {found}: this program reads formats 1 to {FORMAT}{}", newer(*found))]
    Format {
        /// The file's format version.
        found: u16,
    },
    /// The first frame is damaged or is not a header.
    #[error("failed to read its header: {0}")]
    Header(Damage),
}

fn newer(found: u16) -> &'static str {
    if found > FORMAT { "; a newer Seam wrote it" } else { "" }
}

/// The position and cause of a read failure. Everything before it is valid.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    /// The file ends in the middle of an entry, as after a crash or a power failure.
    #[error("torn at byte {at}: the last {bytes} bytes are not a complete entry")]
    Torn {
        /// The offset at which the last complete entry ends.
        at: u64,
        /// The number of bytes after it.
        bytes: u64,
    },
    /// A checksum is wrong.
    #[error("damaged at byte {at}: the checksum of {what} is {found:08x}, computed {computed:08x}")]
    Checksum {
        /// The frame's offset.
        at: u64,
        /// The checked part: `a frame's head` or `a frame's bytes`.
        what: &'static str,
        /// The stored checksum.
        found: u32,
        /// The computed checksum.
        computed: u32,
    },
    /// An entry exceeds the size limit.
    #[error("damaged at byte {at}: an entry exceeds the limit of {MAX_ENTRY} bytes")]
    TooLarge {
        /// The entry's offset.
        at: u64,
    },
    /// The checksums match, but the entry cannot be decoded.
    #[error("failed to decode at byte {at}: {source}")]
    Entry {
        /// The entry's offset.
        at: u64,
        /// The cause.
        source: CodecError,
    },
    /// An I/O error.
    #[error("read failed at byte {at}: {source}")]
    Io {
        /// The offset.
        at: u64,
        /// The cause.
        source: std::io::Error,
    },
}
