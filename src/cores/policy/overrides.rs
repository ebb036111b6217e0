//! Operator overrides, which replace the measured state of a path, or of all paths to a host, in decisions. They are
//! journaled, bounded in number, and expire, so that none is forgotten.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use seam_types::core::Mono;
use seam_types::model::{InvalidName, NodeName, PathId, PathState};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum number of active overrides.
pub const MAX_OVERRIDES: usize = 1_024;
/// Maximum TTL of an override, in milliseconds: one week.
pub const MAX_OVERRIDE_TTL_MS: u64 = 7 * 24 * 3_600_000;

/// The path or host that an override applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OverrideTarget {
    /// One path, written `source>destination/rail/backend`.
    Path(PathId),
    /// Every path to one host, written as its name.
    Node(NodeName),
}

impl fmt::Display for OverrideTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => path.fmt(f),
            Self::Node(node) => node.fmt(f),
        }
    }
}

impl FromStr for OverrideTarget {
    type Err = InvalidName;
    fn from_str(text: &str) -> Result<Self, InvalidName> {
        if text.contains('>') { text.parse().map(Self::Path) } else { text.parse().map(Self::Node) }
    }
}

impl Serialize for OverrideTarget {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for OverrideTarget {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// An operator's override of a path state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Override {
    /// The path or host that it applies to.
    pub target: OverrideTarget,
    /// The state that decisions read instead of the measured one.
    pub state: PathState,
    /// The reason that the operator gave.
    pub reason: String,
}

/// The active overrides.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Overrides {
    /// The state, reason and expiry for each target.
    held: BTreeMap<OverrideTarget, (PathState, String, Mono)>,
}

impl Overrides {
    /// Lists the overrides, each with its remaining milliseconds at `now`.
    pub fn list(&self, now: Mono) -> impl Iterator<Item = (Override, u64)> {
        self.held.iter().map(move |(target, (state, reason, until))| {
            let entry = Override { target: target.clone(), state: *state, reason: reason.clone() };
            (entry, until.ms_since(now))
        })
    }

    /// Sets an override, replacing any earlier one on the same target. Returns false if the table is full.
    pub(super) fn set(&mut self, entry: Override, until: Mono) -> bool {
        if self.held.len() >= MAX_OVERRIDES && !self.held.contains_key(&entry.target) {
            return false;
        }
        self.held.insert(entry.target, (entry.state, entry.reason, until));
        true
    }

    /// Withdraws an override; true if there was one.
    pub(super) fn withdraw(&mut self, target: &OverrideTarget) -> bool {
        self.held.remove(target).is_some()
    }

    /// Returns the override that applies to a path, with its remaining milliseconds.
    #[must_use]
    pub fn on(&self, path: &PathId, now: Mono) -> Option<(Override, u64)> {
        let (target, (state, reason, until)) = self.find(path)?;
        Some((Override { target: target.clone(), state: *state, reason: reason.clone() }, until.ms_since(now)))
    }

    /// The state that decisions read for a path.
    pub(super) fn of(&self, path: &PathId) -> Option<PathState> {
        self.find(path).map(|(_, (state, ..))| *state)
    }

    /// Whether an override keeps some class off a path to this host.
    pub(super) fn restricts(&self, host: &NodeName) -> bool {
        self.held.iter().any(|(target, (state, ..))| {
            let (OverrideTarget::Path(PathId { destination: to, .. }) | OverrideTarget::Node(to)) = target;
            to == host && *state != PathState::Healthy
        })
    }

    /// Finds the override on a path, or else the one on its destination.
    fn find(&self, path: &PathId) -> Option<(&OverrideTarget, &(PathState, String, Mono))> {
        if self.held.is_empty() {
            return None;
        }
        let on_path = self.held.get_key_value(&OverrideTarget::Path(path.clone()));
        on_path.or_else(|| self.held.get_key_value(&OverrideTarget::Node(path.destination.clone())))
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        self.held.values().map(|(_, _, until)| *until).min()
    }

    /// Removes expired overrides and returns their targets.
    pub(super) fn expire(&mut self, now: Mono) -> Vec<OverrideTarget> {
        let expired: Vec<_> =
            self.held.iter().filter(|(_, (_, _, until))| *until <= now).map(|(target, _)| target.clone()).collect();
        expired.iter().for_each(|target| {
            self.held.remove(target);
        });
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn override_of(target: &str, state: PathState) -> Override {
        Override { target: target.parse().unwrap(), state, reason: "maintenance".to_owned() }
    }

    #[test]
    fn path_override_beats_host_override_and_both_expire() {
        let mut overrides = Overrides::default();
        let path: PathId = "p0>d0/r0/quic".parse().unwrap();
        assert_eq!(overrides.of(&path), None);
        assert!(overrides.set(override_of("d0", PathState::Quarantined), Mono(20)));
        assert_eq!(overrides.of(&path), Some(PathState::Quarantined));
        assert!(overrides.set(override_of("p0>d0/r0/quic", PathState::Healthy), Mono(10)));
        assert_eq!(overrides.of(&path), Some(PathState::Healthy));
        assert_eq!(overrides.deadline(), Some(Mono(10)));
        assert_eq!(overrides.expire(Mono(10)), [OverrideTarget::Path(path.clone())]);
        assert_eq!(overrides.of(&path), Some(PathState::Quarantined));
        assert!(overrides.withdraw(&"d0".parse().unwrap()));
        assert_eq!((overrides.of(&path), overrides.deadline()), (None, None));
    }

    #[test]
    fn the_table_is_bounded_and_a_known_target_can_always_be_changed() {
        let mut overrides = Overrides::default();
        for index in 0..MAX_OVERRIDES {
            assert!(overrides.set(override_of(&format!("d{index}"), PathState::Restored), Mono(1)));
        }
        assert!(!overrides.set(override_of("one-more", PathState::Restored), Mono(1)));
        assert!(overrides.set(override_of("d0", PathState::Healthy), Mono(1)));
    }

    #[test]
    fn target_round_trips_and_invalid_text_is_rejected() {
        for text in ["d0", "p0>d0/r0/quic"] {
            assert_eq!(text.parse::<OverrideTarget>().unwrap().to_string(), text);
        }
        assert!("p0>d0".parse::<OverrideTarget>().is_err());
        assert!("a b".parse::<OverrideTarget>().is_err());
    }
}
