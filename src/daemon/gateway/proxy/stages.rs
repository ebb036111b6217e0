//! Times the stages of a request, and notes how much of its prompt was cached.

use seam_engines::EngineKind;
use seam_router::{Input, StageKind, Step};
use tokio::time::Instant;

use super::super::token_counts::TokenCounts;
use super::{Attempt, Proxy};

/// The minimum number of output tokens for measuring the time per token. A shorter stream says too little about its
/// engine's speed.
const MIN_TIMED_TOKENS: u64 = 8;

impl Proxy {
    /// Records that the request begins the step that the router has chosen.
    pub(super) fn begin_step(&mut self, step: &Step, attempt: Attempt<'_>) {
        let (stage, computes_prompt) = match step {
            // A request may alternate several times between waiting and asking an agent. All of that is one queue
            // stage.
            Step::Wait(_) | Step::Place { .. } if matches!(self.stage, Some((StageKind::Queue, _))) => return,
            Step::Wait(_) | Step::Slice(_) if matches!(self.stage, Some((StageKind::Slices, _))) => return,
            Step::Slice(_) => (Some(StageKind::Slices), None),
            Step::Wait(_) | Step::Place { .. } => (Some(StageKind::Queue), None),
            Step::Prefill { prefill, .. } | Step::Concurrent { prefill, .. } => {
                (Some(StageKind::Prefill), Some(prefill))
            }
            Step::Decode { .. } => (Some(self.transfer_stage()), None),
            Step::Aggregated { target } if self.accounting.is_streamed() => (Some(StageKind::Prefill), Some(target)),
            Step::Aggregated { target } => (Some(StageKind::PrefillAndDecode), Some(target)),
            Step::Reject(_) => (None, None),
        };
        self.set_stage(stage);
        if let Some(clock) = &mut self.clock {
            clock.begin_step(step);
        }
        match step {
            Step::Prefill { prefill, .. } | Step::Concurrent { prefill, .. } => {
                self.connector = Some(prefill.engine.pairing.connector);
            }
            Step::Aggregated { .. } => self.connector = None,
            Step::Decode { .. } | Step::Slice(_) | Step::Wait(_) | Step::Place { .. } | Step::Reject(_) => {}
        }
        attempt.name.clone_into(&mut self.attempt);
        // Ignore the cache hits that a decode engine reports, because it counts fetched tokens as cached.
        self.has_cache_usage = matches!(step, Step::Prefill { .. } | Step::Aggregated { .. });
        self.awaits_transfer_time = matches!(step, Step::Decode { .. });
        if let Some(target) = computes_prompt {
            self.prefill_counts = None;
            self.follow_slices(target, matches!(step, Step::Aggregated { .. }));
            let tokens = attempt.request.demand.tokens;
            let own_hits = self.prefill_counts.and_then(|counts| counts.cached);
            let uncached = own_hits.map_or(target.uncached_tokens, |hits| tokens.saturating_sub(hits.into()));
            self.tokens = TokenCounts::expect(tokens, uncached);
            self.awaits_usage = !self.is_continuation;
            self.accounting.set_prompt(&self.tokens);
        }
    }

    /// The stage between a prefill leg and the first byte.
    pub(super) fn transfer_stage(&self) -> StageKind {
        if self.accounting.is_streamed() { StageKind::Transfer } else { StageKind::TransferAndDecode }
    }

    /// Ends the current stage, and begins `next`.
    pub(super) fn set_stage(&mut self, next: Option<StageKind>) {
        let now = Instant::now();
        let ended = std::mem::replace(&mut self.stage, next.map(|kind| (kind, now)));
        if let Some(clock) = &mut self.clock {
            clock.count(ended.map(|(kind, _)| kind), now);
        }
        if let Some((kind, began)) = ended {
            self.accounting.add_stage(kind, &self.attempt, began..now);
        }
    }

    /// Writes the stage times that were measured so far to the record of the client's request. Later calls have no
    /// effect.
    pub(super) fn report_stages(&mut self) {
        if let Some(clock) = self.clock.take() {
            self.accounting.set_stage_times(clock.stop(), &self.attempt, self.connector);
        }
    }

    /// Records the KV transfer time that the decode engine reports, in milliseconds.
    pub(in crate::gateway) fn record_transfer_time(&self, ms: u32) {
        self.gateway.cores.router.step(Input::TransferTime(self.id, ms.into()));
        self.accounting.set_transfer_time(&self.attempt, ms.into());
    }

    /// The measured time per token of a completed stream, if its kind of engine does not report that time itself.
    pub(super) fn token_time(&self) -> Option<Input> {
        let target = self.responder.as_ref().filter(|target| target.engine.kind == Some(EngineKind::FALLBACK))?;
        let (StageKind::Decode, since) = self.stage? else { return None };
        let ms = since.elapsed().as_secs_f64() * 1e3 / self.tokens.output.saturating_sub(1) as f64;
        (self.tokens.output >= MIN_TIMED_TOKENS)
            .then(|| Input::TokenTime(target.endpoint, (ms * 100.0).round() / 100.0))
    }
}
