//! What is known of the healthy transfers of one pair, and of one model.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::baseline::Samples;
use super::budget::Budget;
use super::part::Path;

use crate::base::core::Mono;

/// vLLM forgets a peer that it has not used for this long.
const CONNECTED_FOR: Duration = Duration::from_secs(3_600);

/// Two ranks shake hands before their first transfer, which takes up to several seconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Connection {
    /// No handshake explains a delay after this time.
    Pending {
        until: Mono,
    },
    Made {
        used_at: Mono,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// The hash of the model that its transfers were of. Another model's KV cache has another size.
    pub(super) model: u64,
    pub(super) samples: Samples,
    /// The last time that the gateway's own clock gave a sample.
    pub(super) timed_at: Option<Mono>,
    /// How much longer than its peers the pair takes for a token, in microseconds, if that is clearly more.
    pub(super) extra_us: u64,
    /// By the positions of the prefill and the decode rank.
    pub(super) connections: BTreeMap<(Option<u16>, Option<u16>), Connection>,
    /// The start of the latest transfer, of the latest timely one, and of the latest late one.
    pub(super) used_at: Mono,
    pub(super) timely_at: Option<Mono>,
    pub(super) late_at: Option<Mono>,
    /// The start of its latest test. After an error it is set ahead, which delays the next one.
    pub(super) tested_at: Option<Mono>,
}

impl Record {
    pub(super) fn connection(&self, now: Mono, path: Path) -> Option<Connection> {
        let connection = *self.connections.get(&(path.from.rank, path.to.rank))?;
        let (Connection::Pending { until: at } | Connection::Made { used_at: at }) = connection;
        if now.since(at) < CONNECTED_FOR { Some(connection) } else { None }
    }

    /// Whether its latest transfer since `at` was late; `None` if it has had none.
    pub(super) fn is_late_since(&self, at: Mono) -> Option<bool> {
        if self.late_at.max(self.timely_at)? >= at { Some(self.late_at >= self.timely_at) } else { None }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ModelRecord {
    /// The latest timely transfers of all pairs.
    pub(super) samples: Samples,
    pub(super) budget: Budget,
    /// The late transfers since the last timely one, and the start of the first of them.
    pub(super) late_in_a_row: u32,
    pub(super) late_since: Mono,
    /// The last test has ended with an error.
    pub(super) is_test_refused: bool,
    /// The times of the latest handshakes in milliseconds, and the end of the last.
    pub(super) handshakes_ms: VecDeque<u64>,
    pub(super) handshake_at: Mono,
}
