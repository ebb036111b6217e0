//! Formats the mesh's findings: each is one line, with its evidence and advice below it.

use seam_findings::{Finding, Level, Overview};
use seam_types::diagnosis::Diagnosis;
use seam_types::model::NodeName;

use crate::paint::one_line;

/// A finding's line, and the lines below it.
pub(crate) struct Shown {
    pub(crate) level: Level,
    pub(crate) line: String,
    pub(crate) details: String,
}

/// Returns the finding that the headline reports, if any, and the formatted text of all other findings.
pub(crate) fn first_and_others(mesh: &Overview) -> (Option<Shown>, String) {
    let mut first = None;
    let mut others = String::new();
    for finding in &mesh.findings {
        let shown = Shown::of(finding);
        if finding.text == mesh.headline {
            first = Some(shown);
        } else {
            others += &shown.listed();
        }
    }
    (first, others)
}

/// The faults that raise no alert because `host` is drained.
pub(crate) fn faults_of_drained(mesh: &Overview, host: &NodeName) -> impl Iterator<Item = String> {
    mesh.findings.iter().filter(|it| it.diagnosis.fault.drained.contains(host)).map(|it| one_line(&it.diagnosis.line))
}

/// Whether a note or an answer only repeats a finding.
pub(crate) fn repeats_a_finding(mesh: &Overview, text: &str) -> bool {
    mesh.findings
        .iter()
        .any(|it| text.contains(&it.text) || it.text.ends_with(text) || text.starts_with(&it.diagnosis.line))
}

impl Shown {
    fn of(finding: &Finding) -> Self {
        let Diagnosis { line, evidence, advice, .. } = &finding.diagnosis;
        let mut details = String::new();
        for (label, text) in [("Evidence", evidence), ("Action", advice)] {
            if !text.is_empty() {
                details += &format!("  {label}: {}\n", one_line(text));
            }
        }
        details.extend(finding.next.iter().map(|next| format!("  Next: {}\n", next.command())));
        Self { level: finding.level, line: one_line(line), details }
    }

    pub(crate) fn listed(&self) -> String {
        format!("{}: {}\n{}", self.level, self.line, self.details)
    }
}
