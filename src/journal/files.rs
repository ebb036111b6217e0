//! Segment file names, and listing the segments of a directory.

use std::io;
use std::path::{Path, PathBuf};

use seam_types::model::{Generation, NodeName};

/// The file extension of a segment.
pub const EXTENSION: &str = "journal";

/// A segment, as its file name identifies it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    /// The node's name.
    pub node: NodeName,
    /// The incarnation.
    pub generation: Generation,
    /// The segment's number in that incarnation.
    pub number: u64,
    /// The file's path.
    pub path: PathBuf,
}

/// The name of a segment's file: the node, its generation, the segment's number.
#[must_use]
pub fn segment_name(node: &NodeName, generation: Generation, number: u64) -> String {
    format!("{node}-{generation}-{number:06}.{EXTENSION}")
}

/// The segments in a directory, sorted by node, incarnation and number. Other file names are ignored.
///
/// # Errors
/// The directory cannot be read.
pub fn list(dir: &Path) -> io::Result<Vec<Segment>> {
    let mut segments = Vec::new();
    for entry in dir.read_dir()? {
        segments.extend(named(entry?.path()));
    }
    segments.sort();
    Ok(segments)
}

/// Parses a segment's file name, or returns `None` if it is not one.
#[must_use]
pub fn named(path: PathBuf) -> Option<Segment> {
    parse_name(path, EXTENSION)
}

pub(super) fn parse_name(path: PathBuf, extension: &str) -> Option<Segment> {
    if path.extension()? != extension {
        return None;
    }
    let (rest, number) = path.file_stem()?.to_str()?.rsplit_once('-')?;
    let (node, generation) = rest.rsplit_once('-')?;
    let node = NodeName::new(node).ok()?;
    let generation = generation.parse().ok()?;
    let number = number.parse().ok()?;
    Some(Segment { node, generation, number, path })
}
