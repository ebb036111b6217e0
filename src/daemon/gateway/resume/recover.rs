//! Continues a stream that has broken, or ends it with an error event.

use std::time::Duration;

use seam_config::GatewayConfig;
use seam_router::{Cause, Cut, Mismatch, MoveCause, Verdict};
use tokio::time::{Instant, sleep};

use super::super::accounting::Ending;
use super::super::upstream::Breakage;
use super::ResumableStream;
use super::continuation::{Continuation, Unusable};
use super::find_cut::find_cut;

/// How often a broken stream asks the router whether it may move. The interval is a twentieth of its wait so far, within
/// these limits, because the wait for a restart can last minutes.
const MIN_POLL: Duration = Duration::from_millis(25);
const MAX_POLL: Duration = Duration::from_secs(1);
/// How long a broken stream keeps retrying failed tokenizer calls. The calls go to the other engines, which are at
/// their busiest just after an engine has failed.
const TOKENIZER_PATIENCE: Duration = Duration::from_secs(10);
/// The maximum number of continuations to try, in search of one that begins with the text that the client already has.
const MAX_SAMPLES: usize = 4;

/// Why a broken stream was not resumed, and the value of the `result` label under which the metrics count it.
type NotResumed = (String, &'static str);

impl ResumableStream {
    pub(super) async fn recover(&mut self, mut breakage: Breakage) {
        self.abandon_warm_up("the stream broke first");
        if self.transcript.is_done() {
            return self.close(Ending::Complete);
        }
        if let Some(events) = self.transcript.closing_events()
            && !self.transcript.is_overflowing()
        {
            self.send(events);
            return self.close(Ending::Complete);
        }
        let Err((why, result)) = self.resume(&mut breakage).await else { return };
        let proxy = &mut self.upstream.proxy;
        if breakage.ending == Ending::EngineAborted
            && breakage.event.is_some()
            && !proxy.gateway.configured(GatewayConfig::passes_aborts)
            && proxy.is_abort_isolated().await
        {
            breakage.event = None;
        }
        let proxy = &self.upstream.proxy;
        proxy.record_not_resumed(&breakage.detail, &why, result);
        match &breakage.event {
            // Pass the abort on to the client as the engine sent it, with the finish reason and the usage.
            Some(aborted) if breakage.ending == Ending::EngineAborted => {
                let mut events = Vec::new();
                self.is_closed = self.transcript.relay_abort(aborted, &mut events).is_err();
                self.send(events);
                return self.upstream.proxy.end(breakage.ending);
            }
            Some(event) => self.send([b"data: ", &event[..], b"\n\ndata: [DONE]\n\n"].concat()),
            None => {
                // Abort the client's connection too, so that the client does not mistake the response for a complete
                // one.
                if !self.transcript.is_overflowing() {
                    self.send(proxy.error_event(&breakage.detail, &why));
                }
                self.ready.push_back(Err(breakage.detail));
            }
        }
        self.close(breakage.ending);
    }

    async fn find_cut(&self, needs_overlap: bool) -> Result<Cut, NotResumed> {
        let search = self.transcript.search(needs_overlap).map_err(|why| (why.to_owned(), "refused"))?;
        find_cut(&self.upstream.proxy, search, TOKENIZER_PATIENCE).await.map_err(|why| (why, "failed"))
    }

    /// Finds the cut. If the tokenizers fail because all engines have died too, it waits for one to return.
    async fn find_first_cut(&self) -> Result<Cut, NotResumed> {
        let cut = self.find_cut(false).await;
        if cut.is_ok() || self.ask_router(0) != Verdict::Wait {
            return cut;
        }
        self.await_budget().await?;
        self.find_cut(false).await
    }

    /// Continues the stream on another engine. If a continuation fails too, `breakage` is replaced with that failure.
    async fn resume(&mut self, breakage: &mut Breakage) -> Result<(), NotResumed> {
        let is_wrong = (breakage.ending == Ending::WrongOutput).then_some(Verdict::WRONG_OUTPUT);
        is_wrong.or(self.transcript.obstacle()).map_or(Ok(()), |why| Err((why.to_owned(), "refused")))?;
        self.upstream.proxy.mark_broken(breakage.ending.cause());
        self.await_budget().await?;
        let mut cut = self.find_first_cut().await?;
        let mut samples = 0;
        loop {
            let started =
                Continuation::start(&self.upstream.proxy, (&self.transcript, &self.plan), &cut, self.prefers_text);
            let mut continuation = started.await.map_err(|why| (why, "failed"))?;
            let from = self.upstream.proxy.responder_name();
            let Err(unusable) = continuation.reach(cut.tokens).await else {
                self.switch_to(continuation, MoveCause::Failure, &format!("{from}: {}", breakage.detail));
                return Ok(());
            };
            let cause = match unusable {
                Unusable::Mismatch(why @ (Mismatch::Text | Mismatch::Channel | Mismatch::Parser)) => {
                    continuation.upstream.proxy.record_unused(why);
                    samples += 1;
                    drop(continuation);
                    match why {
                        Mismatch::Text if samples < MAX_SAMPLES => {}
                        Mismatch::Channel if samples == 1 => cut = self.find_cut(true).await?,
                        _ if self.falls_back_to_text(why) => {}
                        _ => return Err((why.to_string(), "failed")),
                    }
                    continue;
                }
                Unusable::Mismatch(why @ Mismatch::Prompt) if self.falls_back_to_text(why) => {
                    continuation.upstream.proxy.record_unused(why);
                    continue;
                }
                Unusable::Mismatch(Mismatch::Prompt) => Cause::Unsupported,
                Unusable::Broken(ref second) => second.ending.cause(),
            };
            // Make the failed continuation the origin of the next one, so that the router counts the failure and avoids
            // that engine.
            self.upstream.proxy.end_attempt(format!("{from}: {}", breakage.detail));
            self.replace_upstream(continuation.upstream);
            self.upstream.proxy.mark_broken(cause);
            *breakage = Breakage::new(breakage.ending, unusable.detail());
            self.await_budget().await?;
        }
    }

    /// Waits until the move budget lets this stream move. No timeout is needed, because earlier moves either end or
    /// lose their claims, and the router limits the wait for an engine.
    async fn await_budget(&self) -> Result<(), NotResumed> {
        let began = Instant::now();
        loop {
            match self.ask_router(began.elapsed().as_millis() as u64) {
                Verdict::Move(_) => return Ok(()),
                Verdict::Refuse(why @ Verdict::NO_ENGINE) => return Err((why.to_owned(), "failed")),
                Verdict::Refuse(why) => return Err((why.to_owned(), "refused")),
                Verdict::Wait | Verdict::Stay => sleep((began.elapsed() / 20).clamp(MIN_POLL, MAX_POLL)).await,
            }
        }
    }
}
