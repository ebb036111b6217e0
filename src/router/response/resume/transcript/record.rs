//! Records the tokens and the text of each event, and holds back the events that another engine could not continue.

use super::{Held, NO_IDS, STRUCTURED, Transcript};
use crate::response::resume::cut::{MATCHED_CHARS, Tail, last_chars};
use crate::response::resume::event::{Channel, Edits, Event, Head, unquote};
use crate::response::resume::splice::{Mismatch, Prompt};

/// The transcript keeps the end of the response's text (the tail). Once the tail exceeds this many bytes, it is
/// shortened to its last few characters.
const MAX_TAIL_BYTES: usize = 256;

impl Transcript {
    pub(super) fn record(&mut self, event: &Event<'_>, edits: &mut Edits<'_>) -> Result<(), Mismatch> {
        if let Some(splice) = &mut self.splice {
            let tokens = self.prompt_tokens + self.inherited_tokens.unwrap_or(0);
            let ids = self.ids.all().unwrap_or_default();
            splice.check(event, if self.text.is_some() { Prompt::Counted(tokens) } else { Prompt::Ids(&ids) })?;
        } else if self.head.is_none() {
            self.head = Some(Head::of(event));
            match event.prompt_token_ids() {
                Some(_) if self.ids.extracted_tokens() > 0 => self.prompt_tokens = self.ids.extracted_tokens(),
                Some(ids) if self.prompt_tokens == 0 => self.prompt_tokens = self.push_ids(ids.get().as_bytes()),
                None if self.text.is_none() => self.give_up(NO_IDS),
                _ => {}
            }
        }
        self.watch_for_unrepeatable(event);
        let is_counted = self.count(event);
        for (channel, json) in event.texts() {
            let text = match &mut self.splice {
                Some(splice) => Some(splice.trim(event, (channel, json), edits)?),
                None => unquote(json),
            };
            if is_counted && let Some(text) = text {
                if self.held.is_none() {
                    self.push_text(channel, &text);
                }
            } else {
                self.give_up(NO_IDS);
            }
        }
        if let Some(splice) = &mut self.splice {
            splice.conclude(event)?;
        }
        self.splice.take_if(|splice| splice.is_verified());
        self.is_finished |= event.finish_reason().is_some();
        self.has_final_usage |= event.usage.is_some() && !event.has_choices();
        Ok(())
    }

    /// Counts the event's output tokens. Returns whether the event has the token ids or counts that a continuation
    /// needs.
    fn count(&mut self, event: &Event<'_>) -> bool {
        if self.text.is_none()
            && let Some(ids) = event.token_ids()
        {
            self.output_tokens += self.push_ids(ids.get().as_bytes());
            return true;
        }
        let Some(counts) = event.counts() else {
            self.output_tokens += usize::from(event.texts().next().is_some() || event.has_tool_call());
            return false;
        };
        self.output_tokens = counts.completion_tokens.saturating_add(self.inherited_tokens.unwrap_or(0));
        if self.text.is_some() && self.prompt_tokens == 0 {
            self.prompt_tokens = counts.prompt_tokens;
        }
        self.text.is_some()
    }

    /// Once a tool call or structured output begins, holds its events back from the client, or else marks the stream as
    /// not resumable. Another engine could not continue from the middle of either, because its parser or grammar has to
    /// start at the beginning.
    fn watch_for_unrepeatable(&mut self, event: &Event<'_>) {
        let is_structured = self.options.has_grammar && event.texts().any(|(channel, _)| channel == Channel::Content);
        if self.held.is_some() || !is_structured && !event.has_tool_call() {
            return;
        }
        if !self.holds_calls || self.obstacle.is_some() {
            return self.give_up(if is_structured { STRUCTURED } else { "a tool call has begun" });
        }
        let last_text = self.tail.as_ref().map_or(0, |tail| tail.tokens);
        let after_tokens = if self.options.wants_each_token() { self.output_tokens } else { last_text };
        self.held = Some(Held { after_tokens, events: Vec::new() });
        self.shape = None;
    }

    /// While events are held, moves the bytes of `out` from `start` on into the held buffer. Releases the whole buffer
    /// to `out` once the response is finished or cannot be resumed.
    pub(super) fn hold_back(&mut self, out: &mut Vec<u8>, start: usize) {
        let Some(held) = &mut self.held else { return };
        held.events.extend(out.drain(start..));
        if self.is_finished || self.obstacle.is_some() {
            out.append(&mut held.events);
            self.held = None;
        }
    }

    /// Records a list of token ids, and returns their number.
    pub(super) fn push_ids(&mut self, list: &[u8]) -> usize {
        let (count, result) = self.ids.push(list);
        if result.is_err() {
            self.give_up(NO_IDS);
        }
        count
    }

    pub(super) fn push_text(&mut self, channel: Channel, text: &str) {
        if channel == Channel::Reasoning {
            self.reasoning_tokens = self.output_tokens;
        }
        if self.obstacle.is_none()
            && let Some(all) = self.text.as_mut()
        {
            all.push(channel, text);
        }
        self.tail.take_if(|tail| tail.channel != channel);
        let tail = self.tail.get_or_insert_with(|| Tail { channel, text: String::new(), tokens: 0 });
        let kept = MATCHED_CHARS[0];
        if tail.text.len() > MAX_TAIL_BYTES {
            tail.text = last_chars(&tail.text, kept).to_owned();
        }
        tail.text.push_str(if text.len() > MAX_TAIL_BYTES { last_chars(text, kept) } else { text });
        tail.tokens = self.output_tokens;
    }
}
