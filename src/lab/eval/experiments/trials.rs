//! Runs an experiment's episodes under one policy.

use seam_sim::baselines::Policy;
use seam_types::model::Profile;

use crate::eval::episode::{BadEpisode, Chooser, Episode, Played};

/// The episodes, and the profile to run them under.
pub(super) struct Trials {
    pub(super) episodes: Vec<Episode>,
    pub(super) profile: Profile,
}

impl Trials {
    /// Runs every episode of an experiment with Seam's policy.
    pub(super) fn run_seam(&self, experiment: &str) -> Result<Vec<Played>, BadEpisode> {
        self.run_policy(experiment, Policy::Seam, 0)
    }

    /// Runs every episode of an experiment with `policy`, seeded with `seed`.
    pub(super) fn run_policy(&self, experiment: &str, policy: Policy, seed: u64) -> Result<Vec<Played>, BadEpisode> {
        let episodes = self.episodes.iter().enumerate().filter(|(_, episode)| episode.experiment == experiment);
        let mut chooser = Chooser::new(policy, seed);
        let play = |(index, episode): (usize, &Episode)| {
            episode.play(self.profile, &mut chooser).map_err(|what| BadEpisode { line: index + 1, what })
        };
        episodes.map(play).collect()
    }
}
