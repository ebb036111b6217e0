//! The build script, which gives the build the name that journals record (`BUILD`).
//!
//! If the sources are not known to match a commit, the build is named by their hash instead, so that two builds with
//! one name always make the same decisions. A development build does not query git, so committing does not trigger a
//! rebuild. It also hashes only the crates that make and record decisions, so an edit elsewhere does not rebuild this
//! crate and everything above it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// Length of a build's name: a commit prefix, or `src` and a hash.
const SHORT: usize = 12;
/// The files that identify a build.
const SOURCES: [&str; 3] = ["src", "Cargo.toml", "Cargo.lock"];
/// The files that identify a development build.
const DECIDING_SOURCES: [&str; 7] =
    ["src/types", "src/engines", "src/cores", "src/router", "src/snapshots", "src/journal", "Cargo.lock"];

fn main() -> std::io::Result<()> {
    env::set_current_dir("../..")?;
    let root = env::current_dir()?;
    let is_dev = env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    let sources: &[&str] = if is_dev { &DECIDING_SOURCES } else { &SOURCES };
    for source in sources {
        println!("cargo::rerun-if-changed={}", root.join(source).display());
    }
    println!("cargo::rerun-if-env-changed=SEAM_COMMIT");
    let commit = env::var("SEAM_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = if is_dev { commit } else { commit.or_else(clean) };
    let name = match commit {
        Some(commit) => commit.chars().take(SHORT).collect(),
        None => format!("src{:09x}", hash(sources) >> 28),
    };
    println!("cargo::rustc-env=SEAM_COMMIT={name}");
    Ok(())
}

/// The checked-out commit, if the sources are unmodified.
fn clean() -> Option<String> {
    // Git writes this log on every checkout. Watch it only if it exists, or Cargo would rerun this script on every
    // build.
    if let Some(log) =
        git(&["rev-parse", "--path-format=absolute", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists())
    {
        println!("cargo::rerun-if-changed={log}");
    }
    // Ignore an enclosing repository: the workspace must be the repository's root.
    let top = git(&["rev-parse", "--show-toplevel"])?;
    let own = fs::canonicalize(top).ok()? == env::current_dir().ok()?.canonicalize().ok()?;
    let changed = git(&[&["status", "--porcelain", "--"][..], &SOURCES].concat())?;
    (own && changed.is_empty()).then(|| git(&["rev-parse", "HEAD"]))?
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

/// FNV-1a of the names and contents of the files below `sources`.
fn hash(sources: &[&str]) -> u64 {
    let mut files: Vec<PathBuf> = sources.iter().map(PathBuf::from).collect();
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    let mut add = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    };
    files.sort();
    while let Some(path) = files.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            let mut inside: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
            inside.sort();
            files.extend(inside);
        } else {
            add(path.to_string_lossy().as_bytes());
            add(&fs::read(&path).unwrap_or_default());
        }
    }
    hash
}
