//! The request that continues a stream on another endpoint, until the client gets its events.

use seam_router::{Cut, Interruption, Mismatch, ResumePlan, Route, Transcript};

use super::super::accounting::Ending;
use super::super::proxy::Proxy;
use super::super::upstream::{Breakage, Read, Upstream};
use super::breakage_of;

/// A continuation that has begun. Nothing of it has reached the client.
pub(super) struct Continuation {
    pub(super) upstream: Upstream,
    pub(super) transcript: Transcript,
    /// The continuation's events so far, in the form in which the client would get them.
    pub(super) events: Vec<u8>,
    /// The number of the stream's output tokens that are included in the continuation's prompt.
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
    /// have granted the move. A plain chat continues as a completion if `prefers_text` is set, or if an engine requires
    /// it.
    ///
    /// # Errors
    /// The reason why no engine took it.
    pub(super) fn start(
        origin: &Proxy,
        (transcript, plan): (&Transcript, &ResumePlan),
        cut: &Cut,
        prefers_text: bool,
    ) -> impl Future<Output = Result<Self, String>> + Send + use<> {
        let (mut transcript, events) = transcript.continuation(cut);
        let cut_tokens = cut.tokens;
        let chat = (plan.demand().route == Route::Chat)
            .then(|| origin.gateway.cores.router.read(|fleet, _| fleet.engines.chat_support(plan.demand())));
        let remaining = plan.remaining_tokens(cut_tokens);
        let as_text = chat.filter(|chat| transcript.is_plain_chat() && (prefers_text || chat.missing_flag.is_some()));
        let context = as_text.and_then(|chat| chat.context.or(remaining.map(|_| u64::MAX)));
        let request = match (context, chat.filter(|chat| !chat.has_taker).and_then(|chat| chat.missing_flag)) {
            _ if remaining == Some(0) => Err("it has reached its limit of tokens".to_owned()),
            _ if transcript.needs_messages() => {
                plan.continuation_from(cut.text.as_deref().unwrap_or_default(), transcript.prompt_tokens(), cut_tokens)
            }
            (Some(context), _) => {
                transcript.convert_from_text();
                plan.continuation_as_text(&transcript.ids(), cut_tokens, context).map_err(|error| error.to_string())
            }
            (None, Some(flag)) => Err(format!("the engines need {flag} to continue a chat that is not plain text")),
            (None, None) => plan.continuation(&transcript.ids(), cut_tokens).map_err(|error| error.to_string()),
        };
        let started = request.and_then(|request| origin.continue_with(request));
        async move { Ok(Self { upstream: started?.await?, transcript, events, cut_tokens }) }
    }

    /// Reads the continuation until it is verified, and has either finished or produced more than `output_tokens`
    /// tokens. This method is cancel safe.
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
