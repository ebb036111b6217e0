//! A host's registered KV memory: a file that the engine and the agent both map.
//!
//! Other processes may read and write it at any time, so bytes are copied in and out, or hashed, by bounds-checked
//! calls, and no reference into the map leaves this module. The ledger decides who may access which extent and when.

mod run;

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use seam_types::model::{Checksum, Extent};

use memmap2::{MmapOptions, MmapRaw};
pub use run::{BadExtents, Run};
use seam_checksum::Hasher;
use serde::{Deserialize, Serialize};

/// A hash is fast only on this many bytes at once, so shorter extents are copied together first.
const MIN_HASHED_BYTES: usize = 16 * 1024;

/// An error opening an arena.
#[derive(Debug, thiserror::Error)]
pub enum ArenaError {
    /// A size that cannot be mapped.
    #[error("arena size: found {bytes} bytes, allowed 1 to {} bytes", isize::MAX)]
    Size {
        /// The requested size in bytes.
        bytes: u64,
    },
    /// The file exists with another size. Resizing it could truncate another process's mapping.
    #[error("{} has {found} bytes but {expected} are configured; remove it or change the size", path.display())]
    OtherSize {
        /// The file.
        path: PathBuf,
        /// Its size.
        found: u64,
        /// The configured size.
        expected: u64,
    },
    /// Another user could change the KV caches in the file.
    #[error(
        "arena.path: {} has the owner {owner} and the mode {mode:04o}, allowed a file that only this process's user \
         ({user}) owns and can write; remove it",
        path.display()
    )]
    NotPrivate {
        /// The file, or the symbolic link to it.
        path: PathBuf,
        /// Its owner's user id.
        owner: u32,
        /// Its permission bits.
        mode: u32,
        /// This process's user id.
        user: u32,
    },
    /// There is not enough memory, or the file cannot be created or mapped.
    #[error("failed to map the arena {} ({bytes} bytes): {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// Its intended size.
        bytes: u64,
        /// The operating system's error.
        source: io::Error,
    },
}

/// A range that is not within the arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{bytes} bytes at offset {offset} are outside the arena, which has {size} bytes")]
pub struct OutOfArena {
    /// The start of the range.
    pub offset: u64,
    /// The length of the range.
    pub bytes: u64,
    /// The size of the arena in bytes.
    pub size: u64,
}

/// The kind of memory that holds the bytes, which transports need to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Segment {
    /// Host memory.
    Dram,
    /// GPU memory.
    Vram {
        /// The GPU's index on its host.
        device: u32,
    },
}

/// A mapped arena.
#[derive(Debug)]
pub struct Arena {
    map: MmapRaw,
    size: u64,
}

impl Arena {
    /// Maps the file at `path`, of exactly `bytes` bytes, creating it with mode 0600 if it does not exist. All memory
    /// is reserved and pre-faulted before this returns, so that no later access can run out of memory or take a
    /// first-touch page fault. That takes about a second for 4 GiB.
    ///
    /// # Errors
    /// [`ArenaError`] says whether the size, an existing file or the system is at fault.
    pub fn open(path: &Path, bytes: u64) -> Result<Self, ArenaError> {
        mappable(bytes)?;
        let io = |source| ArenaError::Io { path: path.to_owned(), bytes, source };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)
            .map_err(io)?;
        let metadata = file.metadata().map_err(io)?;
        let found = metadata.len();
        if found != 0 && found != bytes {
            return Err(ArenaError::OtherSize { path: path.to_owned(), found, expected: bytes });
        }
        check_private(path, &metadata)?;
        let arena = Self::map(&file, path, bytes);
        if arena.is_err() && found == 0 {
            // Best effort: release the space that was reserved for a newly created file.
            let _ = file.set_len(0);
        }
        arena
    }

    /// Creates an arena that no other process can open and that is freed on drop.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn anonymous(bytes: u64) -> Result<Self, ArenaError> {
        let shm = Path::new("/dev/shm");
        let file = tempfile::tempfile_in(shm).or_else(|_| tempfile::tempfile()).map_err(|source| ArenaError::Io {
            path: shm.to_owned(),
            bytes,
            source,
        })?;
        Self::map(&file, shm, bytes)
    }

    fn map(file: &File, path: &Path, bytes: u64) -> Result<Self, ArenaError> {
        let length = mappable(bytes)?;
        reserve(file, bytes)
            .and_then(|()| MmapOptions::new().len(length).populate().map_raw(file))
            .map(|map| Self { map, size: bytes })
            .map_err(|source| ArenaError::Io { path: path.to_owned(), bytes, source })
    }

    /// Its size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the base address, for libraries that access the memory directly. Such a library may touch only extents
    /// that the ledger has opened for it, and only while this arena lives.
    #[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
    pub fn address(&self) -> usize {
        self.map.as_ptr() as usize
    }

    /// The kind of memory that backs the arena; always host memory.
    #[must_use]
    pub fn segment(&self) -> Segment {
        Segment::Dram
    }

    /// Copies the bytes at `offset` into `buffer`.
    ///
    /// # Errors
    /// If they are not all within the arena; nothing is copied then.
    pub fn read_into(&self, offset: u64, buffer: &mut [u8]) -> Result<(), OutOfArena> {
        let start = self.range(offset, buffer.len())?;
        // SAFETY: `range` has checked that `buffer.len()` bytes from `start` are within the map, which lives as long as
        // `self`. `buffer` is an exclusive reference to other memory, because no caller gets one into the map.
        // Another process may write at the same time; the copy is then a mix of old and new bytes, which callers detect
        // by hash where it matters.
        unsafe { std::ptr::copy_nonoverlapping(self.map.as_ptr().add(start), buffer.as_mut_ptr(), buffer.len()) };
        Ok(())
    }

    /// Copies `bytes` into the arena at `offset`.
    ///
    /// # Errors
    /// If they do not all fit there; nothing is copied then.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), OutOfArena> {
        let start = self.range(offset, bytes.len())?;
        // SAFETY: as in `read_into`, with the directions exchanged; the map is writable.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.map.as_mut_ptr().add(start), bytes.len()) };
        Ok(())
    }

    /// BLAKE3 of the first `bytes` bytes of `extents`, in order, as they are in memory now.
    ///
    /// # Errors
    /// If the extents are not all within the arena, or hold fewer bytes.
    pub fn hash(&self, extents: &[Extent], bytes: u64) -> Result<[u8; 32], BadExtents> {
        let mut run = Run::new(extents, bytes, self.size)?;
        let mut hasher = Hasher::new(Checksum::Blake3);
        self.hash_run(&mut run, bytes, &mut hasher)?;
        Ok(hasher.finish())
    }

    /// Feeds the next `bytes` bytes of `run` to `hasher`, read from memory now.
    pub(crate) fn hash_run(&self, run: &mut Run, bytes: u64, hasher: &mut Hasher) -> Result<(), OutOfArena> {
        let mut left = bytes;
        let mut short_pieces = Vec::new();
        while let Some(piece) = run.next(left) {
            left -= piece.bytes;
            let length = usize::try_from(piece.bytes).unwrap_or(usize::MAX);
            let start = self.range(piece.offset, length)?;
            // SAFETY: `range` has checked that the bytes are within the map, which lives as long as `self`. As in
            // `read_into`, nothing can rule out that another process or a device writes them meanwhile. Then only the
            // hash is wrong, because no branch or address in a hasher depends on the bytes. Copying all of them out
            // first would halve the speed.
            let piece = unsafe { std::slice::from_raw_parts(self.map.as_ptr().add(start), length) };
            if length < MIN_HASHED_BYTES && short_pieces.len() < MIN_HASHED_BYTES {
                short_pieces.extend_from_slice(piece);
            } else {
                hasher.update(&short_pieces);
                short_pieces.clear();
                hasher.update(piece);
            }
        }
        hasher.update(&short_pieces);
        Ok(())
    }

    /// Copies out up to `max_bytes` of the next bytes of `run`.
    pub fn gather(&self, run: &mut Run, max_bytes: usize) -> Result<Vec<u8>, OutOfArena> {
        let wanted = usize::try_from(run.left()).map_or(max_bytes, |left| left.min(max_bytes));
        let mut bytes = Vec::<u8>::with_capacity(wanted);
        while let Some(piece) = run.next((wanted - bytes.len()) as u64) {
            // A piece is never longer than the bytes still wanted.
            let length = usize::try_from(piece.bytes).unwrap_or_default().min(wanted - bytes.len());
            let start = self.range(piece.offset, length)?;
            // SAFETY: as in `read_into`. In addition, the vector has capacity for `wanted` bytes, and
            // `bytes.len() + length` is at most `wanted`. The vector's length grows only after the new bytes are
            // written.
            unsafe {
                std::ptr::copy_nonoverlapping(
                    self.map.as_ptr().add(start),
                    bytes.as_mut_ptr().add(bytes.len()),
                    length,
                );
                bytes.set_len(bytes.len() + length);
            }
        }
        Ok(bytes)
    }

    /// Copies as much of `bytes` as fits into the rest of `run`. Returns the number copied.
    pub(crate) fn scatter(&self, run: &mut Run, bytes: &[u8]) -> Result<usize, OutOfArena> {
        let mut done = 0;
        while let Some(rest) = bytes.get(done..).filter(|rest| !rest.is_empty()) {
            let Some(piece) = run.next(rest.len() as u64) else { break };
            let length = usize::try_from(piece.bytes).unwrap_or_default();
            self.write(piece.offset, rest.get(..length).unwrap_or_default())?;
            done += length;
        }
        Ok(done)
    }

    fn range(&self, offset: u64, length: usize) -> Result<usize, OutOfArena> {
        let bytes = length as u64;
        let fits = offset.checked_add(bytes).is_some_and(|end| end <= self.size);
        if fits && let Ok(start) = usize::try_from(offset) {
            Ok(start)
        } else {
            Err(OutOfArena { offset, bytes, size: self.size })
        }
    }
}

/// Refuses a file that another user owns or can write, or whose symbolic link another user has made. Changing the mode
/// would not help, because that user may already have the file open.
pub fn check_private(path: &Path, file: &Metadata) -> Result<(), ArenaError> {
    let user = rustix::process::geteuid().as_raw();
    let link = path.symlink_metadata().ok().filter(Metadata::is_symlink);
    let found = match &link {
        Some(link) if link.uid() != user && link.uid() != 0 => link,
        _ if file.uid() != user || file.mode() & 0o022 != 0 => file,
        _ => return Ok(()),
    };
    Err(ArenaError::NotPrivate { path: path.to_owned(), owner: found.uid(), mode: found.mode() & 0o7777, user })
}

fn mappable(bytes: u64) -> Result<usize, ArenaError> {
    let length = usize::try_from(bytes).ok().filter(|length| (1..=isize::MAX as usize).contains(length));
    length.ok_or(ArenaError::Size { bytes })
}

/// Sizes `file` and allocates all of its pages now. Otherwise, a later write to an unallocated page would raise SIGBUS
/// if the file system were full.
fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    let length = libc::off_t::try_from(bytes).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    // SAFETY: a plain system call on a descriptor that `file` keeps open; no memory is passed.
    match unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, length) } {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(offset: u64, bytes: u64) -> Extent {
        Extent { offset, bytes }
    }

    #[test]
    fn writes_are_visible_through_another_mapping() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arena");
        let ours = Arena::open(&path, 10_000).unwrap();
        let theirs = Arena::open(&path, 10_000).unwrap();
        ours.write(9_990, b"0123456789").unwrap();
        let mut read = [0; 10];
        theirs.read_into(9_990, &mut read).unwrap();
        assert_eq!(&read, b"0123456789");
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 10_000);
    }

    #[test]
    fn an_existing_file_of_another_size_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arena");
        std::fs::write(&path, b"precious").unwrap();
        assert!(matches!(Arena::open(&path, 16), Err(ArenaError::OtherSize { found: 8, expected: 16, .. })));
        assert_eq!(std::fs::read(&path).unwrap(), b"precious");
        assert!(matches!(Arena::anonymous(0), Err(ArenaError::Size { bytes: 0 })));
        assert!(matches!(Arena::anonymous(u64::MAX), Err(ArenaError::Size { .. })));
    }

    #[test]
    fn a_file_that_others_can_write_or_own_is_refused() {
        use std::os::unix::fs::{PermissionsExt as _, chown, lchown, symlink};

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arena");
        let link = dir.path().join("link");
        std::fs::write(&path, [0; 16]).unwrap();
        symlink(&path, &link).unwrap();
        for (mode, is_refused) in [(0o666, true), (0o620, true), (0o602, true), (0o640, false), (0o600, false)] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            for name in [&path, &link] {
                assert_eq!(matches!(Arena::open(name, 16), Err(ArenaError::NotPrivate { .. })), is_refused, "{mode:o}");
            }
        }
        if lchown(&link, Some(12_345), None).is_err() {
            return println!("skipped: only root can give a file away");
        }
        assert!(matches!(Arena::open(&link, 16), Err(ArenaError::NotPrivate { owner: 12_345, .. })));
        chown(&path, Some(12_345), None).unwrap();
        assert!(matches!(Arena::open(&path, 16), Err(ArenaError::NotPrivate { owner: 12_345, .. })));
    }

    #[test]
    fn nothing_outside_the_arena_is_read_or_written() {
        let arena = Arena::anonymous(100).unwrap();
        let mut buffer = [7; 10];
        for offset in [91, 100, 101, u64::MAX, u64::MAX - 5] {
            let error = OutOfArena { offset, bytes: 10, size: 100 };
            assert_eq!(arena.read_into(offset, &mut buffer), Err(error));
            assert_eq!(arena.write(offset, &buffer), Err(error));
        }
        assert_eq!(buffer, [7; 10]);
        assert_eq!(arena.read_into(100, &mut []), Ok(()));
        assert!(arena.hash(&[extent(90, 11)], 11).is_err());
        assert!(arena.hash(&[extent(0, 10)], 11).is_err());
    }

    #[test]
    fn short_and_long_extents_are_hashed_in_order() {
        let long = MIN_HASHED_BYTES as u64;
        let arena = Arena::anonymous(8 * long).unwrap();
        let bytes = Vec::from_iter((0..8 * long).map(|at| (at % 251) as u8));
        arena.write(0, &bytes).unwrap();
        let mut extents = Vec::new();
        let mut offset = 0;
        for bytes in [7, long, long - 1, long - 1, 5, 3, 2 * long, 9] {
            extents.push(Extent { offset, bytes });
            offset += bytes;
        }
        assert_eq!(blake3::hash(&bytes[..offset as usize]), arena.hash(&extents, offset).unwrap());
    }

    #[test]
    fn the_hash_of_scattered_extents_is_that_of_their_bytes_in_order() {
        let arena = Arena::anonymous(300_000).unwrap();
        let content: Vec<u8> = (0..300_000_u32).map(|i| (i % 251) as u8).collect();
        arena.write(0, &content).unwrap();
        let extents = [extent(200_000, 99_999), extent(7, 100_000)];
        let mut expected = content[200_000..299_999].to_vec();
        expected.extend_from_slice(&content[7..50_007]);
        assert_eq!(arena.hash(&extents, 149_999).unwrap(), *blake3::hash(&expected).as_bytes());
    }

    #[test]
    fn scatter_and_gather_are_inverse() {
        let arena = Arena::anonymous(1_000).unwrap();
        let extents = [extent(500, 3), extent(10, 1), extent(0, 5)];
        let bytes = *b"abcdefgh";
        let mut run = Run::new(&extents, 8, 1_000).unwrap();
        assert_eq!(arena.scatter(&mut run, &bytes).unwrap(), 8);
        let mut run = Run::new(&extents, 8, 1_000).unwrap();
        assert_eq!(
            [2, 3, 12, 12].map(|max_bytes| arena.gather(&mut run, max_bytes).unwrap()),
            [&b"ab"[..], b"cde", b"fgh", b""]
        );
    }
}
