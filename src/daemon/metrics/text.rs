//! Helpers for the metrics that are rendered without the exporter.

use std::fmt::Write as _;

use super::definitions::DEFINITIONS;

pub(super) fn describe(text: &mut String, name: &str, kind: &str) {
    let help = DEFINITIONS.iter().find(|definition| definition.name == name).map_or("", |definition| definition.help);
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

pub(super) fn escape(label: &str) -> String {
    label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
