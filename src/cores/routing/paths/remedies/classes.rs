//! The limits of the classes that clients have lately used. A part that is within all of them alerts nobody.

use serde::{Deserialize, Serialize};

use crate::cores::policy::limits::Limits;
use crate::cores::routing::paths::scales::{MAX_BESIDE, MEMORY};

use crate::base::core::Mono;

/// Each distinct set of limits, with the time of its latest request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClassesInUse(Vec<(Limits, Mono)>);

impl ClassesInUse {
    /// The classes for which there is no space count as the tightest, so that no alert is lost.
    pub(crate) fn record(&mut self, now: Mono, limits: Limits) {
        let is_known = |limits: Limits| self.0.iter().position(|(known, _)| *known == limits);
        let limits = if self.0.len() >= MAX_BESIDE && is_known(limits).is_none() { Limits::TIGHTEST } else { limits };
        match is_known(limits).and_then(|at| self.0.get_mut(at)) {
            Some((_, used_at)) => *used_at = now,
            None => self.0.push((limits, now)),
        }
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        self.0.retain(|(_, used_at)| now.since(*used_at) < MEMORY);
    }

    pub(crate) fn contains(&self, limits: Limits) -> bool {
        self.0.iter().any(|(known, _)| *known == limits)
    }

    /// False if no class is in use, because then nothing is known about what clients need.
    pub(super) fn all(&self, tolerates: impl Fn(Limits) -> bool) -> bool {
        !self.0.is_empty() && self.0.iter().all(|(limits, _)| tolerates(*limits))
    }
}
