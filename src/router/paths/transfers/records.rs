//! The transfer history that is kept for each pair, rank and model.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use seam_cores::lateness::{Delays, Samples};
use seam_engines::Fetches;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::slow_links::SlowRun;
use crate::engines::EngineId;
use crate::paths::part::Path;
use crate::paths::scales::MEMORY;

/// vLLM forgets a peer that it has not used for this long.
const CONNECTED_FOR: Duration = Duration::from_secs(3_600);

/// The state of the connection between two ranks. They perform a handshake before their first transfer, which can take
/// several seconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Connection {
    /// A handshake is in progress. It excuses delays only up to `until`.
    Pending {
        until: Mono,
    },
    Made {
        used_at: Mono,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PairRecord {
    /// The hash of the model that the samples belong to. They do not apply to another model, whose KV caches have a
    /// different size.
    pub(super) model: u64,
    pub(super) samples: Samples<EngineId>,
    /// The last time that a sample was measured with the gateway's own clock.
    pub(super) timed_at: Option<Mono>,
    /// The connections, keyed by the indices of the prefill rank and the decode rank.
    pub(super) connections: BTreeMap<(Option<u16>, Option<u16>), Connection>,
    /// The start time of the most recent transfer.
    pub(crate) used_at: Mono,
    /// The start time of the most recent transfer that produced an observation.
    pub(crate) observed_at: Option<Mono>,
    /// The start time of the most recent timely transfer.
    pub(crate) timely_at: Option<Mono>,
    /// The start time of the most recent large transfer that was as quick as those of other pairs.
    #[serde(default)]
    pub(crate) quick_at: Option<Mono>,
    #[serde(default)]
    pub(crate) slow_run: Option<SlowRun>,
}

impl PairRecord {
    pub(crate) fn connection(&self, now: Mono, path: Path) -> Option<Connection> {
        let connection = *self.connections.get(&(path.from.rank, path.to.rank))?;
        let (Connection::Pending { until: at } | Connection::Made { used_at: at }) = connection;
        if now.since(at) < CONNECTED_FOR { Some(connection) } else { None }
    }

    /// The number of timely transfers that are kept as samples; 0 if the pair has had none recently.
    pub(crate) fn timely_samples(&self, now: Mono) -> u32 {
        if self.timely_at.is_some_and(|at| now.since(at) < MEMORY) { self.samples.count().max(1) as u32 } else { 0 }
    }
}

/// A decode rank's counters at its last poll.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Meter {
    pub(super) totals: Fetches,
    pub(super) read_at: Mono,
    /// The rank counts and times each read. Other connectors count only failures.
    pub(super) counts_reads: bool,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct RankRecord {
    /// `None` if the rank counts nothing about its transfers.
    pub(super) meter: Option<Meter>,
    /// The last time that it has counted a failed fetch.
    pub(super) failed_at: Option<Mono>,
    /// Its last poll has shown a failure while a test was in flight.
    pub(super) has_failed_test: bool,
    /// Its last group with a failure had transfers that no gateway has reported.
    pub(super) had_strangers: bool,
    /// The start time and path of the last untimed output check whose KV cache this rank had to fetch.
    pub(super) last_check: Option<(Mono, Path)>,
    pub(super) has_sent_kv: bool,
    /// The end time and size of this prefill rank's last test. The rank has that test's prompt cached.
    pub(super) last_test: Option<(Mono, u64)>,
    /// The send queue of this prefill rank's last transfer on a healthy path.
    #[serde(default)]
    pub(super) last_send_queue: u8,
    /// The start of its latest transfer that arrived in time.
    pub(super) timely_at: Mono,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ModelRecord {
    /// The latest timely transfers of all pairs.
    pub(super) samples: Samples<EngineId>,
    #[serde(default)]
    pub(super) delays: Delays<EngineId>,
    /// The last time that a large timely transfer confirmed the baseline, or that the baseline was reset.
    pub(super) confirmed_at: Mono,
    /// The durations of the most recent handshakes, in milliseconds.
    pub(super) handshakes_ms: VecDeque<u64>,
    /// When the last handshake was recorded.
    pub(super) handshake_at: Mono,
}
