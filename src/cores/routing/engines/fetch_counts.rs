//! The fetches that a decode rank has counted, and that no transfer of this gateway has claimed yet.

use serde::{Deserialize, Serialize};

use crate::engines::Fetches;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FetchCounts {
    /// `None` before the rank's first report.
    totals: Option<Fetches>,
    pub(crate) unclaimed: Fetches,
    /// The reads of one request: the greatest common divisor of all increases.
    workers: u64,
}

impl FetchCounts {
    pub(super) fn report(&mut self, new: Fetches) {
        let Some(old) = self.totals.replace(new) else { return };
        let add = |sum: &mut u64, new: u64, old: u64| *sum = sum.saturating_add(new.saturating_sub(old));
        let Fetches { reads, slow_reads, tokens, failed, declined } = &mut self.unclaimed;
        add(reads, new.reads, old.reads);
        add(tokens, new.tokens, old.tokens);
        add(failed, new.failed, old.failed);
        add(declined, new.declined, old.declined);
        for ((sum, new), old) in slow_reads.iter_mut().zip(new.slow_reads).zip(old.slow_reads) {
            add(sum, new, old);
        }
        // If only some workers fail, the others' reads are no whole request.
        let mut rest = if new.failed > old.failed { 0 } else { new.reads.saturating_sub(old.reads) };
        while rest > 0 {
            (self.workers, rest) = (rest, self.workers % rest);
        }
    }

    pub(crate) fn counts_reads(&self) -> bool {
        self.totals.is_some_and(|it| it.reads > 0)
    }

    pub(crate) fn counts_tokens(&self) -> bool {
        self.totals.is_some_and(|it| it.tokens > 0)
    }

    /// Whether the rank counts its reads, and has too few left for a further transfer.
    pub(crate) fn lacks_read(&self) -> bool {
        self.counts_reads() && self.unclaimed.reads < self.workers.max(1)
    }

    /// Takes the reads of one transfer, of which the slowest took at least this many milliseconds.
    pub(crate) fn claim(&mut self, tokens: u64, slowest_ms: u64) {
        self.unclaimed.reads = self.unclaimed.reads.saturating_sub(self.workers.max(1));
        self.unclaimed.tokens = self.unclaimed.tokens.saturating_sub(tokens);
        for (count, ms) in self.unclaimed.slow_reads.iter_mut().zip(Fetches::SLOW_MS) {
            *count = count.saturating_sub(u64::from(ms <= slowest_ms));
        }
    }

    /// Drops what the transfers that are left cannot claim. It belongs to other gateways, or to cancelled legs.
    pub(crate) fn limit_to(&mut self, transfers: u64, tokens: u64) {
        let old = self.unclaimed;
        self.unclaimed = Fetches {
            reads: old.reads.min(transfers.saturating_mul(self.workers.max(1))),
            slow_reads: old.slow_reads.map(|count| count.min(transfers)),
            tokens: old.tokens.min(tokens),
            failed: 0,
            declined: old.declined.min(transfers),
        };
    }
}
