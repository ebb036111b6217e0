//! Locates the UCX library and checks its version.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use super::api::Api;

/// The library's file name.
const NAME: &str = "libucp.so.0";
/// The environment variable that names the file or its directory, if the configuration does not.
const VARIABLE: &str = "SEAM_UCX_LIBRARY";
/// The oldest version whose structures and functions are known.
const OLDEST: (u32, u32) = (1, 13);

/// A library that was found. It stays loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The file's path, or just its name if the dynamic loader found it.
    pub path: PathBuf,
    /// The version that it reports.
    pub version: String,
}

/// The reason that no UCX library can be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LibraryError {
    /// The library was not found.
    #[error("no {NAME} in {looked_in}; install UCX (Debian: libucx0), or set rails.ucx.library or ${VARIABLE}")]
    Missing {
        /// The location searched.
        looked_in: String,
    },
    /// The library is too old, or of an unknown major version.
    #[error("{}: found UCX {version}, but {}.{} or a later 1.x is required", path.display(), OLDEST.0, OLDEST.1)]
    Unfit {
        /// The file.
        path: PathBuf,
        /// Its version.
        version: String,
    },
    /// The library cannot be loaded.
    #[error("{}: {detail}", path.display())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// The dynamic loader's message.
        detail: String,
    },
}

/// Finds the library at `configured` if given, else at `$SEAM_UCX_LIBRARY` if set, else on the dynamic loader's search
/// path.
///
/// # Errors
/// If the library is missing, cannot be loaded, or has an unsupported version.
pub fn find(configured: Option<&Path>) -> Result<Found, LibraryError> {
    open(configured).map(|(_, found)| found)
}

pub(super) fn open(configured: Option<&Path>) -> Result<(Api, Found), LibraryError> {
    let named = configured.map(Path::to_owned).or_else(|| env::var_os(VARIABLE).map(PathBuf::from));
    let path = match &named {
        Some(named) => file(named)?,
        None => PathBuf::from(NAME),
    };
    let api = load(&path)?;
    let (major, minor, release) = api.version();
    let version = format!("{major}.{minor}.{release}");
    if !fits(major, minor) {
        return Err(LibraryError::Unfit { path, version });
    }
    Ok((api, Found { path, version }))
}

fn load(path: &Path) -> Result<Api, LibraryError> {
    Api::load(path).map_err(|detail| {
        // If a file is missing, the loader's message starts with that file's name. Use the name to tell whether the
        // library itself or one of its dependencies is missing. A configured path has already been checked to exist.
        let is_missing = detail.contains("No such file") && detail.starts_with(&*path.to_string_lossy());
        if is_missing {
            LibraryError::Missing { looked_in: "the dynamic loader's search path".to_owned() }
        } else {
            LibraryError::Unusable { path: path.to_owned(), detail }
        }
    })
}

fn fits(major: u32, minor: u32) -> bool {
    major == OLDEST.0 && minor >= OLDEST.1
}

/// Whether two UCX versions may connect to each other. This must be checked before connecting, because UCX 1.13 aborts
/// its process when UCX 1.23 connects to it.
pub(super) fn are_compatible(ours: &str, theirs: &str) -> bool {
    fn minor(version: &str) -> Option<(&str, &str)> {
        let mut parts = version.split('.');
        Some((parts.next()?, parts.next()?))
    }
    minor(ours).is_some_and(|ours| Some(ours) == minor(theirs))
}

/// Resolves a file or directory to the library's file. In a directory, any `libucp*.so*` matches, because Python wheels
/// add a hash to the file's name.
fn file(named: &Path) -> Result<PathBuf, LibraryError> {
    if named.is_file() {
        return Ok(named.to_owned());
    }
    let is_one = |name: &str| name.starts_with("libucp") && name.contains(".so");
    let entries = fs::read_dir(named).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| is_one(name));
    // Prefer the standard name.
    names.sort_by_key(|name| (name != NAME, name.clone()));
    let is_file = named.file_name().and_then(|name| name.to_str()).is_some_and(is_one);
    let folder = if is_file { named.parent().unwrap_or(named) } else { named };
    let missing = || LibraryError::Missing { looked_in: folder.display().to_string() };
    names.first().map(|name| named.join(name)).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_resolves_to_the_library_by_its_standard_or_wheel_name() {
        let dir = tempfile::tempdir().unwrap();
        let error = file(dir.path()).unwrap_err().to_string();
        let looked = format!("no libucp.so.0 in {};", dir.path().display());
        assert!(error.starts_with(&looked) && error.contains("libucx0"), "{error}");
        let wheel = dir.path().join("libucp-b39b3ed9.so.0.0.0");
        fs::write(dir.path().join("libucs.so.0"), "").unwrap();
        fs::write(&wheel, "").unwrap();
        assert_eq!(file(dir.path()), Ok(wheel.clone()));
        assert_eq!(file(&wheel), Ok(wheel));
        fs::write(dir.path().join(NAME), "").unwrap();
        assert_eq!(file(dir.path()), Ok(dir.path().join(NAME)));
        for (named, folder) in [("/nowhere/libucp.so.0", "/nowhere"), ("/nowhere/ucx-1.13", "/nowhere/ucx-1.13")] {
            let error = file(Path::new(named)).unwrap_err().to_string();
            assert!(error.starts_with(&format!("no libucp.so.0 in {folder};")), "{error}");
        }
    }

    #[test]
    fn an_invalid_library_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        fs::write(&path, "not one").unwrap();
        assert!(matches!(find(Some(&path)), Err(LibraryError::Unusable { .. })));
    }

    #[test]
    fn a_missing_library_error_says_how_to_install_it() {
        let error = load(Path::new("libucp-nowhere.so.0")).err().unwrap();
        assert_eq!(error, LibraryError::Missing { looked_in: "the dynamic loader's search path".to_owned() });
        assert!(error.to_string().contains("install UCX (Debian: libucx0)"), "{error}");
    }

    #[test]
    fn old_versions_and_other_major_versions_are_refused() {
        assert_eq!(
            [(1, 12), (1, 13), (1, 23), (2, 0), (0, 99)].map(|(major, minor)| fits(major, minor)),
            [false, true, true, false, false]
        );
    }

    #[test]
    fn only_equal_minor_versions_are_connected() {
        assert!(are_compatible("1.13.1", "1.13.0") && are_compatible("1.23.0", "1.23.0"));
        for (ours, theirs) in
            [("1.13.1", "1.23.0"), ("1.23.0", "1.13.1"), ("1.1.0", "1.13.0"), ("1.13.1", ""), ("", "")]
        {
            assert!(!are_compatible(ours, theirs), "{ours}, {theirs}");
        }
    }
}
