//! Sends the slices of a long prompt, and keeps them out of its client's cache hits.

use std::pin::pin;
use std::time::Duration;

use seam_engines::signals::{PromptCounts, SlicedTokens};
use seam_router::{
    Cause, EndpointId, Failure, Input, Leg, Phase, Request, Slice, SliceReport, SlicedPrompt, StepResult, Target,
};
use tokio::time::timeout;

use super::super::call::Call;
use super::super::tokenizer::Tokenizer;
use super::{Next, Proxy};

/// What the slices of a request have done on one endpoint.
pub(super) struct Slices {
    endpoint: EndpointId,
    /// The prompt's token ids. They are freed when the request's own leg is sent.
    token_ids: SlicedPrompt,
    prompt_tokens: u32,
    /// The end of the last slice that was computed.
    end: u32,
    /// The cache hits that the request would have had without slices; `None` until a slice has computed something.
    own_hits: Option<u32>,
}

impl Proxy {
    pub(super) async fn slice(&mut self, request: &Request, slice: &Slice) -> Next {
        self.set_phase(Some(Phase::Prefill));
        let limit = Duration::from_millis(slice.timeout_ms);
        let result = match timeout(limit, self.send_slice(request, slice, limit)).await {
            Ok(result) => result,
            Err(_) => Err(Cause::Lost.because(format!("no response within {limit:?}"))),
        };
        if let Err(failure) = &result {
            self.gateway.cores.metrics.gateway_sliced("failed");
            tracing::info!(request_id = slice.name, engine = %slice.target, %failure, "a slice failed; sending the whole prompt");
        }
        Next::Report(StepResult::Sliced(result))
    }

    async fn send_slice(&mut self, request: &Request, slice: &Slice, limit: Duration) -> Result<SliceReport, Failure> {
        let slices = match &mut self.slices {
            Some(slices) => slices,
            None => {
                let tokenizer =
                    Tokenizer { gateway: &self.gateway, caller: &self.caller, request: self.id, attempt: &slice.name };
                let token_ids = tokenizer.prompt_ids(&slice.target.engine, request, limit).await;
                let token_ids = token_ids.map_err(|why| Cause::Unsupported.because(why))?;
                let prompt_tokens = token_ids.len() as u32;
                self.slices.insert(Box::new(Slices {
                    endpoint: slice.target.endpoint,
                    token_ids: SlicedPrompt::new(&token_ids),
                    prompt_tokens,
                    end: 0,
                    own_hits: None,
                }))
            }
        };
        let prompt_tokens = u64::from(slices.prompt_tokens);
        let Some(piece) = request.slice(&slices.token_ids, slice.end as usize) else {
            return Ok(SliceReport { prompt_tokens, cached_tokens: None });
        };
        let call = Call::new(&self.gateway, &slice.target, &piece, &self.caller, &slice.name);
        let response = call.unless_lost(pin!(call.read_whole(Leg::PrefillToCache))).await;
        let response = response.map_err(|error| error.failure)?;
        if !response.status().is_success() {
            return Err(Cause::Unsupported.because(format!("the engine returned {}", response.status())));
        }
        self.gateway.cores.metrics.gateway_sliced("computed");
        let cached = PromptCounts::find(response.body()).and_then(|counts| counts.cached);
        // Engines leave out a count of 0.
        let hits = cached.unwrap_or(0);
        if slices.own_hits.is_none() || hits > slices.end {
            // A slice that was cached in full does not show where the hit ends.
            slices.own_hits = if u64::from(hits) + 1 < slice.end { Some(hits) } else { None };
        }
        slices.end = slice.end as u32;
        Ok(SliceReport { prompt_tokens, cached_tokens: cached.map(u64::from) })
    }

    /// Prepares for a leg that computes the prompt on `target`. If slices were computed there, the usage of the response
    /// has to be corrected.
    pub(super) fn follow_slices(&mut self, target: &Target, is_aggregated: bool) {
        self.sliced_tokens = None;
        self.follows_slices = false;
        let Some(slices) = &mut self.slices else { return };
        slices.token_ids = SlicedPrompt::default();
        let Some(hits) = slices.own_hits else { return };
        if slices.endpoint != target.endpoint {
            return;
        }
        self.follows_slices = true;
        self.prefill_counts =
            Some(PromptCounts { tokens: slices.prompt_tokens, cached: Some(hits), ..PromptCounts::default() });
        if is_aggregated {
            let block = target.engine.pairing.block_tokens().unwrap_or(1).max(1) as u32;
            let created = (slices.prompt_tokens / block * block).saturating_sub(hits);
            self.sliced_tokens = Some(SlicedTokens { end: slices.end, created });
        }
    }

    /// The counts of a prefill leg, without the hits that are due to slices.
    pub(super) fn without_slices(&self, counts: PromptCounts) -> PromptCounts {
        let (Some(found), Some(slices), true) = (counts.cached, &self.slices, self.follows_slices) else {
            return counts;
        };
        self.report_slices_found(found);
        if found > slices.end { counts } else { PromptCounts { cached: slices.own_hits, ..counts } }
    }

    /// Reports the cache hits that the engine has counted for the leg after the slices.
    pub(in crate::gateway) fn report_slices_found(&self, tokens: u32) {
        if self.follows_slices {
            self.gateway.cores.router.step(Input::SlicesFound(self.id, tokens.into()));
        }
    }
}
