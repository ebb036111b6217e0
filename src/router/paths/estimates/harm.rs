//! Summarises the delays and losses that a part's fault has caused.

use std::time::Duration;

use seam_cores::health::Thresholds;
use seam_cores::health::score::weigh_signals;
use seam_cores::health::state::{BAD_ABOVE, QUARANTINE_ABOVE, RESTRICTED_ABOVE};
use seam_cores::policy::limits::HALF_SCALE_MS;
use seam_types::model::{PathHealth, PathState};
use serde::{Deserialize, Serialize};

use crate::paths::observation::{Late, Symptom};
use crate::paths::scales::LARGE_TOKENS;

/// Statistics of a part's transfers since its fault began. A timely transfer counts as a delay of zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Harm {
    pub(crate) transfers: u64,
    pub(crate) late_share: f64,
    pub(crate) lost_share: f64,
    /// At least half of the late transfers whose outcome is known have hung or failed.
    pub(crate) is_losing: bool,
    /// The mean delay of the late transfers.
    pub(crate) delay: Duration,
    /// The mean delay per token of the late transfers.
    pub(crate) token_delay: Duration,
    pub(crate) p99_delay: Duration,
    /// The root mean square of all delays. The GFS uses it as the jitter, so that the score also rises with the share
    /// of late transfers.
    rms_delay: Duration,
}

impl Harm {
    pub(crate) fn of<'a>(late: impl Iterator<Item = &'a Late> + Clone, timely: u64) -> Self {
        let mut delays = Vec::from_iter(late.clone().map(|it| it.delay().as_secs_f64()));
        delays.sort_unstable_by(|a, b| b.total_cmp(a));
        let transfers = (delays.len() as u64 + timely).max(1);
        let total = delays.iter().sum::<f64>();
        let all = transfers as f64;
        let lost = late.clone().filter(|it| it.is_lost()).count();
        let slow = late.clone().filter(|it| it.symptom == Symptom::Slow).count();
        let tokens: f64 = late.clone().map(|it| it.tokens.max(LARGE_TOKENS) as f64).sum();
        let duration = |seconds: f64| Duration::try_from_secs_f64(seconds.min(3_600.0)).unwrap_or_default();
        Self {
            transfers,
            late_share: delays.len() as f64 / all,
            lost_share: lost as f64 / all,
            is_losing: lost >= slow.max(1),
            delay: duration(total / delays.len().max(1) as f64),
            token_delay: duration((total / tokens.max(1.0)).min(1.0)),
            p99_delay: duration(delays.get(transfers as usize / 100).copied().unwrap_or(0.0)),
            rms_delay: duration((delays.iter().map(|delay| delay * delay).sum::<f64>() / all).sqrt()),
        }
    }

    /// Computes the GFS by the published formula, with scales that suit KV transfers. The delay terms saturate
    /// gradually, so a longer delay always raises the score.
    pub(crate) fn gfs(&self) -> f64 {
        let half_scale = Duration::from_millis(HALF_SCALE_MS as u64);
        let scaled = |delay: Duration| delay.div_duration_f64(delay + half_scale);
        weigh_signals(&Thresholds::default(), scaled(self.p99_delay), scaled(self.rms_delay), self.lost_share)
    }

    /// The GFS to report for a gray part. It is always high enough to count as degraded.
    pub(crate) fn gray_gfs(&self) -> f64 {
        (self.gfs().max(BAD_ABOVE + 0.01) * 100.0).round() / 100.0
    }

    /// The standard deviation of all delays, in seconds.
    fn jitter_s(&self) -> f64 {
        (self.rms_delay.as_secs_f64().powi(2) - (self.late_share * self.delay.as_secs_f64()).powi(2)).max(0.0).sqrt()
    }

    /// Converts the statistics to a `PathHealth` whose state follows from `gfs`. Only losses make a path unusable,
    /// because each class decides for itself whether a delay is too long.
    pub(crate) fn health(&self, gfs: f64) -> PathHealth {
        let state = match gfs {
            _ if gfs > QUARANTINE_ABOVE && self.lost_share > 0.0 => PathState::QuarantineCandidate,
            _ if gfs > RESTRICTED_ABOVE => PathState::DegradedRestricted,
            _ if gfs > BAD_ABOVE => PathState::DegradedUsable,
            _ => PathState::Healthy,
        };
        PathHealth {
            state,
            gfs,
            p99_latency_ms: self.p99_delay.as_millis() as f64,
            jitter_ms: (self.jitter_s() * 1e3).round(),
            mean_drop_rate: self.lost_share,
            sample_count: u32::try_from(self.transfers).unwrap_or(u32::MAX),
            ..PathHealth::UNKNOWN
        }
    }
}
