//! The JSON of an overview's findings: the list `findings`, and the list `diagnoses` in the same order.

use std::borrow::Cow;

use seam_types::diagnosis::Diagnosis;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Finding;

#[derive(Serialize, Deserialize)]
struct Lists<'a> {
    findings: Cow<'a, [Finding]>,
    diagnoses: Vec<Cow<'a, Diagnosis>>,
}

pub(crate) fn serialize<S: Serializer>(findings: &[Finding], serializer: S) -> Result<S::Ok, S::Error> {
    let diagnoses = findings.iter().map(|finding| Cow::Borrowed(&finding.diagnosis)).collect();
    Lists { findings: findings.into(), diagnoses }.serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Finding>, D::Error> {
    let Lists { findings, diagnoses } = Lists::deserialize(deserializer)?;
    let mut findings = findings.into_owned();
    for (finding, diagnosis) in findings.iter_mut().zip(diagnoses) {
        finding.diagnosis = diagnosis.into_owned();
    }
    Ok(findings)
}
