//! Formats the mesh's findings: each is one line, with its evidence and advice below it.

use std::collections::BTreeMap;

use seam_findings::{Finding, Level, Overview};
use seam_types::diagnosis::Diagnosis;
use seam_types::model::NodeName;
use serde::Deserialize;

use crate::paint::one_line;

/// The response of `GET /v1/mesh`.
#[derive(Deserialize)]
pub(crate) struct Diagnosed {
    #[serde(flatten)]
    pub(crate) mesh: Overview,
    /// One diagnosis for each finding.
    #[serde(default)]
    diagnoses: Vec<Diagnosis>,
    #[serde(default)]
    pub(crate) is_watching: bool,
    #[serde(default)]
    pub(crate) kv_network: BTreeMap<NodeName, String>,
}

/// A finding's line, and the lines below it.
pub(crate) struct Shown {
    pub(crate) level: Level,
    pub(crate) line: String,
    pub(crate) details: String,
}

impl Diagnosed {
    /// Returns the finding that the headline reports, if any, and the formatted text of all other findings.
    pub(crate) fn findings(&self) -> (Option<Shown>, String) {
        let mut first = None;
        let mut others = String::new();
        for (at, finding) in self.mesh.findings.iter().enumerate() {
            let shown = Shown::of(finding, self.diagnoses.get(at));
            if finding.text == self.mesh.headline {
                first = Some(shown);
            } else {
                others += &shown.listed();
            }
        }
        (first, others)
    }

    /// The faults that raise no alert because `host` is drained.
    pub(crate) fn faults_of_drained(&self, host: &NodeName) -> impl Iterator<Item = String> {
        self.diagnoses.iter().filter(|it| it.drained.contains(host)).map(|it| one_line(&it.line))
    }

    /// Whether a note or an answer only repeats a finding.
    pub(crate) fn is_repeated_by(&self, text: &str) -> bool {
        self.mesh.findings.iter().any(|it| text.contains(&it.text) || it.text.ends_with(text))
            || self.diagnoses.iter().any(|it| text.starts_with(&it.line))
    }
}

impl Shown {
    fn of(finding: &Finding, diagnosis: Option<&Diagnosis>) -> Self {
        let mut details = String::new();
        for (label, text) in diagnosis.iter().flat_map(|it| [("Evidence", &it.evidence), ("Action", &it.advice)]) {
            if !text.is_empty() {
                details += &format!("  {label}: {}\n", one_line(text));
            }
        }
        details.extend(finding.next.iter().map(|next| format!("  Next: {}\n", next.command())));
        Self { level: finding.level, line: one_line(diagnosis.map_or(&finding.text, |it| &it.line)), details }
    }

    pub(crate) fn listed(&self) -> String {
        format!("{}: {}\n{}", self.level, self.line, self.details)
    }
}
