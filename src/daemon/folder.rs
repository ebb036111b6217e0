//! Exclusive `flock` locks that keep two agents from sharing a directory or an arena file.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use seam_types::model::NodeName;

/// The lock file, which names the holder.
const FILE: &str = "lock";
/// Maximum bytes of the lock file shown in an error.
const MAX_SHOWN: u64 = 120;

/// A failure to create or lock a directory or file.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// Another agent holds the directory.
    #[error("{key}: {} is in use by {holder}; allowed a directory that no other agent uses", dir.display())]
    Held {
        /// The config key.
        key: &'static str,
        /// The directory.
        dir: PathBuf,
        /// The holder, as the lock file names it.
        holder: String,
    },
    /// Another agent holds the file.
    #[error("{key}: {} is in use by {holder}; allowed a file that no other agent uses", path.display())]
    HeldFile {
        /// The config key.
        key: &'static str,
        /// The file.
        path: PathBuf,
        /// The holder, as the lock file names it.
        holder: String,
    },
    /// An I/O error.
    #[error("{key}: {}: {source}", path.display())]
    Io {
        /// The config key.
        key: &'static str,
        /// The directory, or the lock file that cannot be written.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// A directory, locked until this is dropped.
#[derive(Debug)]
pub(crate) struct Folder {
    key: &'static str,
    dir: PathBuf,
    node: NodeName,
    lock: Arc<File>,
}

impl Folder {
    /// Creates the directory with mode 0700 if it is missing, and locks it. `key` is the config key, for errors.
    pub(crate) fn hold(key: &'static str, dir: &Path, node: &NodeName) -> Result<Self, FolderError> {
        make(dir).map_err(|source| FolderError::Io { key, path: dir.to_owned(), source })?;
        let path = dir.join(FILE);
        match lock(&path, node).map_err(|source| FolderError::Io { key, path, source })? {
            Ok(lock) => Ok(Self { key, dir: dir.to_owned(), node: node.clone(), lock: Arc::new(lock) }),
            Err(holder) => Err(FolderError::Held { key, dir: dir.to_owned(), holder }),
        }
    }

    /// As [`hold`](Self::hold), but shares this lock if `dir` is the same directory.
    pub(crate) fn hold_also(&self, key: &'static str, dir: &Path) -> Result<Self, FolderError> {
        if self.is_locked_in(dir) {
            Ok(Self { key, dir: dir.to_owned(), node: self.node.clone(), lock: Arc::clone(&self.lock) })
        } else {
            Self::hold(key, dir, &self.node)
        }
    }

    /// Creates and locks the directory again if it was removed or replaced.
    pub(crate) fn renew(&mut self) -> Result<(), FolderError> {
        if !self.is_locked_in(&self.dir) {
            *self = Self::hold(self.key, &self.dir, &self.node)?;
        }
        Ok(())
    }

    /// Whether the held lock file is the one in `dir`, compared by inode.
    fn is_locked_in(&self, dir: &Path) -> bool {
        let held = self.lock.metadata().map(|held| (held.dev(), held.ino())).ok();
        let found = dir.join(FILE).metadata().map(|found| (found.dev(), found.ino())).ok();
        held.is_some() && held == found
    }

    pub(crate) fn path(&self) -> &Path {
        &self.dir
    }
}

/// An agent's claim on a file that other programs also use, held until dropped. The lock file is beside it.
#[derive(Debug)]
pub struct HeldFile(#[expect(dead_code, reason = "dropping it releases the lock")] File);

impl HeldFile {
    /// Claims the file at `path`, which need not exist. `key` is the config key, for errors.
    pub fn hold(key: &'static str, path: &Path, node: &NodeName) -> Result<Self, FolderError> {
        let beside = beside(path);
        match lock(&beside, node).map_err(|source| FolderError::Io { key, path: beside, source })? {
            Ok(lock) => Ok(Self(lock)),
            Err(holder) => Err(FolderError::HeldFile { key, path: path.to_owned(), holder }),
        }
    }

    /// The agent that holds the file at `path`, if any.
    pub fn holder(path: &Path) -> Option<String> {
        let mut file = File::open(beside(path)).ok()?;
        let held = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        held.then(|| holder(&mut file))
    }
}

/// The path of the lock file for `path`, with symlinks resolved.
fn beside(path: &Path) -> PathBuf {
    // For a file that does not exist yet, resolve its directory.
    let folder =
        || path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new(".")).canonicalize();
    let whole =
        path.canonicalize().or_else(|_| Ok::<_, io::Error>(folder()?.join(path.file_name().unwrap_or_default())));
    let mut name = whole.unwrap_or_else(|_| path.to_owned()).into_os_string();
    name.push(".lock");
    name.into()
}

/// Creates and locks a file, and writes this process's name to it. If another process holds the lock, returns
/// `Ok(Err(_))` with the name of that process.
fn lock(path: &Path, node: &NodeName) -> io::Result<Result<File, String>> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let mut lock = options.open(path)?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(Err(holder(&mut lock))),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    sign(&mut lock, node)?;
    Ok(Ok(lock))
}

/// Creates a directory with mode 0700, unless it exists.
pub(crate) fn make(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn sign(lock: &mut File, node: &NodeName) -> io::Result<()> {
    lock.set_len(0)?;
    lock.rewind()?;
    writeln!(lock, "{node}, process {}", std::process::id())
}

fn holder(lock: &mut File) -> String {
    let mut text = String::new();
    // The lock is held even if the holder's name is unreadable.
    let _ = lock.take(MAX_SHOWN).read_to_string(&mut text);
    match text.trim() {
        "" => "another process".to_owned(),
        holder => holder.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeName {
        NodeName::new(name).unwrap()
    }

    #[test]
    fn directory_is_private_and_locked_until_dropped() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b");
        let held = Folder::hold("journal.dir", &dir, &node("p0")).unwrap();
        assert_eq!(dir.metadata().unwrap().mode() & 0o777, 0o700);
        let error = Folder::hold("journal.dir", &dir, &node("p1")).unwrap_err().to_string();
        let own = std::process::id();
        assert_eq!(
            error,
            format!(
                "journal.dir: {} is in use by p0, process {own}; allowed a directory that no other agent uses",
                dir.display()
            )
        );
        drop(held);
        Folder::hold("journal.dir", &dir, &node("a-longer-name")).unwrap();
        let held = Folder::hold("journal.dir", &dir, &node("p1")).unwrap();
        let error = Folder::hold("journal.dir", &dir, &node("p0")).unwrap_err().to_string();
        assert!(error.contains(&format!("in use by p1, process {own};")), "{error}");
        drop(held);
    }

    #[test]
    fn shared_lock_is_released_when_both_holders_are_dropped() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a");
        let data = Folder::hold("node.data_dir", &dir, &node("p0")).unwrap();
        std::os::unix::fs::symlink(&dir, root.path().join("link")).unwrap();
        let mut journal = data.hold_also("journal.dir", &root.path().join("link")).unwrap();
        journal.renew().unwrap();
        let other = data.hold_also("journal.dir", &root.path().join("b")).unwrap();
        let taken = |name| {
            matches!(Folder::hold("journal.dir", &root.path().join(name), &node("p1")), Err(FolderError::Held { .. }))
        };
        assert!(taken("a") && taken("b"));
        drop((data, other));
        assert!(taken("a") && !taken("b"));
        drop(journal);
        assert!(!taken("a"));
    }

    #[test]
    fn removed_directory_is_locked_again() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a");
        let mut held = Folder::hold("journal.dir", &dir, &node("p0")).unwrap();
        held.renew().unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        held.renew().unwrap();
        assert!(matches!(Folder::hold("journal.dir", &dir, &node("p1")), Err(FolderError::Held { .. })));
        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::write(&dir, "no folder").unwrap();
        assert!(matches!(held.renew(), Err(FolderError::Io { .. })));
    }

    #[test]
    fn arena_lock_follows_symlinks() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("arena");
        let link = root.path().join("link");
        std::fs::write(&path, "").unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert_eq!(HeldFile::holder(&path), None);
        let held = HeldFile::hold("arena.path", &path, &node("d0")).unwrap();
        let holder = format!("d0, process {}", std::process::id());
        assert_eq!(HeldFile::holder(&link), Some(holder.clone()));
        let error = HeldFile::hold("arena.path", &link, &node("d1")).unwrap_err().to_string();
        let found =
            format!("arena.path: {} is in use by {holder}; allowed a file that no other agent uses", link.display());
        assert_eq!(error, found);
        drop(held);
        HeldFile::hold("arena.path", &link, &node("d1")).unwrap();
    }
}
