//! Computes a path's health from a list of samples, without a core. Used by what-if queries and scenarios.

use seam_types::core::Mono;
use seam_types::model::{PathHealth, Profile};

use super::window::Point;
use super::{ProfileTrack, Settings, Thresholds};

/// The value that stands for the current time. It is large enough to date a sample a day earlier, and 100,000 more
/// samples at one-second intervals before that.
const NOW: Mono = Mono(200_000_000_000_000);
/// Assumed interval between samples that have no times, in milliseconds; agents probe once a second.
pub const SAMPLES_APART_MS: u64 = 1_000;

/// The health that follows from `samples`, fed in order under the rules of `profile`.
///
/// The mesh profile needs times. `ages_ms` gives the samples' ages, which must not increase. Samples without an age are
/// placed a second apart, the last one at the current time.
#[must_use]
pub fn health_of(profile: Profile, thresholds: &Thresholds, samples: &[Point], ages_ms: Option<&[u64]>) -> PathHealth {
    let settings = Settings { profile, thresholds: thresholds.clone(), ..Settings::default() };
    let mut track = ProfileTrack::new(profile);
    let mut later = samples.len() as u64;
    for (index, point) in samples.iter().enumerate() {
        later -= 1;
        let stated = ages_ms.and_then(|ages| ages.get(index).copied());
        let age_ms = stated.unwrap_or(later * SAMPLES_APART_MS);
        let taken = Mono(NOW.0.saturating_sub(age_ms.saturating_mul(1_000_000)));
        track.feed(&settings, taken, *point);
    }
    track.health(thresholds)
}
