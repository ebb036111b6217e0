//! Continues a stream that has broken, or ends it with an error event.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::super::accounting::Ending;
use super::super::upstream::Breakage;
use super::continuation::{Continuation, Unusable};
use super::{ResumableStream, detokenize};
use crate::cores::routing::{Attempt, Cause, Mismatch, MoveCause, Verdict};
use crate::engines::error_responses::status_of;

/// How often a broken stream asks for its turn in the move budget.
const BUDGET_POLL: Duration = Duration::from_millis(25);
/// The least time for which it asks, however short `gateway.wait` is.
const MIN_BUDGET_WAIT: Duration = Duration::from_secs(5);
/// The continuations that are sampled until one begins with the text that the client already has.
const MAX_SAMPLES: usize = 4;

/// The reason why a broken stream ends, and the `result` label that counts it.
type NotResumed = (String, &'static str);

impl ResumableStream {
    pub(super) async fn recover(&mut self, mut breakage: Breakage) {
        self.warm_up = None;
        if self.transcript.is_done() {
            return self.close(Ending::Complete);
        }
        if let Some(events) = self.transcript.closing_events() {
            self.send(events);
            return self.close(Ending::Complete);
        }
        let Err((why, result)) = self.resume(&mut breakage).await else { return };
        let proxy = &self.upstream.proxy;
        proxy.record_not_resumed(&breakage.detail, &why, result);
        match &breakage.event {
            Some(event) => self.send([b"data: ", &event[..], b"\n\ndata: [DONE]\n\n"].concat()),
            None => {
                // The client's connection breaks too, so that it does not take the response for complete.
                self.send(proxy.error_event(&breakage.detail, &why));
                self.ready.push_back(Err(breakage.detail));
            }
        }
        self.close(breakage.ending);
    }

    /// If a continuation fails too, `breakage` becomes that failure.
    async fn resume(&mut self, breakage: &mut Breakage) -> Result<(), NotResumed> {
        let refused = |why: &str| (why.to_owned(), "refused");
        let error = breakage.event.as_ref().and_then(|event| serde_json::from_slice(event).ok());
        if error.is_some_and(|error| status_of(&error) < 500) {
            return Err(refused("the engine found the request at fault"));
        }
        self.transcript.obstacle().map_or(Ok(()), |why| Err(refused(why)))?;
        self.upstream.proxy.mark_broken(breakage.ending.cause());
        self.await_budget().await?;
        let cut = detokenize::find_cut(&self.upstream.proxy, &self.transcript).await.map_err(|why| (why, "failed"))?;
        let mut samples = 0;
        loop {
            let started = Continuation::start(&self.upstream.proxy, (&self.transcript, &self.plan), &cut);
            let mut continuation = started.await.map_err(|why| (why, "failed"))?;
            let from = self.upstream.proxy.responder_name();
            let Err(unusable) = continuation.reach(cut.tokens).await else {
                self.switch_to(continuation, MoveCause::Failure, &format!("{from}: {}", breakage.detail));
                return Ok(());
            };
            let cause = match unusable {
                Unusable::Mismatch(why @ (Mismatch::Text | Mismatch::Parser)) => {
                    continuation.upstream.proxy.end_attempt(format!("{}{why}", Attempt::NOT_USED));
                    samples += 1;
                    if why == Mismatch::Parser || samples == MAX_SAMPLES {
                        return Err((why.to_string(), "failed"));
                    }
                    continue;
                }
                Unusable::Mismatch(Mismatch::Prompt) => Cause::Unsupported,
                Unusable::Broken(ref second) => second.ending.cause(),
            };
            // The next continuation starts from this one, so that the router avoids its engine and counts its failure.
            self.upstream.proxy.end_attempt(format!("{from}: {}", breakage.detail));
            self.replace_upstream(continuation.upstream);
            self.upstream.proxy.mark_broken(cause);
            *breakage = Breakage::new(breakage.ending, unusable.detail());
            self.await_budget().await?;
        }
    }

    async fn await_budget(&self) -> Result<(), NotResumed> {
        let limit = self.upstream.proxy.gateway.configured(|config| config.wait).max(MIN_BUDGET_WAIT);
        let began = Instant::now();
        loop {
            match self.ask_router() {
                Verdict::Move(_) => return Ok(()),
                Verdict::Refuse(why) => return Err((why.to_owned(), "refused")),
                Verdict::Wait | Verdict::Stay if began.elapsed() < limit => sleep(BUDGET_POLL).await,
                Verdict::Wait | Verdict::Stay => {
                    return Err((format!("the other engines had no capacity for {} s", limit.as_secs()), "failed"));
                }
            }
        }
    }
}
