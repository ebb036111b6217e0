//! Builds the evaluation's files under `outputs/`, and writes them atomically.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use seam_types::model::Profile;
use serde::Serialize;

use super::chart::ChartError;
use super::episode::BadEpisode;
use super::experiments::{self, Report};
use super::history::{self, Histories};
use super::scenario::{self, ScenarioName};
use super::summary;
use crate::replay::ReplayError;

/// One output file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Artifact {
    /// The path relative to the output directory, with forward slashes.
    pub path: String,
    /// The file's content.
    pub text: String,
}

impl Artifact {
    pub(super) fn new(path: impl Into<String>, text: String) -> Self {
        Self { path: path.into(), text }
    }

    pub(super) fn json(path: impl Into<String>, value: &impl Serialize) -> Result<Self, EvalError> {
        let text = serde_json::to_string_pretty(value).map_err(std::io::Error::from)?;
        Ok(Self::new(path, text + "\n"))
    }
}

/// An error while producing the evaluation.
#[derive(Debug, thiserror::Error)]
pub enum EvalError {
    /// An episode is invalid.
    #[error(transparent)]
    Episode(#[from] BadEpisode),
    /// A chart cannot be drawn.
    #[error("failed to draw a chart: {0}")]
    Chart(#[from] ChartError),
    /// A trace cannot be replayed.
    #[error(transparent)]
    Replay(#[from] ReplayError),
    /// A file cannot be written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// The result of writing a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The file did not exist.
    New,
    /// The file existed with different content.
    Changed,
    /// The file existed with the same content.
    Same,
}

impl Written {
    /// The label shown to the user.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Changed => "changed",
            Self::Same => "same",
        }
    }
}

/// The two profiles that are evaluated. The first, `reference`, has the rules of the published prototype.
pub const PROFILES: [Profile; 2] = [Profile::Reference, Profile::Mesh];

/// Runs the experiments under each of `profiles`, and returns their reports.
///
/// # Errors
/// An episode is invalid.
pub fn reports(profiles: &[Profile]) -> Result<Vec<(Profile, Report)>, EvalError> {
    profiles.iter().map(|profile| Ok((*profile, experiments::run(*profile)?))).collect()
}

/// Renders each experiment as JSON, CSV and SVG.
///
/// # Errors
/// A table or a chart cannot be made.
pub fn of_experiments(reports: &[(Profile, Report)]) -> Result<Vec<Artifact>, EvalError> {
    let mut artifacts = Vec::new();
    for (sheet, chart) in experiments::sheets(reports).into_iter().zip(experiments::charts(reports)?) {
        let by_profile: BTreeMap<&str, serde_json::Value> = reports
            .iter()
            .map(|(profile, report)| {
                let mut all = serde_json::to_value(report)?;
                Ok((profile.as_str(), all.get_mut(sheet.name).map(serde_json::Value::take).unwrap_or_default()))
            })
            .collect::<Result<_, serde_json::Error>>()
            .map_err(std::io::Error::from)?;
        artifacts.push(Artifact::json(format!("experiments/{}.json", sheet.name), &by_profile)?);
        artifacts.push(Artifact::new(format!("experiments/{}.csv", sheet.name), sheet.to_csv()?));
        artifacts.push(Artifact::new(format!("experiments/{}.svg", sheet.name), chart));
    }
    Ok(artifacts)
}

/// Every file of the evaluation, sorted by path.
///
/// # Errors
/// One of them cannot be made.
pub fn all() -> Result<Vec<Artifact>, EvalError> {
    let reports = reports(&PROFILES)?;
    let histories = Histories::published()?;
    let mut artifacts = of_experiments(&reports)?;
    artifacts.extend(history::artifacts(&histories)?);
    for scenario in scenario::published() {
        if matches!(scenario.name, ScenarioName::E | ScenarioName::F) {
            let name = scenario.name.as_str().to_lowercase();
            let trace = scenario::decision_trace(&scenario, scenario::DEFAULT_SEED);
            artifacts.push(Artifact::new(format!("scenarios/scenario-{name}.jsonl"), trace));
        }
    }
    artifacts.push(Artifact::new("scenarios/scenarios.json", scenario::scenarios_json(scenario::DEFAULT_SEED)));
    artifacts.push(Artifact::new("summary.md", summary::markdown(&reports, &histories)));
    artifacts.sort_by(|left, right| left.path.cmp(&right.path));
    Ok(artifacts)
}

/// An error writing an output file.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", path.display())]
pub struct WriteError {
    /// The file.
    pub path: PathBuf,
    /// The I/O error.
    pub source: std::io::Error,
}

/// Writes `artifacts` under the directory `folder`, each atomically. Unchanged files are left alone, and nothing is
/// written unless every destination passes a check first.
///
/// # Errors
/// Names the file that cannot be written.
pub fn write(folder: &Path, artifacts: &[Artifact]) -> Result<Vec<Written>, WriteError> {
    let named = |artifact: &Artifact, source| WriteError { path: folder.join(&artifact.path), source };
    let before = artifacts.iter().map(|artifact| {
        let path = folder.join(&artifact.path);
        std::fs::create_dir_all(path.parent().unwrap_or(folder)).map_err(|error| named(artifact, error))?;
        match std::fs::read(&path) {
            Ok(bytes) if bytes == artifact.text.as_bytes() => Ok(Written::Same),
            Ok(_) => Ok(Written::Changed),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Written::New),
            Err(error) => Err(named(artifact, error)),
        }
    });
    let before: Vec<Written> = before.collect::<Result<_, _>>()?;
    for (artifact, before) in artifacts.iter().zip(&before) {
        if *before != Written::Same {
            write_atomically(&folder.join(&artifact.path), artifact.text.as_bytes())
                .map_err(|error| named(artifact, error))?;
        }
    }
    Ok(before)
}

/// Writes a file atomically, by renaming a temporary one.
fn write_atomically(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let folder = path.parent().unwrap_or(Path::new("."));
    let mut file = tempfile::Builder::new().prefix(".seam-").permissions(readable()).tempfile_in(folder)?;
    file.write_all(bytes)?;
    file.persist(path)?;
    Ok(())
}

/// Temporary files are private by default, but outputs must be world-readable.
fn readable() -> std::fs::Permissions {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::Permissions::from_mode(0o644)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_files_are_kept_and_changed_ones_replaced_atomically() {
        let folder = tempfile::tempdir().unwrap();
        let artifacts = |text: &str| [Artifact::new("a/b.txt", text.to_owned())];
        for (text, expected) in [("one", Written::New), ("one", Written::Same), ("two", Written::Changed)] {
            assert_eq!(write(folder.path(), &artifacts(text)).unwrap(), [expected]);
            assert_eq!(std::fs::read_to_string(folder.path().join("a/b.txt")).unwrap(), text);
        }
        assert_eq!(std::fs::read_dir(folder.path().join("a")).unwrap().count(), 1, "no temporary file should remain");
        let error = write(&folder.path().join("a/b.txt"), &artifacts("x")).unwrap_err();
        assert!(error.to_string().contains("a/b.txt"), "{error}");

        // If one destination is blocked, none of the others is written.
        std::fs::create_dir(folder.path().join("taken")).unwrap();
        let two = ["new.txt", "taken"].map(|name| Artifact::new(name, "x".to_owned()));
        let error = write(folder.path(), &two).unwrap_err();
        assert_eq!(error.path, folder.path().join("taken"));
        assert!(!folder.path().join("new.txt").exists());
    }
}
