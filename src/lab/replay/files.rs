//! Finds and opens the files of journals and routing logs, plain or compressed with gzip.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use seam_journal::routing::{self, ROUTING_EXTENSION};
use seam_journal::{EXTENSION, Header, JournalError, Reader, Segment};

const BUFFER_BYTES: usize = 64 * 1024;
/// The first bytes of a journal or a routing log.
pub const MAGIC: &[u8] = b"SEAMJRNL";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The content of a file, after any decompression.
pub type Content = Box<dyn Read + Send>;

/// Opens a file. Compression is detected by content.
///
/// # Errors
/// The file cannot be read.
pub fn open(path: &Path) -> io::Result<Content> {
    let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    if file.fill_buf()?.starts_with(&GZIP_MAGIC) {
        return Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, MultiGzDecoder::new(file))));
    }
    Ok(Box::new(file))
}

/// Opens a file and reads its header.
///
/// # Errors
/// The file cannot be read, or does not begin with a header that this build knows.
pub fn reader(path: &Path) -> Result<Reader<Content>, JournalError> {
    Reader::open(open(path)?)
}

/// Whether `path` has journals or routing logs. A file is recognised by its first bytes, or by its name if a crash or
/// damage destroyed them. A pipe cannot be read twice, so it is not examined.
///
/// # Errors
/// The path cannot be opened.
pub fn has_journals(path: &Path) -> io::Result<bool> {
    let found = path.metadata()?;
    if !found.is_file() {
        return Ok(found.is_dir());
    }
    let mut head = Vec::new();
    // The reader of the file reports broken compression.
    let has_magic = open(path)?.take(MAGIC.len() as u64).read_to_end(&mut head).is_ok() && head == MAGIC;
    Ok(has_magic || has_extension(path, EXTENSION) || has_extension(path, ROUTING_EXTENSION))
}

/// Whether a file has this extension, which `.gz` may follow.
pub(super) fn has_extension(path: &Path, extension: &str) -> bool {
    plain_name(path).extension().is_some_and(|found| found == extension)
}

fn plain_name(path: &Path) -> PathBuf {
    if path.extension().is_some_and(|found| found == "gz") { path.with_extension("") } else { path.to_owned() }
}

/// The files with this extension in a directory and its direct subdirectories. A compressed copy of a file that is
/// still there is left out.
pub(super) fn in_folder(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for path in entries_of(dir)? {
        if path.is_dir() {
            files.extend(entries_of(&path)?);
        }
        files.push(path);
    }
    files.retain(|path| has_extension(path, extension) && (plain_name(path) == *path || !plain_name(path).exists()));
    files.sort();
    Ok(files)
}

fn entries_of(dir: &Path) -> io::Result<Vec<PathBuf>> {
    dir.read_dir()?.map(|entry| Ok(entry?.path())).collect()
}

/// Identifies a file by its header, or by its name if the header is unreadable.
pub(super) fn identify(path: &Path, header: Option<&Header>) -> Option<Segment> {
    let Some(Header { node, generation, segment, .. }) = header else {
        let named = seam_journal::named(plain_name(path)).or_else(|| routing::named(plain_name(path)))?;
        return Some(Segment { path: path.to_owned(), ..named });
    };
    Some(Segment { node: node.clone(), generation: *generation, number: *segment, path: path.to_owned() })
}
