//! Moves a stream that still flows. Its engine goes on generating until the continuation has caught up, so a move that
//! fails or is too slow loses no token.
//!
//! Because of sampling, the two engines generate different tokens, and the client can get the output of only one of
//! them. The old engine's tokens are therefore held back from the point where the continuation starts (the cut). They
//! are sent to the client if the move is abandoned.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use seam_router::{Cause, Input, Mismatch, Move, MoveCause, glance};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::super::buffered::Buffered;
use super::super::upstream::{Read, Upstream};
use super::continuation::{Continuation, Unusable};
use super::find_cut::find_cut;
use super::{Pause, ResumableStream};

/// A continuation gets this long to catch up, plus `TIMEOUT_FACTOR` times its expected delay.
const MIN_TIMEOUT: Duration = Duration::from_secs(3);
const TIMEOUT_FACTOR: u64 = 4;
/// The timeout for finding the cut. The client gets no tokens meanwhile, so the move is abandoned if the tokenizer is
/// slow.
const CUT_TIMEOUT: Duration = Duration::from_secs(1);
/// The size limit of the old engine's frames that are held back, in bytes. At this limit the gateway stops reading, so
/// further frames wait in the connection.
const MAX_HELD_BYTES: usize = 1 << 20;

/// A preliminary continuation that only computes the prompt, so that the real continuation gets a cache hit. The stream
/// keeps flowing meanwhile.
pub(super) struct WarmUp {
    granted: Move,
    task: AbortOnDropHandle<Result<(), String>>,
}

impl WarmUp {
    pub(super) fn is_over(&self) -> bool {
        self.task.is_finished()
    }
}

fn timeout_of(granted: &Move) -> Duration {
    MIN_TIMEOUT + Duration::from_millis(granted.delay_ms.saturating_mul(TIMEOUT_FACTOR))
}

impl ResumableStream {
    pub(super) async fn migrate(&mut self, granted: Move) {
        if granted.needs_warm_up {
            return self.begin_warm_up(granted);
        }
        let result = self.race(&granted).await;
        let proxy = &self.upstream.proxy;
        let wrong_output = proxy.gateway.cores.router.read_router(|router| router.wrong_output(proxy.id));
        match wrong_output.map_or(result, Err) {
            Ok(continuation) => {
                if granted.cause == MoveCause::Failure {
                    self.upstream.proxy.mark_broken(Cause::Lost);
                }
                self.switch_to(continuation, granted.cause, &granted.why);
            }
            Err(why) => self.abandon(&granted, &why),
        }
    }

    fn begin_warm_up(&mut self, granted: Move) {
        let proxy = &self.upstream.proxy;
        let limit = timeout_of(&granted);
        let cut = self.transcript.rough_cut();
        let started = Continuation::start(proxy, (&self.transcript, &self.plan), &cut, self.prefers_text);
        let task = proxy.gateway.cores.runtime.spawn(async move {
            let started = timeout(limit, started).await.map_err(|_| "the prompt took too long")??;
            started.upstream.proxy.record_unused("it only filled the cache for the move");
            Ok(())
        });
        self.warm_up = Some(Box::new(WarmUp { granted, task: AbortOnDropHandle::new(task) }));
    }

    pub(super) async fn finish_warm_up(&mut self, WarmUp { granted, task }: WarmUp) -> Result<(), Pause> {
        match task.await.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(()) => return Err(Pause::Move(Move { needs_warm_up: false, ..granted })),
            Err(why) => self.abandon(&granted, &why),
        }
        Ok(())
    }

    pub(super) fn abandon_warm_up(&mut self, why: &str) {
        if let Some(warm_up) = self.warm_up.take() {
            self.abandon(&warm_up.granted, why);
        }
    }

    /// Returns a continuation that has caught up with the old engine.
    async fn race(&mut self, granted: &Move) -> Result<Continuation, String> {
        let found = find_cut(&self.upstream.proxy, self.transcript.search(false)?, Duration::ZERO);
        let cut = timeout(CUT_TIMEOUT, found).await.map_err(|_| "the tokenizer took too long")??;
        let started =
            Continuation::start(&self.upstream.proxy, (&self.transcript, &self.plan), &cut, self.prefers_text);
        let old_tokens = AtomicUsize::new(self.transcript.output_tokens());
        let mut continuation = None;
        let mut mismatch = None;
        let has_begun = AtomicBool::new(false);
        let caught_up = async {
            let continuation: &mut Continuation = continuation.insert(started.await?);
            has_begun.store(true, Ordering::Relaxed);
            let mut target = cut.tokens;
            loop {
                continuation.reach(target).await.map_err(|unusable| {
                    if let Unusable::Mismatch(why @ (Mismatch::Prompt | Mismatch::Parser)) = unusable {
                        mismatch = Some(why);
                    }
                    unusable.detail()
                })?;
                target = old_tokens.load(Ordering::Relaxed);
                // If the stream moves because its engine is slow, wait until the continuation has caught up with the
                // old engine, which proves that the new engine is faster. Other moves do not wait for this, because the
                // old engine is about to go away.
                let transcript = &continuation.transcript;
                if granted.cause != MoveCause::Slow || transcript.output_tokens() >= target || transcript.is_finished()
                {
                    return Ok(());
                }
            }
        };
        let tokens_at_cut = old_tokens.load(Ordering::Relaxed);
        let lateness = async {
            // If the stream moves because its engine failed, do not start the timeout while that engine stays silent
            // and the continuation has not begun. Giving up then would gain nothing, and would lose the continuation's
            // place in the queue.
            while granted.cause == MoveCause::Failure
                && !has_begun.load(Ordering::Relaxed)
                && old_tokens.load(Ordering::Relaxed) == tokens_at_cut
            {
                sleep(super::REVIEW_INTERVAL).await;
            }
            sleep(timeout_of(granted)).await;
        };
        let upstream = &mut self.upstream;
        let held = &mut self.held;
        let result = tokio::select! {
            result = caught_up => result,
            () = hold(upstream, |read| held.push_back(read), &old_tokens) => Err("the response ended first".to_owned()),
            () = lateness => Err("the continuation did not catch up in time".to_owned()),
        };
        self.is_pinned |= mismatch.is_some_and(|why| !self.falls_back_to_text(why));
        if let (Err(why), Some(continuation)) = (&result, &continuation) {
            continuation.upstream.proxy.record_unused(why);
        }
        result.and_then(|()| continuation.ok_or_else(String::new))
    }

    fn abandon(&mut self, granted: &Move, why: &str) {
        let proxy = &self.upstream.proxy;
        let cores = &self.upstream.proxy.gateway.cores;
        tracing::info!(request_id = proxy.attempt(), reason = granted.why, why, "move abandoned; the stream goes on");
        cores.metrics.gateway_moved(granted.cause.label(), "abandoned");
        cores.router.step(Input::AbandonMove(proxy.id));
    }
}

/// Reads the old engine's stream, passes what it reads to `keep`, and adds the number of tokens to `tokens`. Returns
/// only if the old engine completes the response.
async fn hold(upstream: &mut Upstream, mut keep: impl FnMut(Read), tokens: &AtomicUsize) {
    let mut bytes = 0;
    let mut buffered = Buffered::default();
    while bytes < MAX_HELD_BYTES
        && buffered.resize(&upstream.proxy.gateway, upstream.proxy.caller.client, bytes).is_ok()
    {
        match upstream.read().await {
            Read::Silence => {}
            Read::Frame(frame) => {
                let data = frame.data_ref().map_or(&[][..], |data| data);
                let (count, is_finished) = glance(data);
                bytes += data.len();
                tokens.fetch_add(count, Ordering::Relaxed);
                keep(Read::Frame(frame));
                if is_finished {
                    return;
                }
            }
            last @ (Read::End | Read::Broken(_)) => {
                keep(last);
                break;
            }
        }
    }
    std::future::pending().await
}
