//! The lease marker, which tells a decode host whether its previous incarnation crashed after granting leases, and how
//! long those leases can last.
//!
//! The marker is a file in `node.data_dir`, or else beside the arena. It exists from an incarnation's first lease until
//! its clean shutdown. It is not synced, because a machine crash also ends the engine that used the leases. It holds two
//! numbers in milliseconds: the longest TTL, and the longest fence (the time after a lease ends in which its sender may
//! still write). A file with only the first is also accepted.

use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use seam_cores::ledger::LongestLease;

use crate::settings::MAX_LEASE_TTL_MS;

const FILE: &str = "leases";

/// The lease marker file.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseMarker {
    /// The path of the marker, or `None` if the agent has neither a data directory nor an arena.
    path: Option<PathBuf>,
}

impl LeaseMarker {
    pub(crate) fn in_dir(data_dir: &Path) -> Self {
        Self { path: Some(data_dir.join(FILE)) }
    }

    pub(crate) fn beside(arena: &Path) -> Self {
        let mut path = arena.as_os_str().to_owned();
        path.push(format!(".{FILE}"));
        Self { path: Some(path.into()) }
    }

    /// The longest lease of the previous incarnation, or `None` if it left no marker. An unreadable marker counts as
    /// the maximum TTL.
    pub(crate) fn longest_lease(&self) -> Option<LongestLease> {
        let path = self.path.as_ref()?;
        let detail = match std::fs::read_to_string(path) {
            Ok(text) => {
                let mut numbers = text.split_whitespace().map(str::parse);
                match (numbers.next(), numbers.next().unwrap_or(Ok(0)), numbers.next()) {
                    (Some(Ok(ttl_ms)), Ok(fence_max_ms), None) => return Some(LongestLease { ttl_ms, fence_max_ms }),
                    _ => "expected one or two numbers".to_owned(),
                }
            }
            Err(missing) if missing.kind() == ErrorKind::NotFound => return None,
            Err(other) => other.to_string(),
        };
        tracing::warn!(
            file = %path.display(), %detail,
            "failed to read the lease marker; assuming the maximum lease TTL"
        );
        Some(LongestLease { ttl_ms: MAX_LEASE_TTL_MS, fence_max_ms: 0 })
    }

    /// Writes the marker atomically. A failure is only logged, because it matters only if this process also crashes.
    /// The next incarnation would then mistake the crash for a clean shutdown.
    pub(crate) fn write(&self, longest: LongestLease) {
        let Some(path) = &self.path else { return };
        let persist = || {
            let dir = path.parent().unwrap_or(Path::new("."));
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            writeln!(file, "{} {}", longest.ttl_ms, longest.fence_max_ms)?;
            file.persist(path).map_err(|failed| failed.error)
        };
        if let Err(error) = persist() {
            tracing::error!(
                file = %path.display(), %error,
                "failed to write the lease marker; crash recovery may be skipped"
            );
        }
    }

    /// Removes the marker on a clean shutdown.
    pub(crate) fn remove(&self) {
        let Some(path) = &self.path else { return };
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(file = %path.display(), %error, "failed to remove the lease marker at shutdown");
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn longest(ttl_ms: u64, fence_max_ms: u64) -> LongestLease {
        LongestLease { ttl_ms, fence_max_ms }
    }

    /// The last release reads the marker after a rollback, so it must have exactly two numbers.
    #[test]
    fn marker_format_matches_the_stored_fixture() {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/release-57d8bda/data_dir");
        assert_eq!(LeaseMarker::in_dir(&stored).longest_lease(), Some(longest(16_384, 30_000)));
        let dir = tempfile::tempdir().unwrap();
        LeaseMarker::in_dir(dir.path()).write(longest(16_384, 30_000));
        assert_eq!(std::fs::read(dir.path().join(FILE)).unwrap(), std::fs::read(stored.join(FILE)).unwrap());
    }

    #[test]
    fn no_marker_on_first_start_or_after_a_clean_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let marker = LeaseMarker::in_dir(dir.path());
        assert_eq!(marker.longest_lease(), None);
        marker.write(longest(16_384, 30_000));
        marker.write(longest(32_768, 40_000));
        assert_eq!(marker.longest_lease(), Some(longest(32_768, 40_000)));
        marker.remove();
        marker.remove();
        assert_eq!(marker.longest_lease(), None);
    }

    #[test]
    fn each_arena_in_a_directory_has_its_own_marker() {
        let dir = tempfile::tempdir().unwrap();
        let beside = |arena: &str| LeaseMarker::beside(&dir.path().join(arena));
        beside("seam.0").write(longest(30_000, 0));
        assert_eq!([beside("seam.0"), beside("seam.1")].map(|it| it.longest_lease()), [Some(longest(30_000, 0)), None]);
    }

    #[test]
    fn marker_with_one_number_has_no_fence() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "16384\n").unwrap();
        assert_eq!(LeaseMarker::in_dir(dir.path()).longest_lease(), Some(longest(16_384, 0)));
    }

    #[test]
    fn invalid_marker_counts_as_the_maximum_ttl() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", "x", "5 x", "5 6 7", "-1", "5 -6"] {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            assert_eq!(LeaseMarker::in_dir(dir.path()).longest_lease(), Some(longest(MAX_LEASE_TTL_MS, 0)), "{text:?}");
        }
    }

    #[test]
    fn unwritable_directory_is_not_fatal() {
        let marker = LeaseMarker::in_dir(Path::new("/proc/self/no-such-folder"));
        marker.write(longest(1_000, 1_000));
        assert_eq!(marker.longest_lease(), None);
    }
}
