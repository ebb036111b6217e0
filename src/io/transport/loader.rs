//! Opening libraries at run time.

use std::error::Error as _;
use std::path::Path;

use libloading::Library;

/// Opens a library.
///
/// # Errors
/// The dynamic loader's message, which names the file.
pub(super) fn open(path: &Path) -> Result<Library, String> {
    // SAFETY: the library's initialisers run. It is the one that the operator named, or the one installed
    // on this host, and is trusted like any other part of the program.
    let opened = unsafe { Library::new(path) };
    // The error only names the failed call; its source holds the loader's message.
    opened.map_err(|error| error.source().map_or_else(|| error.to_string(), ToString::to_string))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_library_is_reported_with_the_loaders_message() {
        let error = open(Path::new("libseam-nowhere.so.0")).unwrap_err();
        assert!(error.starts_with("libseam-nowhere.so.0: ") && error.contains("No such file"), "{error}");
    }
}
