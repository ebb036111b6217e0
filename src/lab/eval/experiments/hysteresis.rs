//! Experiment: one noisy path, with and without hysteresis.

use std::collections::BTreeMap;

use seam_types::model::PathState;
use serde::Serialize;

use super::trials::Trials;
use crate::eval::episode::BadEpisode;

/// The number of samples whose states are listed in `first_24_states`.
const LISTED: usize = 24;
/// A path that leaves HEALTHY within this many samples of entering it counts as oscillating.
const HEALTHY_SAMPLES: usize = 3;

/// The same latency series under two sets of thresholds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Hysteresis {
    /// The result with the profile's default thresholds, which set how many bad windows escalate a path's state and how
    /// many clean windows restore it.
    pub default: Stability,
    /// The result when a single bad window escalates the path's state and a single clean window restores it.
    pub no_hysteresis_baseline: Stability,
    /// The oscillations without hysteresis minus those with it.
    pub oscillations_avoided: i64,
}

/// The stability of the path's state.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Stability {
    /// The number of state changes.
    pub transition_count: usize,
    /// The number of times that the path left HEALTHY within three samples of entering it, or left RESTORED after one
    /// sample.
    pub oscillation_count: usize,
    /// Samples in each state.
    pub state_distribution: BTreeMap<PathState, usize>,
    /// The state after each of the first samples.
    pub first_24_states: Vec<PathState>,
    /// The state after every sample, for charts.
    #[serde(skip)]
    pub states: Vec<PathState>,
}

pub(super) fn run(trials: &Trials) -> Result<Hysteresis, BadEpisode> {
    let mut played = trials.run_seam("hysteresis_stability")?.into_iter().map(|played| Stability::of(played.states));
    let mut next = || {
        played
            .next()
            .ok_or(BadEpisode { line: 0, what: "the hysteresis_stability experiment needs two episodes".to_owned() })
    };
    let default = next()?;
    let no_hysteresis_baseline = next()?;
    let count = |stability: &Stability| i64::try_from(stability.oscillation_count).unwrap_or(i64::MAX);
    let oscillations_avoided = count(&no_hysteresis_baseline) - count(&default);
    Ok(Hysteresis { default, no_hysteresis_baseline, oscillations_avoided })
}

impl Stability {
    fn of(states: Vec<PathState>) -> Self {
        let mut state_distribution = BTreeMap::new();
        states.iter().for_each(|state| *state_distribution.entry(*state).or_default() += 1);
        Self {
            transition_count: states.array_windows().filter(|[one, next]| one != next).count(),
            oscillation_count: oscillations(&states),
            state_distribution,
            first_24_states: states.iter().take(LISTED).copied().collect(),
            states,
        }
    }
}

fn oscillations(states: &[PathState]) -> usize {
    let is_oscillation = |at: usize| {
        let (Some(before), Some(state)) = (at.checked_sub(1).and_then(|before| states.get(before)), states.get(at))
        else {
            return false;
        };
        let within = match state {
            PathState::Healthy => HEALTHY_SAMPLES,
            PathState::Restored => 1,
            _ => return false,
        };
        before != state && states.iter().skip(at + 1).take(within).any(|later| later != state)
    };
    (0..states.len()).filter(|&at| is_oscillation(at)).count()
}

#[cfg(test)]
mod tests {
    use PathState::{DegradedUsable as D, Healthy as H, Restored as R};

    use super::*;

    #[test]
    fn leaving_a_state_too_soon_counts_as_an_oscillation() {
        for (states, expected) in [
            (&[D, R, R, H, H, H, H, D][..], 0),
            (&[D, R, H, H, H, H], 1),
            (&[D, H, H, H, D], 1),
            (&[D, R, D, R, D], 2),
            (&[H, D, D], 0),
        ] {
            assert_eq!(oscillations(states), expected, "{states:?}");
        }
    }
}
