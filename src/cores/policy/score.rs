//! Computes each candidate's Propagation Risk Score (PRS) and Failure Amplification Estimate (FAE).

use super::alternates::Alternates;
use super::candidate::Load;
use super::demand::Demand;
use super::rules::Rules;
use crate::health::Thresholds;

/// The dependence term of PRS for an idle candidate.
pub const DEPENDENCE_FLOOR: f64 = 0.25;
/// Below this GFS, FAE is 0.
pub const FAE_GFS_FLOOR: f64 = 0.01;
/// The lower bound of the divisor in the reference profile's FAE, which is the loss divided by the gray failure score
/// (GFS).
pub const FAE_GFS_DIVISOR: f64 = 0.05;
/// The FAE assumes that a failure affects a share of all work that is at least this factor times the host's
/// utilization.
pub const LOSS_PER_UTILIZATION: f64 = 0.25;
/// FAE's multiplier on the loss if no alternate is available.
pub const SOLE_ROUTE_SCARCITY: f64 = 2.5;
/// With `n` available alternates, FAE multiplies the loss by 1 + this / `n`.
pub const ALTERNATE_SCARCITY: f64 = 0.5;
/// FAE's multiplier on the loss for a release-path class.
pub const RELEASE_FACTOR: f64 = 2.0;

/// Propagation Risk Score in [0, 1]: how likely a fault here spreads to what depends on it.
#[must_use]
#[inline]
pub fn prs(effective_criticality: f64, severity: f64, load: &Load, alternates: &Alternates) -> f64 {
    let (exposure, dependence) = if alternates.sole_route() {
        (1.0, 1.0)
    } else {
        (1.0 / f64::from(alternates.available + 1), (DEPENDENCE_FLOOR + load.utilization).min(1.0))
    };
    (exposure * effective_criticality * dependence * severity).min(1.0)
}

/// Returns the Failure Amplification Estimate, in [0, `fae_max`]. It is based on the *loss*: the share of work that a
/// failure would affect, weighted by the class's criticality and by the scarcity of alternates.
///
/// The reference profile divides the loss by the GFS, so its estimate shrinks as the fault grows. The mesh profile
/// gives the loss itself, which never shrinks as GFS, load or scarcity grows.
#[must_use]
#[inline]
pub(super) fn fae(
    rules: &Rules<'_>,
    thresholds: &Thresholds,
    demand: &Demand,
    gfs: f64,
    load: &Load,
    alternates: &Alternates,
) -> f64 {
    if gfs < FAE_GFS_FLOOR {
        return 0.0;
    }
    let scarcity = if alternates.sole_route() {
        SOLE_ROUTE_SCARCITY
    } else {
        1.0 + ALTERNATE_SCARCITY / f64::from(alternates.available)
    };
    let share = f64::from(load.active_sessions) / thresholds.fae_cluster_scale;
    let exposed = share.max(LOSS_PER_UTILIZATION * load.utilization);
    let release = if demand.is_release_path { RELEASE_FACTOR } else { 1.0 };
    let loss = (exposed * scarcity * demand.effective_criticality * release).min(1.0);
    match rules.live {
        None => (loss / gfs.max(FAE_GFS_DIVISOR)).min(thresholds.fae_max),
        Some(_) => thresholds.fae_max * gfs.min(1.0) * loss,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use seam_types::model::{Capacity, Profile, Workload, builtin_workloads};

    use super::*;
    use crate::policy::decide::Terms;

    fn load(active_sessions: u32) -> Load {
        Load::of(&Capacity { active_sessions, max_capacity: 8, soft_fraction: 0.75 })
    }

    /// FAE of a class of this criticality.
    fn amplified(
        profile: Profile,
        criticality: f64,
        release: bool,
        gfs: f64,
        load: &Load,
        alternates: &Alternates,
    ) -> f64 {
        let thresholds = Thresholds::default();
        let base = builtin_workloads().remove(0);
        let workload = Workload { criticality, is_release_path: release, ..base };
        let demand = Demand::of(&Terms::new(profile, &thresholds, &workload));
        fae(&Rules::of(profile, &thresholds), &thresholds, &demand, gfs, load, alternates)
    }

    #[test]
    fn sole_route_has_full_exposure_and_dependence() {
        let alone = Alternates { total: 3, available: 0 };
        assert_eq!(prs(0.7, 0.2, &load(0), &alone), 0.7 * 0.2);
        let one_more = Alternates { total: 3, available: 1 };
        assert_eq!(prs(0.7, 0.2, &load(0), &one_more), 0.5 * 0.7 * 0.25 * 0.2);
        assert_eq!(prs(1.0, 1.0, &load(8), &one_more), 0.5);
    }

    #[test]
    fn amplification_is_zero_without_a_fault_and_never_above_its_limit() {
        let one = Alternates { total: 1, available: 1 };
        let reference = Profile::Reference;
        assert_eq!(amplified(reference, 0.7, false, 0.009, &load(4), &one), 0.0);
        let some = amplified(reference, 0.9, false, 0.2, &load(4), &one);
        assert!((some - 0.125 * 1.5 * 0.9 / 0.2).abs() < 1e-12, "{some}");
        assert_eq!(amplified(reference, 0.9, true, 0.2, &load(4), &one), 2.0 * some);
        let alone = Alternates { total: 0, available: 0 };
        assert_eq!(amplified(reference, 1.0, true, 0.01, &load(8), &alone), 10.0);
        let mesh = amplified(Profile::Mesh, 0.9, false, 0.2, &load(4), &one);
        assert!((mesh - 10.0 * 0.2 * 0.125 * 1.5 * 0.9).abs() < 1e-12, "{mesh}");
    }

    #[test]
    fn the_reference_lets_amplification_shrink_as_the_fault_grows() {
        let one = Alternates { total: 1, available: 1 };
        let at = |gfs| amplified(Profile::Reference, 0.7, false, gfs, &load(4), &one);
        assert!(at(0.6) < at(0.2));
    }

    proptest! {
        #[test]
        fn in_the_mesh_profile_amplification_never_shrinks_with_gfs_load_or_scarcity(
            gfs in (0.0..=1.0f64, 0.0..=1.0f64),
            active in (0..=8u32, 0..=8u32),
            available in (0..6u32, 0..6u32),
            criticality in 0.0..=1.0f64,
            release in any::<bool>(),
        ) {
            let at = |gfs: f64, active: u32, available: u32| {
                let alternates = Alternates { total: 6, available };
                amplified(Profile::Mesh, criticality, release, gfs, &load(active), &alternates)
            };
            let least = at(gfs.0.min(gfs.1), active.0.min(active.1), available.0.max(available.1));
            let most = at(gfs.0.max(gfs.1), active.0.max(active.1), available.0.min(available.1));
            prop_assert!(least <= most, "{} {}", least, most);
            prop_assert!((0.0..=10.0).contains(&most));
        }
    }
}
