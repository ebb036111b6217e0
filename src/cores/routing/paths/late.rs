//! A late transfer as evidence, and the figures of several of them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::baseline::{HANGS_AFTER_MS, LARGE_TOKENS, Reference};
use crate::cores::health::Thresholds;
use crate::cores::health::score::weigh_signals;
use crate::cores::health::state::{BAD_ABOVE, QUARANTINE_ABOVE, RESTRICTED_ABOVE};
use crate::cores::policy::limits::HALF_SCALE_MS;

use crate::base::model::{PathHealth, PathState};

/// A tail delay or a jitter of this length gives half of its weight in the GFS.
const HALF_SCORE_DELAY: Duration = Duration::from_millis(HALF_SCALE_MS as u64);

/// How a transfer was late.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Symptom {
    /// It has ended late.
    Slow,
    /// It has been in flight for far longer than its limit.
    Hanging,
    /// The decode engine could not fetch the KV cache.
    Failed,
    /// The decode engine has counted a failure that may be another transfer's.
    PossiblyFailed,
    /// It is late, and its whole time is not known.
    #[serde(other)]
    Overdue,
}

/// How far a transfer was beyond its limit. Noise is rarer in each further class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    Slight,
    Clear,
    Extreme,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Late {
    pub(super) symptom: Symptom,
    /// The tokens that it had to move.
    pub(super) tokens: u64,
    pub(super) took: Duration,
    pub(super) limit: Duration,
    /// The time that `reference` gives for it.
    pub(super) usual: Duration,
    pub(super) reference: Reference,
    /// The time was certainly spent on the path. Other samples move traffic, but are not enough for a finding.
    pub(super) is_confirmed: bool,
}

impl Late {
    pub(super) fn severity(&self) -> Severity {
        if self.is_lost() || self.took / 8 >= self.limit {
            Severity::Extreme
        } else if self.symptom == Symptom::PossiblyFailed || self.took / 2 >= self.limit {
            Severity::Clear
        } else {
            Severity::Slight
        }
    }

    /// Whether the path has carried nothing, as opposed to being slow.
    pub(super) fn is_lost(&self) -> bool {
        matches!(self.symptom, Symptom::Hanging | Symptom::Failed)
    }

    /// The time beyond the usual. A failure counts like a hang, however quick it was.
    fn delay(&self) -> Duration {
        let least = Duration::from_millis(if self.is_lost() { HANGS_AFTER_MS } else { 0 });
        self.took.saturating_sub(self.usual).max(least)
    }

    /// The size from which a transfer at its speed is late. One that is overdue is taken to be half done.
    pub(super) fn revealing_tokens(&self) -> u64 {
        if matches!(self.symptom, Symptom::Failed | Symptom::PossiblyFailed) {
            return self.tokens.min(LARGE_TOKENS);
        }
        let took = self.took.saturating_mul(if self.symptom == Symptom::Overdue { 2 } else { 1 });
        let tokens = self.tokens as f64 * self.limit.div_duration_f64(took);
        (tokens as u64).max(LARGE_TOKENS).min(self.tokens)
    }
}

/// What a part has done to its transfers since its fault began. A timely transfer counts as no delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Harm {
    pub(super) transfers: u64,
    pub(super) late_share: f64,
    pub(super) lost_share: f64,
    /// The mean delay of the late transfers, and that for each of their tokens.
    pub(super) delay: Duration,
    pub(super) token_delay: Duration,
    pub(super) p99_delay: Duration,
    /// The root mean square of all delays. The GFS takes it for the jitter, so that it rises with the share too.
    rms_delay: Duration,
}

impl Harm {
    pub(super) fn of<'a>(late: impl Iterator<Item = &'a Late> + Clone, timely: u64) -> Self {
        let mut delays = Vec::from_iter(late.clone().map(|it| it.delay().as_secs_f64()));
        delays.sort_unstable_by(|a, b| b.total_cmp(a));
        let transfers = (delays.len() as u64 + timely).max(1);
        let (total, all) = (delays.iter().sum::<f64>(), transfers as f64);
        let tokens: f64 = late.clone().map(|it| it.tokens.max(LARGE_TOKENS) as f64).sum();
        let duration = |seconds: f64| Duration::try_from_secs_f64(seconds.min(3_600.0)).unwrap_or_default();
        Self {
            transfers,
            late_share: delays.len() as f64 / all,
            lost_share: late.filter(|it| it.is_lost()).count() as f64 / all,
            delay: duration(total / delays.len().max(1) as f64),
            token_delay: duration((total / tokens.max(1.0)).min(1.0)),
            p99_delay: duration(delays.get(transfers as usize / 100).copied().unwrap_or(0.0)),
            rms_delay: duration((delays.iter().map(|delay| delay * delay).sum::<f64>() / all).sqrt()),
        }
    }

    /// The published formula, with scales that suit transfers. They saturate softly, so a longer delay always counts.
    pub(super) fn gfs(&self) -> f64 {
        let scaled = |delay: Duration| delay.div_duration_f64(delay + HALF_SCORE_DELAY);
        weigh_signals(&Thresholds::default(), scaled(self.p99_delay), scaled(self.rms_delay), self.lost_share)
    }

    /// The GFS of a part that is gray, and so at least degraded.
    pub(super) fn gray_gfs(&self) -> f64 {
        (self.gfs().max(BAD_ABOVE + 0.01) * 100.0).round() / 100.0
    }

    /// The standard deviation of all delays, in seconds.
    fn jitter_s(&self) -> f64 {
        (self.rms_delay.as_secs_f64().powi(2) - (self.late_share * self.delay.as_secs_f64()).powi(2)).max(0.0).sqrt()
    }

    /// These figures with a GFS, and the state of that GFS. Whether a delay is too long is up to each class, so only
    /// losses make a path unusable.
    pub(super) fn health(&self, gfs: f64) -> PathHealth {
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
