//! Cleans up partial output if a command fails or is interrupted.

use std::io::Result;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

/// Temporary files and the directories created for them. They are removed unless `keep` is called.
#[derive(Clone, Default)]
pub(super) struct Leftovers(Arc<Mutex<Paths>>);

#[derive(Default)]
pub(super) struct Paths {
    files: Vec<PathBuf>,
    /// The directories that were created, deepest first.
    folders: Vec<PathBuf>,
}

impl Paths {
    /// Cancels the cleanup, once the files have been renamed.
    pub(super) fn keep(&mut self) {
        *self = Self::default();
    }

    fn remove(&mut self) {
        for file in self.files.drain(..) {
            // A file that is already gone is not an error.
            let _ = std::fs::remove_file(file);
        }
        for folder in self.folders.drain(..) {
            // A directory that is not empty stays.
            let _ = std::fs::remove_dir(folder);
        }
    }
}

impl Leftovers {
    /// Locks the paths. Cleanup on a signal waits until the guard is dropped.
    pub(super) fn hold(&self) -> MutexGuard<'_, Paths> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the directory and any missing parents.
    pub(super) fn make_folder(&self, dir: &Path) -> Result<()> {
        let missing = |folder: &&Path| !folder.as_os_str().is_empty() && !folder.exists();
        let mut left = self.hold();
        left.folders = dir.ancestors().take_while(missing).map(Path::to_owned).collect();
        std::fs::create_dir_all(dir)
    }

    /// Creates and registers a file under the lock, so that a signal cannot come between the two.
    pub(super) fn add<T>(&self, make: impl FnOnce() -> Result<T>, path: impl FnOnce(&T) -> &Path) -> Result<T> {
        let mut left = self.hold();
        let made = make()?;
        left.files.push(path(&made).to_owned());
        Ok(made)
    }

    /// Installs handlers that clean up on a terminating signal and then apply its default action. A signal that the
    /// parent ignores, as `nohup` does, stays ignored.
    pub(super) fn watch_signals(&self) -> Result<()> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mut signals =
            Signals::new([SIGHUP, SIGINT, SIGTERM].iter().filter(|signal| !is_ignored(&status, **signal)))?;
        let left = self.clone();
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            if let Some(signal) = signals.forever().next() {
                // Hold the lock until exit, so that no more files are created.
                let mut left = left.hold();
                left.remove();
                let _ = emulate_default_handler(signal);
                // Reached only if the default action could not be restored.
                std::process::exit(128 + signal);
            }
        })?;
        Ok(())
    }
}

impl Drop for Leftovers {
    fn drop(&mut self) {
        // The signal thread has its own reference, so clean up explicitly.
        self.hold().remove();
    }
}

/// Whether `status`, the contents of `/proc/PID/status`, lists `signal` as ignored.
fn is_ignored(status: &str, signal: i32) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
    mask >> (signal - 1) & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_the_mask() {
        let status = "Name:\tseamctl\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n";
        assert_eq!([SIGHUP, SIGINT, SIGTERM].map(|signal| is_ignored(status, signal)), [true, false, false]);
        assert!(!is_ignored("", SIGHUP));
    }

    #[test]
    fn cleanup_removes_files_but_keeps_non_empty_directories() {
        let root = tempfile::tempdir().unwrap();
        let deep = root.path().join("a/b");
        let left = Leftovers::default();
        left.make_folder(&deep).unwrap();
        let file = deep.join("f");
        left.add(|| std::fs::write(&file, "x").map(|()| file.clone()), |path| path).unwrap();
        std::fs::write(root.path().join("a/other"), "x").unwrap();
        drop(left);
        assert!(!deep.exists() && root.path().join("a/other").exists());

        let left = Leftovers::default();
        left.make_folder(&deep).unwrap();
        left.hold().keep();
        drop(left);
        assert!(deep.exists());
    }
}
