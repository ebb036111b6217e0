//! The error for a listener or a credentials file that cannot be used.

use std::io;
use std::path::PathBuf;

use seam_io::secret_files::redacted_path;

/// The reason a server failed to start.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// An address or a socket cannot be bound.
    #[error("{key}: cannot listen on {place}: {source}")]
    Bind {
        /// The configuration key.
        key: &'static str,
        /// The address or the path.
        place: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file is unreadable or invalid.
    #[error("{key}: {}: {detail}", redacted_path(path))]
    File {
        /// The configuration key.
        key: &'static str,
        /// The file.
        path: PathBuf,
        /// The problem with the file.
        detail: String,
    },
}
