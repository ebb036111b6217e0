//! Checks that a continuation really goes on where the client's stream stopped, before any of it is passed on.

use std::borrow::Cow;

use serde_json::value::RawValue;

use super::cut::Cut;
use super::event::{Channel, Edits, Event, ids_in, unquote};
use super::transcript::StreamOptions;

/// The number of tokens without text that a continuation may begin with. Four more are allowed for each character by
/// which the engine's text lags behind its tokens. Any more mean that the engine's output parser is in the wrong state,
/// and is swallowing the text.
const MAX_SILENT_TOKENS: usize = 16;

/// The reason why a continuation is not used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The engine has computed a different prompt from the one that it was sent.
    #[error("the engine did not accept the output so far as part of its prompt")]
    Prompt,
    /// The engine has sampled text that differs from what the client already has. Another attempt may match.
    #[error("the new text differs from the last characters that the client has")]
    Text,
    /// The continuation has content where the client's stream had reasoning, or the reverse. Either the reasoning ended
    /// exactly at the cut, or the engine's parser is in the wrong state. To tell the two apart, cut earlier, so that
    /// the continuation has to repeat some of the client's text.
    #[error("the engine did not continue the reasoning or the content that the client had last")]
    Channel,
    /// The engine's reasoning or tool parser cannot start in the middle of a response.
    #[error("the engine's output parser did not continue from the middle of the response")]
    Parser,
}

/// The evidence by which a continuation's prompt is checked.
#[derive(Clone, Copy)]
pub(crate) enum Prompt<'a> {
    Ids(&'a [u32]),
    Counted(usize),
}

/// The state of a continuation's first events.
#[derive(Clone, Debug)]
pub(super) struct Splice {
    has_prompt: bool,
    /// The rest of [`Cut::overlap`].
    overlap: String,
    /// The channel (such as content or reasoning) of the last text that the client received. It is kept only until the
    /// continuation produces its first text.
    channel: Option<Channel>,
    silent_tokens: usize,
    max_silent_tokens: usize,
    /// A tool parser may be silent until its call is complete.
    has_tools: bool,
    is_joined: bool,
}

impl Splice {
    pub(super) fn new(cut: &Cut, channel: Option<Channel>, options: &StreamOptions) -> Self {
        Self {
            has_prompt: false,
            overlap: cut.overlap.clone(),
            channel,
            silent_tokens: 0,
            max_silent_tokens: MAX_SILENT_TOKENS + 4 * options.lag_chars,
            has_tools: options.has_tools,
            is_joined: false,
        }
    }

    pub(super) fn is_verified(&self) -> bool {
        self.is_joined && self.has_prompt
    }

    /// Checks the next event. `prompt` is what the engine was sent.
    pub(super) fn check(&mut self, event: &Event<'_>, prompt: Prompt<'_>) -> Result<(), Mismatch> {
        let is_right = match prompt {
            _ if self.has_prompt => Some(true),
            Prompt::Ids(sent) => {
                let is_same = |ids: &RawValue| ids_in(ids.get().as_bytes()).eq(sent.iter().copied().map(Some));
                Some(event.prompt_token_ids().is_some_and(is_same))
            }
            // The first engine sent no token count, so there is nothing to compare with.
            Prompt::Counted(0) => Some(true),
            Prompt::Counted(tokens) => event.counts().map(|counts| counts.prompt_tokens == tokens),
        };
        self.has_prompt = is_right.map_or(Ok(false), |is_right| is_right.then_some(true).ok_or(Mismatch::Prompt))?;
        let has_swallowed = |splice: &Self| splice.silent_tokens > splice.max_silent_tokens;
        let first_text = event.texts().next().map(|(channel, _)| channel);
        // Treat a final text that ends in a control token as a parser failure. vLLM's parser for gpt-oss returns the
        // tokens that it could not place as raw text, including their control token.
        let is_raw = || event.finish_reason().is_some() && event.texts().any(|(_, text)| text.get().ends_with("|>\""));
        match (self.channel, first_text) {
            // Nothing has gone to the client yet, so this is an ordinary response.
            (None, _) => {}
            (Some(before), Some(now)) if before != now => return Err(Mismatch::Channel),
            (Some(_), Some(_)) if is_raw() || has_swallowed(self) => return Err(Mismatch::Parser),
            (Some(_), Some(_)) => self.channel = None,
            (Some(_), None) if event.has_tool_call() => self.channel = None,
            (Some(_), None) => {
                self.silent_tokens += event.token_ids().map_or(0, |ids| ids_in(ids.get().as_bytes()).count());
                if has_swallowed(self) && (!self.has_tools || event.finish_reason().is_some()) {
                    return Err(Mismatch::Parser);
                }
            }
        }
        Ok(())
    }

    /// Removes what the client already has from one text of the event, and returns the rest.
    pub(super) fn trim<'a>(
        &mut self,
        event: &Event<'_>,
        (channel, json): (Channel, &'a RawValue),
        edits: &mut Edits<'_>,
    ) -> Result<Cow<'a, str>, Mismatch> {
        let text = unquote(json).ok_or(Mismatch::Parser)?;
        if self.overlap.is_empty() {
            return Ok(text);
        }
        let rest = match self.overlap.strip_prefix(&*text).map(str::to_owned) {
            Some(overlap) => {
                self.overlap = overlap;
                String::new()
            }
            None => text.strip_prefix(&std::mem::take(&mut self.overlap)).ok_or(Mismatch::Text)?.to_owned(),
        };
        let copy = if channel == Channel::Reasoning { event.repeated_reasoning() } else { None };
        for value in copy.into_iter().chain([json]) {
            edits.replace(value, serde_json::Value::from(rest.as_str()).to_string());
        }
        Ok(rest.into())
    }

    /// Ends the checks of an event whose texts have been trimmed.
    pub(super) fn conclude(&mut self, event: &Event<'_>) -> Result<(), Mismatch> {
        let is_last_text = event.finish_reason().is_some() || event.has_tool_call();
        if is_last_text && !self.overlap.is_empty() {
            return Err(Mismatch::Text);
        }
        self.is_joined |= self.overlap.is_empty() && (is_last_text || self.channel.is_none() && !event.is_role());
        Ok(())
    }
}
