//! Starts agents with journals, and checks what they have written.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use seam_journal::{Entry, Said};
use seam_lab::replay::journal::{History, Life, LifeReport, SegmentFile, What};
use seam_types::model::RequestId;
use serde_json::Value;

use crate::load::Load;
use crate::support::process::{Process, Setup, Site};

const TRANSFERS: &str = "[transfer]\nlease_ttl = \"1s\"\nbudget = \"2s\"\nfence_max = \"1s\"\n";

/// Starts an agent and registers it with the load generator. Its journal has small segments, so that they rotate often.
pub(crate) async fn start_host(site: &Site, load: &Load, name: &str, setup: Setup<'_>) -> Process {
    let more = format!("{TRANSFERS}[journal]\ndir = \"{}\"\nsegment_size = \"64KiB\"\n", folder(site, name).display());
    let host = site.start(name, Setup { more: &more, ..setup }).await;
    load.register(&host);
    host
}

pub(crate) fn folder(site: &Site, name: &str) -> PathBuf {
    site.path().join(format!("{name}-journal"))
}

/// Replays segments of one incarnation; the outputs must be identical to the end.
pub(crate) fn verify_segments(segments: &[SegmentFile]) -> LifeReport {
    let files: Vec<&Path> = segments.iter().map(|segment| &*segment.path).collect();
    let mut report = History::open(&files).unwrap().verify(|_| {});
    assert!(report.is_identical(), "{report:#?}");
    assert_eq!(report.lives.len(), 1);
    report.lives.remove(0)
}

/// Checks that a replay can start at any later segment, by replaying it together with the next one. Returns the
/// number of starting points.
pub(crate) fn verify_from_each_segment(dir: &Path) -> usize {
    let history = History::open(&[dir]).unwrap();
    let mut starts = 0;
    for incarnation in history.lives() {
        let count = incarnation.segments.len();
        for from in 1..count {
            verify_segments(&incarnation.segments[from..count.min(from + 2)]);
            starts += 1;
        }
    }
    starts
}

/// A summary of one incarnation's journal.
pub(crate) struct Summary {
    /// When its last entry was written, in milliseconds since the Unix epoch.
    pub(crate) last_ms: u64,
    /// The requests that it decided.
    pub(crate) decided: Vec<RequestId>,
}

pub(crate) fn summarize(incarnation: &Life) -> Summary {
    let mut summary = Summary { last_ms: 0, decided: Vec::new() };
    for item in incarnation.items() {
        let What::Entry(entry) = item.what else { continue };
        if let Some(now) = entry.now() {
            summary.last_ms = summary.last_ms.max(now.wall_ms);
        }
        let Entry::Turn(turn) = entry else { continue };
        for output in turn.said {
            if let Said::Decided(record) = output {
                summary.decided.extend(record.request_id.clone());
            }
        }
    }
    summary
}

/// Runs `seamctl replay` with `--json`, and returns the exit code and output.
pub(crate) fn seamctl_replay(arguments: &[&str]) -> (Option<i32>, Value) {
    let Output { status, stdout, stderr } =
        Command::new(env!("CARGO_BIN_EXE_seamctl")).arg("replay").args(arguments).arg("--json").output().unwrap();
    let parsed = serde_json::from_slice(&stdout);
    let Ok(report) = parsed else { panic!("{arguments:?}: {status}\n{}", String::from_utf8_lossy(&stderr)) };
    (status.code(), report)
}
