//! Ranks the admissible candidates of a decision, by lexicographic comparison of a vector of keys.

use std::cmp::Ordering;

use seam_types::model::{PathState, Profile, coded};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::candidate::{Candidate, Load};
use super::demand::Demand;
use super::late::Late;
use super::round::round4;
use super::rules::{GFS_BAND, HEADROOM_FIRST_UP_TO, Rules, UTILIZATION_BAND, banded};
use super::tie;

/// The factor (2^32) that packs two values into the tie-break key. The key is the backend's position in the rail's
/// configuration times this factor, plus a 32-bit hash.
const TIES: f64 = 4_294_967_296.0;

/// Maximum number of keys in a rank.
pub const MAX_VECTOR: usize = 7;

coded!(
    /// The order of the keys by which admissible candidates are ranked.
    SelectionPolicy {
        /// Tolerant work: leave the healthy paths to other classes, then take the least loaded host.
        HeadroomFirst = "headroom_first",
        /// Critical work: the healthiest path, then the least loaded host.
        HealthFirst = "health_first",
        /// Other work: hosts below their soft limit first, then the healthier path.
        Balanced = "balanced",
    }
);

coded!(
    /// The reason that an admissible candidate lost to the chosen one: the first key in which their ranks differ.
    Skipped {
        /// Its path is healthy, and the class tolerates a degraded one.
        HealthySpared = "healthy_spared",
        /// It is soft saturated.
        SoftSaturated = "soft_saturated",
        /// More of its sessions are in use.
        HigherUtilization = "higher_utilization",
        /// Its state is more severe.
        HigherSeverity = "higher_severity",
        /// Its gray failure score is higher.
        HigherGfs = "higher_gfs",
        /// Fewer sessions remain.
        FewerRemaining = "fewer_remaining",
        /// It is a last resort: it was readmitted, its transfer would be late, or its engine is slow or silent.
        LastResort = "last_resort",
        /// Its time per token is well above its pool's median.
        SlowerTokens = "slower_tokens",
        /// Its host also granted a lease, but quoted a later completion; or the gateway's cost is higher there.
        SlowerQuote = "slower_quote",
        /// It tied, and lost on the tie-break hash.
        TieHash = "tie_hash",
        /// It tied, and comes later in the list.
        LaterInList = "later_in_list",
        /// It tied, and its backend comes later in the source's rail configuration.
        LaterBackend = "later_backend",
    }
);

impl SelectionPolicy {
    pub(super) fn of(rules: &Rules<'_>, demand: &Demand) -> Self {
        if demand.effective_criticality <= HEADROOM_FIRST_UP_TO {
            Self::HeadroomFirst
        } else if demand.effective_criticality >= rules.health_first_from || demand.is_release_path {
            Self::HealthFirst
        } else {
            Self::Balanced
        }
    }

    /// Returns the meaning of each key of this policy's ranks under `profile`, most significant first.
    #[must_use]
    pub fn keys(self, profile: Profile) -> &'static [Skipped] {
        use Skipped::{
            FewerRemaining, HealthySpared, HigherGfs, HigherSeverity, HigherUtilization, SlowerTokens, SoftSaturated,
            TieHash,
        };
        match (profile, self) {
            (Profile::Reference, Self::HeadroomFirst) => {
                &[HealthySpared, SoftSaturated, HigherUtilization, HigherSeverity, HigherGfs, FewerRemaining]
            }
            (Profile::Reference, Self::HealthFirst) => {
                &[HigherSeverity, HigherGfs, SoftSaturated, HigherUtilization, FewerRemaining]
            }
            (Profile::Reference, Self::Balanced) => {
                &[SoftSaturated, HigherSeverity, HigherUtilization, HigherGfs, FewerRemaining]
            }
            (Profile::Mesh, Self::HeadroomFirst) => {
                &[HealthySpared, SoftSaturated, HigherUtilization, SlowerTokens, HigherSeverity, HigherGfs, TieHash]
            }
            (Profile::Mesh, Self::HealthFirst) => {
                &[HigherSeverity, HigherGfs, SlowerTokens, SoftSaturated, HigherUtilization, TieHash]
            }
            (Profile::Mesh, Self::Balanced) => {
                &[SoftSaturated, HigherSeverity, SlowerTokens, HigherUtilization, HigherGfs, TieHash]
            }
        }
    }
}

/// A candidate's rank; the smaller vector is better. All ranks of one decision use the same policy.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rank {
    /// The policy, which defines the order of the keys.
    pub policy: SelectionPolicy,
    /// The profile, which defines the set of keys.
    pub profile: Profile,
    /// Ranks behind all others, because it was readmitted, its transfer would be late, or its engine is slow or silent.
    pub last_resort: bool,
    /// The keys.
    pub vector: SelectionVector,
    /// Set if it is a last resort because its transfer would be late.
    pub(super) late: Option<Late>,
}

impl Rank {
    /// Computes the rank of an admissible candidate. `tie` seeds the tie-break hash, which only the mesh profile uses.
    // Inlined so that it is built in place; a call would copy it twice.
    #[inline(always)]
    pub(super) fn of(policy: SelectionPolicy, rules: &Rules<'_>, candidate: &Candidate, load: &Load, tie: u64) -> Self {
        // Hash first, so that the call does not force other values out of registers.
        let hash = if rules.live.is_some() { tie::of_target(tie, &candidate.target) } else { 0 };
        // Severities have two decimals: there is nothing to round.
        let state = candidate.health.state;
        let severity = state.severity();
        let healthy = f64::from(u8::from(state == PathState::Healthy));
        let soft = f64::from(u8::from(load.soft_saturated));
        let (profile, values, len) = match &rules.live {
            None => {
                let utilization = round4(load.utilization);
                let gfs = round4(candidate.health.gfs);
                // Subtract from zero, because negating 0 would give -0.0.
                let fewest_remaining = 0.0 - f64::from(load.remaining);
                let (values, len) = match policy {
                    SelectionPolicy::HeadroomFirst => {
                        ([healthy, soft, utilization, severity, gfs, fewest_remaining, 0.0], 6)
                    }
                    SelectionPolicy::HealthFirst => ([severity, gfs, soft, utilization, fewest_remaining, 0.0, 0.0], 5),
                    SelectionPolicy::Balanced => ([soft, severity, utilization, gfs, fewest_remaining, 0.0, 0.0], 5),
                };
                (Profile::Reference, values, len)
            }
            Some(live) => {
                let utilization = match policy {
                    // This policy exists to preserve headroom, so utilization counts at any level.
                    SelectionPolicy::HeadroomFirst => banded(load.utilization, UTILIZATION_BAND),
                    SelectionPolicy::HealthFirst | SelectionPolicy::Balanced => live.ranked_load(load),
                };
                let gfs = banded(candidate.health.gfs, GFS_BAND);
                let slow = live.slowness(candidate.token_time_ratio);
                let tie = f64::from(candidate.backend_order) * TIES + f64::from(hash);
                let (values, len) = match policy {
                    SelectionPolicy::HeadroomFirst => ([healthy, soft, utilization, slow, severity, gfs, tie], 7),
                    SelectionPolicy::HealthFirst => ([severity, gfs, slow, soft, utilization, tie, 0.0], 6),
                    SelectionPolicy::Balanced => ([soft, severity, slow, utilization, gfs, tie, 0.0], 6),
                };
                (Profile::Mesh, values, len)
            }
        };
        let last_resort = rules.live.is_some() && candidate.engine_silent;
        Self { policy, profile, last_resort, vector: SelectionVector { values, len }, late: None }
    }

    /// Returns the first key in which this rank is worse than `chosen`.
    #[must_use]
    #[inline]
    pub fn behind(&self, chosen: &Self) -> Skipped {
        if self.last_resort && !chosen.last_resort {
            return Skipped::LastResort;
        }
        let Some((at, mine, theirs)) = first_difference(&self.vector.values, &chosen.vector.values) else {
            return Skipped::LaterInList;
        };
        match self.policy.keys(self.profile).get(at) {
            // Fast path: most candidates use the first backend.
            Some(Skipped::TieHash) if mine >= TIES && (mine / TIES) as u32 > (theirs / TIES) as u32 => {
                Skipped::LaterBackend
            }
            key => key.copied().unwrap_or(Skipped::LaterInList),
        }
    }

    /// Whether this rank equals `other` except for the tie-break.
    pub(super) fn ties_with(&self, other: &Self) -> bool {
        self.last_resort == other.last_resort && matches!(self.behind(other), Skipped::TieHash | Skipped::LaterInList)
    }

    /// Returns this rank as if the path's GFS were 0.
    pub(super) fn without_gfs(self) -> Self {
        self.without(&[Skipped::HigherGfs])
    }

    /// Returns this rank as if the host were idle.
    pub(super) fn without_load(self) -> Self {
        self.without(&[Skipped::SoftSaturated, Skipped::HigherUtilization])
    }

    fn without(mut self, keys: &[Skipped]) -> Self {
        let values = self.vector.values.iter_mut().zip(self.policy.keys(self.profile));
        values.filter(|(_, key)| keys.contains(key)).for_each(|(value, _)| *value = 0.0);
        self
    }

    #[inline]
    pub(super) fn compare(&self, other: &Self) -> Ordering {
        if self.last_resort != other.last_resort {
            return self.last_resort.cmp(&other.last_resort);
        }
        match first_difference(&self.vector.values, &other.vector.values) {
            None => Ordering::Equal,
            Some((_, mine, theirs)) if mine < theirs => Ordering::Less,
            Some(_) => Ordering::Greater,
        }
    }
}

/// Returns the index of the first differing key, and both values.
#[inline]
fn first_difference(left: &[f64; MAX_VECTOR], right: &[f64; MAX_VECTOR]) -> Option<(usize, f64, f64)> {
    (0..MAX_VECTOR).find_map(|at| Some((at, *left.get(at)?, *right.get(at)?)).filter(|(_, left, right)| left != right))
}

/// Compares lexicographically.
pub(super) fn lexical<const N: usize>(left: &[f64; N], right: &[f64; N]) -> Ordering {
    for (left, right) in left.iter().zip(right) {
        if left != right {
            return if left < right { Ordering::Less } else { Ordering::Greater };
        }
    }
    Ordering::Equal
}

/// Up to [`MAX_VECTOR`] keys, stored inline.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SelectionVector {
    values: [f64; MAX_VECTOR],
    len: u8,
}

impl SelectionVector {
    pub(super) const EMPTY: Self = Self { values: [0.0; MAX_VECTOR], len: 0 };

    /// Returns the keys.
    #[must_use]
    pub fn as_slice(&self) -> &[f64] {
        self.values.get(..usize::from(self.len)).unwrap_or(&self.values)
    }
}

impl Serialize for SelectionVector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_slice().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SelectionVector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let numbers = Vec::<f64>::deserialize(deserializer)?;
        let mut vector = Self::default();
        let Some(slots) = vector.values.get_mut(..numbers.len()) else {
            return Err(D::Error::invalid_length(numbers.len(), &"at most 7 numbers"));
        };
        slots.copy_from_slice(&numbers);
        vector.len = numbers.len() as u8;
        Ok(vector)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_severity_needs_rounding() {
        for state in PathState::ALL {
            assert_eq!(round4(state.severity()), state.severity());
        }
    }
}
