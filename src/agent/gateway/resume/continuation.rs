//! The request that continues a stream on another endpoint, until the client gets its events.

use super::super::accounting::Ending;
use super::super::proxy::Proxy;
use super::super::upstream::{Breakage, Read, Upstream};
use super::breakage_of;
use crate::cores::routing::{Cut, Interruption, Mismatch, ResumePlan, Transcript};

/// A continuation that has begun. Nothing of it has reached the client.
pub(super) struct Continuation {
    pub(super) upstream: Upstream,
    pub(super) transcript: Transcript,
    /// Its events so far, as the client would get them.
    pub(super) events: Vec<u8>,
    /// The output tokens in its prompt.
    pub(super) cut_tokens: usize,
}

/// The reason why a continuation that had begun is of no use.
pub(super) enum Unusable {
    Mismatch(Mismatch),
    Broken(Breakage),
}

impl Unusable {
    pub(super) fn detail(&self) -> String {
        match self {
            Self::Mismatch(why) => why.to_string(),
            Self::Broken(breakage) => breakage.detail.clone(),
        }
    }
}

impl Continuation {
    /// Routes the continuation of `origin`'s stream from `cut`, and resolves when its response begins. The router must
    /// have granted the move.
    ///
    /// # Errors
    /// The reason why no engine took it.
    pub(super) fn start(
        origin: &Proxy,
        (transcript, plan): (&Transcript, &ResumePlan),
        cut: &Cut,
    ) -> impl Future<Output = Result<Self, String>> + Send + use<> {
        let ((transcript, events), cut_tokens) = (transcript.continuation(cut), cut.tokens);
        let request = match plan.remaining_tokens(cut_tokens) {
            Some(0) => Err("it has reached its limit of tokens".to_owned()),
            _ => plan.continuation(transcript.ids(), cut_tokens).map_err(|error| error.to_string()),
        };
        let started = request.and_then(|request| origin.continue_with(request));
        async move { Ok(Self { upstream: started?.await?, transcript, events, cut_tokens }) }
    }

    /// Reads until it is verified and has more than `output_tokens`, or is finished. Cancel safe.
    pub(super) async fn reach(&mut self, output_tokens: usize) -> Result<(), Unusable> {
        let broken = |ending, detail| Unusable::Broken(Breakage::new(ending, detail));
        loop {
            let transcript = &mut self.transcript;
            if transcript.is_verified() && (transcript.output_tokens() > output_tokens || transcript.is_finished()) {
                return Ok(());
            }
            match self.upstream.read().await {
                Read::Frame(frame) => {
                    match transcript.relay(&frame.into_data().unwrap_or_default(), &mut self.events) {
                        Ok(()) => {}
                        Err(Interruption::Mismatch(why)) => return Err(Unusable::Mismatch(why)),
                        Err(other) => return Err(Unusable::Broken(breakage_of(other))),
                    }
                }
                Read::Silence => {}
                Read::End => return Err(broken(Ending::EngineDisconnected, "the stream ended before its last event")),
                Read::Broken(breakage) => return Err(Unusable::Broken(breakage)),
            }
        }
    }
}
