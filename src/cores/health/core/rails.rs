//! Measurements of this host's rails as a whole. They do not count against any individual path.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use seam_types::model::RailName;

use super::HealthCore;
use crate::health::live::Noise;

impl HealthCore {
    /// The highest rate that a recent large sample achieved on each rail, in gigabits per second. Rails without such a
    /// sample are omitted.
    pub fn achieved_gbps(&self, now: Mono) -> BTreeMap<RailName, f64> {
        let mut achieved = BTreeMap::new();
        for ((rail, _), proven) in &self.rails {
            let paths = self.paths.iter().filter(|(path, _)| path.rail == *rail);
            let declared_gbps = paths.map(|(_, tracked)| tracked.bandwidth_gbps).reduce(f64::max);
            if let Some((share, declared_gbps)) = proven.share(now).zip(declared_gbps) {
                achieved.insert(rail.clone(), share * declared_gbps);
            }
        }
        achieved
    }

    /// The steady noise that all of this host's paths share, if it is more than a quiet network has.
    pub fn shared_noise(&self) -> Option<Noise> {
        let mut of_paths = self.paths.values().map(|tracked| tracked.track.as_mesh()?.shared_noise());
        let first = of_paths.next()??;
        if of_paths.all(|noise| noise.is_some()) { Some(first) } else { None }
    }
}
