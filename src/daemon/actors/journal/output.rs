//! A buffered, append-only file. A failed write is rolled back, and the caller decides when to sync.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The buffer size at which a write is due.
const BUFFER_BYTES: usize = 256 * 1024;

/// A file and its write buffer.
#[derive(Debug)]
pub(super) struct Output {
    path: PathBuf,
    file: File,
    buffer: Vec<u8>,
    /// Bytes in the file.
    written: u64,
    /// Whether some of the written bytes have not been synced yet.
    unsynced: bool,
    /// Time of the last sync.
    synced: Instant,
    opened: Instant,
}

impl Output {
    /// Creates the file with mode 0600 and syncs its directory. On failure the file is removed, so the call can be
    /// retried.
    pub(super) fn create(path: PathBuf) -> io::Result<Self> {
        Self::create_with(path, sync_folder)
    }

    fn create_with(path: PathBuf, durable: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<Self> {
        let file = open_new(&path)?;
        durable(&path).inspect_err(|_| discard(&path))?;
        let now = Instant::now();
        Ok(Self { path, file, buffer: Vec::new(), written: 0, unsynced: false, synced: now, opened: now })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The file's creation time.
    pub(super) fn opened(&self) -> Instant {
        self.opened
    }

    /// Time of the last sync.
    pub(super) fn synced(&self) -> Instant {
        self.synced
    }

    /// Whether the buffer is due to be written.
    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() >= BUFFER_BYTES
    }

    /// Total bytes, including buffered ones.
    pub(super) fn len(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Writes the buffer and returns its length. On failure, tries to truncate the file to its previous length.
    pub(super) fn write_out(&mut self) -> io::Result<u64> {
        if self.buffer.is_empty() {
            return Ok(0);
        }
        if let Err(error) = self.file.write_all(&self.buffer) {
            // Roll back the partial write by truncating the file, which works even on a full disk. If the truncation
            // fails too, the file ends in an incomplete entry.
            let _ = self.file.set_len(self.written);
            return Err(error);
        }
        let bytes = self.buffer.len() as u64;
        self.written += bytes;
        self.unsynced = true;
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES);
        Ok(bytes)
    }

    /// Syncs the written bytes to disk.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        if self.unsynced {
            self.file.sync_data()?;
            self.unsynced = false;
        }
        self.synced = Instant::now();
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn replace_file(&mut self, file: File) {
        self.file = file;
    }

    /// Whether the file is still at its path with all its bytes: an operator may have deleted, moved or truncated it.
    pub(super) fn is_in_place(&self) -> bool {
        let Ok(own) = self.file.metadata() else { return false };
        if own.len() < self.written {
            return false;
        }
        let found = self.path.symlink_metadata();
        own.nlink() > 0 && found.is_ok_and(|found| (found.dev(), found.ino()) == (own.dev(), own.ino()))
    }
}

/// Removes an unusable file. If that fails, `open_new` reuses it while it is empty.
pub(super) fn discard(path: &Path) {
    let _ = std::fs::remove_file(path);
}

/// Creates a file. If an empty file already exists, it was left by a failed attempt, and is reused.
fn open_new(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    // Open the file in append mode. Otherwise, if another program truncated the file, the next write would go to the
    // old offset and leave a hole of zeros.
    options.append(true).mode(0o600);
    match options.clone().create_new(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match path.symlink_metadata()? {
            found if found.is_file() && found.len() == 0 => options.open(path),
            _ => Err(error),
        },
        opened => opened,
    }
}

/// Makes the name of a new file durable.
fn sync_folder(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_cleans_up_on_failure_and_reuses_only_an_empty_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let refused = |path: &Path| {
            assert!(path.exists());
            Err(io::Error::other("refused"))
        };
        assert_eq!(Output::create_with(path.clone(), refused).unwrap_err().to_string(), "refused");
        assert!(!path.exists());
        std::fs::write(&path, "").unwrap();
        let mut output = Output::create(path.clone()).unwrap();
        output.write_all(b"abc").unwrap();
        output.write_out().unwrap();
        assert_eq!(Output::create(path.clone()).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(&path).unwrap(), b"abc");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path().join("elsewhere"), &link).unwrap();
        assert_eq!(Output::create(link).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn a_file_that_was_moved_deleted_replaced_or_truncated_is_not_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut output = Output::create(path.clone()).unwrap();
        output.write_all(b"abc").unwrap();
        assert_eq!((output.len(), output.write_out().unwrap()), (3, 3));
        assert!(output.is_in_place());
        std::fs::rename(&path, dir.path().join("b")).unwrap();
        assert!(!output.is_in_place());
        std::fs::write(&path, "another").unwrap();
        assert!(!output.is_in_place());
        std::fs::remove_file(&path).unwrap();
        std::fs::rename(dir.path().join("b"), &path).unwrap();
        assert!(output.is_in_place());
        // As logrotate's `copytruncate` does.
        File::options().write(true).open(&path).unwrap().set_len(0).unwrap();
        assert!(!output.is_in_place());
        output.write_all(b"de").unwrap();
        output.write_out().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"de", "without a hole");
        assert!(!output.is_in_place());
        std::fs::remove_file(&path).unwrap();
        assert!(!output.is_in_place());
        assert_eq!(output.len(), 5);
    }
}
