//! The per-candidate result of a decision: scores, verdict and rank.

use super::alternates::Alternates;
use super::candidate::{Load, Verdict};
use super::select::Rank;

/// The scores, verdict and rank of one candidate in one decision.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Assessment {
    /// Propagation Risk Score in [0, 1], unrounded.
    pub prs: f64,
    /// Failure Amplification Estimate, unrounded.
    pub fae: f64,
    /// The admission verdict.
    pub verdict: Verdict,
    /// The host's session load.
    pub load: Load,
    /// The other candidates.
    pub alternates: Alternates,
    /// The rank among admissible candidates; `None` if it is not admissible.
    pub rank: Option<Rank>,
}
