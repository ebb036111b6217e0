//! `replay --config`: loads a policy table and reports how it differs from the defaults.

use std::fmt::Write as _;

use seam_config::{PolicyConfig, PolicyText, Said};
use seam_cores::health::Thresholds;
use seam_cores::health::score::ThresholdField;
use seam_lab::replay::routing::ClassChanges;
use seam_types::model::Profile;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use super::Replay;
use crate::exit::Failure;

/// The `policy` table of a configuration.
pub(super) struct Rules {
    /// The profile from `--profile` if given, otherwise from the file.
    pub(super) profile: Profile,
    pub(super) policy: PolicyConfig,
    /// The keys that the file sets explicitly. `None` unless the file contains only the `policy` table.
    pub(super) said: Option<Said>,
    pub(super) classes: ClassChanges,
}

/// The description of `--config` in a replay's report.
#[derive(Serialize)]
pub(super) struct Named {
    file: String,
    /// The thresholds that differ from the defaults of the profile in use.
    #[serde(serialize_with = "as_map")]
    thresholds_changed: Vec<Changed>,
}

/// A threshold that differs from its default.
struct Changed {
    name: &'static str,
    default: f64,
    found: f64,
}

/// A report and the configuration that it came from, if one was given.
#[derive(Serialize)]
pub(super) struct With<'a, T> {
    pub(super) config: Option<&'a Named>,
    #[serde(flatten)]
    pub(super) report: &'a T,
}

/// Loads the file of `--config`, if given.
pub(super) fn load(replay: &Replay) -> Result<Option<Rules>, Failure> {
    let Some(file) = &replay.config else { return Ok(None) };
    let text = PolicyConfig::load(file).map_err(|error| Failure::usage(anyhow::anyhow!("--config {error}")))?;
    let profile = replay.profile.unwrap_or(text.policy.profile);
    let classes = ClassChanges::of(&text);
    let PolicyText { policy, said, .. } = text.under(profile);
    Ok(Some(Rules { profile, policy, said, classes }))
}

impl Rules {
    /// Describes these rules for the report.
    pub(super) fn named(&self, replay: &Replay) -> Named {
        let file = replay.config.as_ref().map(|file| file.display().to_string()).unwrap_or_default();
        let defaults = Thresholds::of(self.profile);
        let fields = ThresholdField::ALL.iter().map(|field| Changed {
            name: field.name,
            default: field.get(&defaults),
            found: field.get(&self.policy.thresholds),
        });
        Named { file, thresholds_changed: fields.filter(|changed| changed.found != changed.default).collect() }
    }
}

impl Named {
    /// Formats the file's name, and a line for each threshold that differs.
    pub(super) fn text(&self, profile: Profile) -> String {
        let mut text = format!("Rules: --config {}, ", self.file);
        text.push_str(match self.thresholds_changed.len() {
            0 => "with the thresholds of the profile.\n",
            _ => "which changes these thresholds of the profile:\n",
        });
        for Changed { name, default, found } in &self.thresholds_changed {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "  {name} {found} ({default} in {profile})");
        }
        text
    }
}

fn as_map<S: Serializer>(changed: &[Changed], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Values {
        default: f64,
        found: f64,
    }
    let mut map = serializer.serialize_map(Some(changed.len()))?;
    for Changed { name, default, found } in changed {
        map.serialize_entry(name, &Values { default: *default, found: *found })?;
    }
    map.end()
}
