//! The build script, which records the commit (`seam::BUILD`) and the Cargo profile.
//!
//! If the sources are not known to match a commit, the build is named by their hash instead, so that two builds with
//! one name always make the same decisions. A development build does not query git, so committing does not trigger a
//! rebuild. It also ignores the two programs, which make no decisions, so editing them does not rebuild the library.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// Length of a build's name: a commit prefix, or `src` and a hash.
const SHORT: usize = 12;
/// The files that identify a build.
const SOURCES: [&str; 3] = ["src", "Cargo.toml", "Cargo.lock"];
const PROGRAMS: &str = "src/bin";

fn main() {
    let is_dev = env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    let watched = if is_dev { library_sources() } else { SOURCES.map(PathBuf::from).to_vec() };
    for source in watched {
        println!("cargo::rerun-if-changed={}", source.display());
    }
    println!("cargo::rerun-if-env-changed=SEAM_COMMIT");
    let commit = env::var("SEAM_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(packaged);
    let commit = if is_dev { commit } else { commit.or_else(clean) };
    let name = match commit {
        Some(commit) => commit.chars().take(SHORT).collect(),
        None => format!("src{:09x}", hash() >> 28),
    };
    println!("cargo::rustc-env=SEAM_COMMIT={name}");
    // `cfg(dev_profile)` marks an unoptimised build with overflow checks. `debug_assertions` cannot detect such a
    // build, because the dev profile disables them.
    println!("cargo::rustc-check-cfg=cfg(dev_profile)");
    if is_dev {
        println!("cargo::rustc-cfg=dev_profile");
    }
}

/// The commit that `cargo package` recorded, unless the sources were dirty.
fn packaged() -> Option<String> {
    let text = fs::read_to_string(".cargo_vcs_info.json").ok().filter(|text| !text.contains("\"dirty\""))?;
    let (_, rest) = text.split_once("\"sha1\": \"")?;
    rest.split_once('"').map(|(commit, _)| commit.to_owned())
}

/// The checked-out commit, if the sources are unmodified.
fn clean() -> Option<String> {
    // Git writes this log on every checkout. Watch it only if it exists, or Cargo would rerun this script on every
    // build.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists()) {
        println!("cargo::rerun-if-changed={log}");
    }
    // Ignore an enclosing repository: the package directory must be the repository's root.
    let top = git(&["rev-parse", "--show-toplevel"])?;
    let own = fs::canonicalize(top).ok()? == env::current_dir().ok()?.canonicalize().ok()?;
    let changed = git(&[&["status", "--porcelain", "--"][..], &SOURCES].concat())?;
    (own && changed.is_empty()).then(|| git(&["rev-parse", "HEAD"]))?
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

/// The library's source paths: the Cargo files, and every entry of `src` except the programs' directory.
fn library_sources() -> Vec<PathBuf> {
    let [src, others @ ..] = SOURCES;
    let inside = fs::read_dir(src).into_iter().flatten().flatten().map(|entry| entry.path());
    inside.filter(|path| path != Path::new(PROGRAMS)).chain(others.map(PathBuf::from)).collect()
}

/// FNV-1a of the names and contents of the library's sources.
fn hash() -> u64 {
    let mut files = library_sources();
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
