//! Crash recovery for the journal, run once at startup before any write.

use std::fs::{File, OpenOptions};
use std::io::BufReader;
use std::path::Path;

use seam_journal::{Damage, JournalError, Reader, list};
use seam_types::model::NodeName;

/// Truncates this node's newest segment if it ends in an incomplete write. Other damage is logged and left alone.
pub(super) fn repair(dir: &Path, node: &NodeName) {
    let newest = match list(dir) {
        Ok(segments) => segments.into_iter().rfind(|segment| segment.node == *node),
        Err(error) => return tracing::warn!(path = %dir.display(), %error, "failed to read the journal directory"),
    };
    if let Some(segment) = newest {
        repair_segment(&segment.path);
    }
}

fn repair_segment(path: &Path) {
    let shown = path.display();
    match damage(path) {
        Ok(None) => {}
        Ok(Some(Damage::Torn { at, bytes })) => match truncate(path, at) {
            Ok(()) => tracing::warn!(
                path = %shown, bytes,
                "newest journal segment ends in a partial entry; truncated its last {bytes} bytes"
            ),
            Err(error) => tracing::error!(path = %shown, bytes, %error, "failed to truncate a torn journal segment"),
        },
        // There is no complete entry.
        Err(JournalError::Header(Damage::Torn { bytes, .. })) => match std::fs::remove_file(path) {
            Ok(()) => tracing::warn!(
                path = %shown, bytes, "newest journal segment ends before its first entry; deleted it"
            ),
            Err(error) => tracing::error!(path = %shown, %error, "failed to delete a torn journal segment"),
        },
        Ok(Some(damage)) => {
            tracing::error!(path = %shown, %damage, "newest journal segment is damaged; leaving it unchanged")
        }
        Err(error) => tracing::error!(path = %shown, %error, "failed to read the newest journal segment; skipping it"),
    }
}

/// The damage after the last valid entry, if any.
fn damage(path: &Path) -> Result<Option<Damage>, JournalError> {
    let mut reader = Reader::open(BufReader::new(File::open(path)?))?;
    loop {
        match reader.pass_entry() {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(None),
            Err(damage) => return Ok(Some(damage)),
        }
    }
}

fn truncate(path: &Path, at: u64) -> std::io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(at)?;
    file.sync_all()
}
