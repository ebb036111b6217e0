//! Locates the NIXL library and determines its version.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

#[cfg(feature = "nixl")]
use super::api::Api;

/// The library's file name.
const NAME: &str = "libnixl_capi.so";
/// The library directory of each wheel, and the package that it belongs to.
const WHEELS: [(&str, &str); 2] = [(".nixl_cu12.mesonpy.libs", "nixl_cu12"), (".nixl_cu13.mesonpy.libs", "nixl_cu13")];
/// The library directories under an installation prefix.
const BELOW: [&str; 3] = [MULTIARCH, "lib64", "lib"];
/// Debian's library directory for this architecture.
const MULTIARCH: &str = if cfg!(target_arch = "aarch64") { "lib/aarch64-linux-gnu" } else { "lib/x86_64-linux-gnu" };
/// The oldest version whose function signatures are known to match.
pub(super) const OLDEST: (u32, u32) = (1, 0);

/// A library that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The file.
    pub path: PathBuf,
    /// The version, if its wheel's metadata gives one.
    pub version: Option<String>,
}

/// The reason that no NIXL library can be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LibraryError {
    /// The library was not found.
    #[error(
        "no {NAME} in {looked_in}; install NIXL (pip install nixl-cu12, on Debian into a virtual environment), \
         and set rails.nixl.library or $NIXL_PREFIX"
    )]
    Missing {
        /// The directories searched, comma-separated.
        looked_in: String,
    },
    /// The library is too old.
    #[error("{}: found NIXL {version}, but {}.{} or later is required", path.display(), OLDEST.0, OLDEST.1)]
    TooOld {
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

/// Finds the library at `configured` if given. Otherwise searches `$NIXL_PREFIX`, the usual prefixes, and the wheels of
/// every installed Python.
///
/// # Errors
/// If the library is missing or too old.
pub fn find(configured: Option<&Path>) -> Result<Found, LibraryError> {
    find_in(&match configured {
        Some(path) if path.extension().is_some_and(|extension| extension == "so") => vec![path.to_owned()],
        Some(folder) => vec![folder.join(NAME)],
        None => default_paths(),
    })
}

/// Loads the library and resolves all its functions, as a rail does. It stays loaded.
///
/// # Errors
/// If loading fails or a symbol is missing.
#[cfg(feature = "nixl")]
pub fn try_load(found: &Found) -> Result<(), LibraryError> {
    load(found).map(std::mem::forget)
}

#[cfg(feature = "nixl")]
pub(super) fn load(found: &Found) -> Result<Api, LibraryError> {
    Api::load(&found.path).map_err(|detail| LibraryError::Unusable { path: found.path.clone(), detail })
}

fn find_in(candidates: &[PathBuf]) -> Result<Found, LibraryError> {
    let Some(path) = candidates.iter().find(|path| path.is_file()) else {
        let mut folders: Vec<String> =
            candidates.iter().filter_map(|path| path.parent()).map(|folder| folder.display().to_string()).collect();
        folders.dedup();
        return Err(LibraryError::Missing { looked_in: folders.join(", ") });
    };
    let version = version(path);
    if let Some(version) = &version
        && parsed(version).is_some_and(|parsed| parsed < OLDEST)
    {
        return Err(LibraryError::TooOld { path: path.clone(), version: version.clone() });
    }
    Ok(Found { path: path.clone(), version })
}

fn default_paths() -> Vec<PathBuf> {
    let prefixes = env::var_os("NIXL_PREFIX").map(PathBuf::from).into_iter();
    let prefixes = prefixes.chain(["/usr/local/nixl", "/opt/nvidia/nvda_nixl"].map(PathBuf::from));
    let installed = prefixes.flat_map(|prefix| BELOW.map(|below| prefix.join(below).join(NAME)));
    let packages = packages();
    let wheels = WHEELS.iter().flat_map(|(folder, _)| packages.iter().map(move |root| root.join(folder).join(NAME)));
    installed.chain(wheels).collect()
}

/// The Python package directories of the active environment, the user and the system.
fn packages() -> Vec<PathBuf> {
    let roots = env::var_os("VIRTUAL_ENV").map(|root| PathBuf::from(root).join("lib")).into_iter();
    let roots = roots.chain(env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/lib")));
    let roots = roots.chain(["/usr/local/lib", "/usr/lib"].map(PathBuf::from));
    let mut found = Vec::new();
    for root in roots {
        let versions = fs::read_dir(&root).into_iter().flatten().flatten().map(|entry| entry.path());
        let is_python = |path: &PathBuf| {
            path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("python3"))
        };
        let mut versions: Vec<PathBuf> = versions.filter(is_python).collect();
        versions.sort();
        found.extend(
            versions.iter().rev().flat_map(|path| ["site-packages", "dist-packages"].map(|sub| path.join(sub))),
        );
    }
    found
}

/// The version of the wheel that holds the library, taken from the name of its `.dist-info` directory.
fn version(path: &Path) -> Option<String> {
    let folder = path.parent()?;
    let name = folder.file_name()?.to_str()?;
    let (_, package) = WHEELS.iter().find(|(wheel, _)| *wheel == name)?;
    let entries = fs::read_dir(folder.parent()?).ok()?.flatten();
    let mut names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.find_map(|name| {
        let version = name.strip_prefix(package)?.strip_prefix('-')?.strip_suffix(".dist-info")?;
        Some(version.to_owned())
    })
}

fn parsed(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split('.').map(|part| part.parse().ok());
    Some((parts.next()??, parts.next()??))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wheel(version: &str) -> (tempfile::TempDir, PathBuf) {
        let site = tempfile::tempdir().unwrap();
        let folder = site.path().join(".nixl_cu12.mesonpy.libs");
        fs::create_dir_all(&folder).unwrap();
        fs::create_dir(site.path().join(format!("nixl_cu12-{version}.dist-info"))).unwrap();
        let library = folder.join(NAME);
        fs::write(&library, "not one").unwrap();
        (site, library)
    }

    #[test]
    fn a_wheels_version_is_read_and_an_old_one_is_refused() {
        let (_site, library) = wheel("1.5.1");
        let found = find(Some(&library)).unwrap();
        assert_eq!(found, Found { path: library.clone(), version: Some("1.5.1".to_owned()) });
        assert_eq!(find(library.parent()).unwrap(), found);
        let (_site, library) = wheel("0.10.1");
        let error = find(Some(&library)).unwrap_err();
        assert!(error.to_string().ends_with("found NIXL 0.10.1, but 1.0 or later is required"), "{error}");
    }

    #[test]
    fn a_missing_library_error_lists_the_directories_searched() {
        let dir = tempfile::tempdir().unwrap();
        let error = find(Some(dir.path())).unwrap_err().to_string();
        let looked = format!("no {NAME} in {};", dir.path().display());
        assert!(error.contains(&looked) && error.contains("pip install nixl-cu12"), "{error}");
    }

    #[cfg(feature = "nixl")]
    #[test]
    fn an_invalid_library_file_is_an_error() {
        let (_site, library) = wheel("1.5.1");
        let found = find(Some(&library)).unwrap();
        let error = try_load(&found).unwrap_err().to_string();
        assert!(error.contains(NAME) && error.contains("file too short"), "{error}");
    }
}
