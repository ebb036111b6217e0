//! Shell quoting for the commands that are printed for the user to paste.

use std::path::{Path, PathBuf};

/// Maximum paths to list individually. Beyond that, their common directory is used, if there is one.
const NAMED: usize = 3;

/// Quotes a path as one shell word.
pub(crate) fn quote(path: &Path) -> String {
    let text = path.display().to_string();
    // Keep a leading dash from being read as an option or as standard input.
    let text = if text.starts_with('-') { format!("./{text}") } else { text };
    // Quoting fails only for a NUL byte, which no path has.
    shlex::try_quote(&text).unwrap_or_default().into_owned()
}

/// Formats the `given` journal paths, which contain `segments`, as shell arguments.
pub(crate) fn journals(given: &[PathBuf], segments: &[PathBuf]) -> String {
    let shared = if given.len() > NAMED { shared(segments) } else { None };
    match shared {
        Some(folder) => quote(folder),
        None => given.iter().map(|path| quote(path)).collect::<Vec<_>>().join(" "),
    }
}

/// The parent directory that all segments share or, failing that, the grandparent directory.
fn shared(segments: &[PathBuf]) -> Option<&Path> {
    let folders: Vec<&Path> = segments.iter().filter_map(|segment| segment.parent()).collect();
    let above: Vec<&Path> = folders.iter().filter_map(|folder| folder.parent()).collect();
    let found = the_one(&folders).or_else(|| (above.len() == folders.len()).then(|| the_one(&above)).flatten())?;
    Some(if found.as_os_str().is_empty() { Path::new(".") } else { found })
}

/// The common value, if all paths are equal.
fn the_one<'a>(paths: &[&'a Path]) -> Option<&'a Path> {
    let first = *paths.first()?;
    paths.iter().all(|path| *path == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_quoted_and_never_looks_like_an_option() {
        let words =
            ["journals/p0", "last night", "it's", "-", "$HOME;", "", "größe.svg"].map(|path| quote(Path::new(path)));
        assert_eq!(words, ["journals/p0", "'last night'", r#""it's""#, "./-", "'$HOME;'", "''", "'größe.svg'"]);
    }

    #[test]
    fn many_journals_are_replaced_by_their_common_directory() {
        let paths = |names: &[&str]| names.iter().map(PathBuf::from).collect::<Vec<_>>();
        let files = paths(&["j/a/1", "j/b/2", "j/c/3", "j/d/4"]);
        assert_eq!(journals(&files[..3], &files[..3]), "j/a/1 j/b/2 j/c/3");
        assert_eq!(journals(&files, &files), "j");
        let beside = paths(&["1", "2", "3", "4 x"]);
        assert_eq!(journals(&beside, &beside), ".");
        let folders = paths(&["j/a", "j/b", "j/c", "j/d"]);
        assert_eq!(journals(&folders, &files), "j");
        let apart = paths(&["j/a/1", "k/b/2", "j/c/3", "j d/4"]);
        assert_eq!(journals(&apart, &apart), "j/a/1 k/b/2 j/c/3 'j d/4'");
    }
}
