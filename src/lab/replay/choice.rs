//! The form in which traces, journals and routing logs hand their requests to [`Policies`](super::policies::Policies).

use std::borrow::Cow;

use seam_cores::policy::decide::Load;
use seam_sim::baselines::{Choosable, Policy, Sight};
use seam_types::model::{PathState, WorkloadName};
use serde::Serialize;

/// The source of a choice: one row of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Chooser {
    /// The final recorded decision, made after the decode hosts had answered the lease requests.
    Recorded,
    /// Seam's first choice under the recorded rules.
    Seam,
    /// Seam's first choice under the changed rules.
    Changed,
    /// A baseline policy.
    #[serde(untagged)]
    Rival(Policy),
}

/// One request that needs a path. `P` is the type by which its source identifies a path.
pub(super) struct Choice<'a, P> {
    /// The arrival time in milliseconds, on any clock.
    pub(super) at_ms: f64,
    /// `None` if the input is not reported by class.
    pub(super) class: Option<&'a WorkloadName>,
    pub(super) is_strict: bool,
    pub(super) prefix_blocks: Option<&'a [u64]>,
    pub(super) candidates: &'a [Candidate<'a, P>],
    /// Set if a baseline chooses twice: first a prefill endpoint among `candidates`, and then one of the paths that
    /// this function returns for it.
    pub(super) paths_from: Option<PathsFrom<'a, P>>,
    /// What Seam has chosen: as recorded, under the recorded rules, or under the changed ones.
    pub(super) picks: Vec<(Chooser, Option<Candidate<'a, P>>)>,
}

type PathsFrom<'a, P> = &'a dyn Fn(&P) -> Vec<Candidate<'a, P>>;

/// A path that a request could take, as it was when the request arrived.
#[derive(Clone)]
pub(super) struct Candidate<'a, P> {
    pub(super) path: P,
    /// The key under which a baseline keeps what it has learned about the candidate.
    pub(super) name: Cow<'a, str>,
    pub(super) state: PathState,
    pub(super) gfs: f64,
    pub(super) latency_ms: f64,
    pub(super) load: Load,
    pub(super) is_measured: bool,
    /// Whether it meets the limits of the request's class.
    pub(super) is_admitted: bool,
    /// Whether a router without Seam's rules would use it.
    pub(super) is_up: bool,
    pub(super) outcome: Outcome,
}

/// What the input tells about the result of a request on a candidate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Outcome {
    Unknown,
    /// The request takes the candidate's latency, and fails with this probability.
    Simulated {
        drop_rate: f64,
    },
    /// The path's next probe ended `after_ms` after the request arrived. A lost probe has no latency.
    Probed {
        after_ms: f64,
        latency_ms: Option<f64>,
    },
}

impl<P> Candidate<'_, P> {
    /// Whether a baseline may choose it.
    pub(super) fn is_in(&self, view: Choosable) -> bool {
        match view {
            Choosable::AdmissibleOnly => self.is_admitted,
            Choosable::UpAndNotFull => self.is_up,
        }
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.state == PathState::Healthy
    }

    pub(super) fn sight(&self) -> Sight<'_> {
        Sight { name: &self.name, state: self.state, gfs: self.gfs, latency_ms: self.latency_ms, load: self.load }
    }
}

impl From<Policy> for Chooser {
    fn from(policy: Policy) -> Self {
        if policy == Policy::Seam { Self::Seam } else { Self::Rival(policy) }
    }
}

impl std::fmt::Display for Chooser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Recorded => "as recorded",
            Self::Seam => "seam",
            Self::Changed => "seam, changed",
            Self::Rival(policy) => policy.as_str(),
        })
    }
}
