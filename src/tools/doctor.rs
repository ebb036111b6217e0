//! The preflight checks of `seamctl doctor`: whether this host and its engine can run a configuration. Each finding is
//! one line, with a remedy for problems. The checks change no settings and leave nothing open.

pub mod configured;
pub mod engine;
mod host;

use std::path::{Path, PathBuf};

use seam_config::Config;

use serde::Serialize;

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The check passed, or does not apply.
    Ok,
    /// The agent works, but is degraded or will fail later.
    Warn,
    /// An agent with this configuration fails to start, or runs without one of its parts.
    Fail,
}

impl Verdict {
    /// The verdict as it is printed.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "fail",
        }
    }
}

/// The result of one check, with its details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The subject of the check.
    pub what: String,
    /// The verdict.
    pub verdict: Verdict,
    /// The state that the check found.
    pub found: String,
    /// The remedy, unless the verdict is `Ok`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl Finding {
    fn ok(what: &str, found: impl Into<String>) -> Self {
        Self { what: what.to_owned(), verdict: Verdict::Ok, found: found.into(), remedy: None }
    }

    fn warn(what: &str, found: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.to_owned(), verdict: Verdict::Warn, found: found.into(), remedy: Some(remedy.into()) }
    }

    fn fail(what: &str, found: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.to_owned(), verdict: Verdict::Fail, found: found.into(), remedy: Some(remedy.into()) }
    }
}

/// Access to `/proc` and `/sys`, under a root that tests replace.
#[derive(Clone, Debug)]
struct Kernel {
    root: PathBuf,
}

impl Kernel {
    /// A file's trimmed contents; `None` if it cannot be read.
    fn text(&self, path: impl AsRef<Path>) -> Option<String> {
        let text = std::fs::read_to_string(self.root.join(path)).ok()?;
        Some(text.trim().to_owned())
    }
}

/// Checks this host and, if given, the resources that a configuration needs.
#[must_use]
pub fn examine(config: Option<&Config>) -> Vec<Finding> {
    let kernel = Kernel { root: PathBuf::from("/") };
    let mut findings = host::examine(&kernel, config);
    if let Some(config) = config {
        findings.extend(configured::examine(config));
    }
    findings
}
