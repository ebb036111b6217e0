//! Cuts an engine's bytes into events, and edits each event for the client.

use bytes::Bytes;
use seam_types::sse;
use serde_json::Value;

use super::{Interruption, Transcript};
use crate::response::resume::event::{Edits, Event};
use crate::response::resume::shape::Shape;
use crate::response::resume::splice::Mismatch;

/// The size limit for one event. It is large because the first event holds the prompt's token ids.
const MAX_EVENT_BYTES: usize = 64 << 20;
/// An event up to this size is held until it is complete, even when memory is short.
const MAX_USUAL_EVENT_BYTES: usize = 4 << 10;

impl Transcript {
    /// Takes the next bytes from the engine, and appends the bytes that the client should get to `out`.
    ///
    /// # Errors
    /// Fails if the stream is interrupted. `out` then holds the events before the interruption, and any further bytes
    /// from this engine are of no use.
    pub fn relay(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        let known = self.partial.len();
        let bytes = self.ids.extract_prompt(&mut self.partial, bytes);
        if self.ids.extracted_bytes() > MAX_EVENT_BYTES {
            return Err(Interruption::TooLarge);
        }
        self.relay_after(known, bytes, out)
    }

    /// Relays the buffered bytes in `partial`, followed by `bytes`. The first `known` bytes of `partial` are already
    /// known to contain no end of an event.
    fn relay_after(&mut self, known: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        if self.partial.is_empty() && sse::ends_event(bytes) {
            return self.relay_events(bytes, out);
        }
        self.partial.extend_from_slice(bytes);
        if self.is_overflowing {
            return self.relay_overflow(out);
        }
        let Some(events) = sse::take_events(&mut self.partial, known) else {
            return if self.partial.len() > MAX_EVENT_BYTES { Err(Interruption::TooLarge) } else { Ok(()) };
        };
        self.relay_events(&events, out)
    }

    /// Appends all that is held back to `out`. The stream cannot be resumed afterwards, and `why` is recorded as the
    /// reason.
    pub fn overflow(&mut self, why: &'static str, out: &mut Vec<u8>) {
        self.give_up(why);
        if let Some(held) = self.held.take() {
            out.extend(held.events);
        }
        if self.partial.len() > MAX_USUAL_EVENT_BYTES {
            self.is_overflowing = true;
            self.pass_partial(out);
        }
    }

    fn relay_overflow(&mut self, out: &mut Vec<u8>) -> Result<(), Interruption> {
        let Some(end) = sse::end_of_first_event(&self.partial) else {
            self.pass_partial(out);
            return Ok(());
        };
        let rest = self.partial.split_off(end);
        out.extend(std::mem::take(&mut self.partial));
        self.is_overflowing = false;
        self.relay_after(0, &rest, out)
    }

    /// Passes on the incomplete event in `partial`. The last two bytes are kept, because they may be the start of the
    /// blank line that ends the event.
    fn pass_partial(&mut self, out: &mut Vec<u8>) {
        let kept = self.partial.split_off(self.partial.len().saturating_sub(2));
        out.extend(std::mem::replace(&mut self.partial, kept));
    }

    fn relay_events(&mut self, events: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        let mut start = 0;
        let mut is_dropped = false;
        for line in sse::lines(events) {
            let rest = events.get(start..).unwrap_or_default();
            start += line.len();
            let sent = out.len();
            match sse::data(line) {
                Some(_) if self.relay_usual(line, out) => is_dropped = false,
                Some(_) => is_dropped = !self.relay_data((line, rest), out)?,
                // The blank line that ends a dropped event.
                None if std::mem::take(&mut is_dropped) => {}
                None => out.extend_from_slice(line),
            }
            self.hold_back(out, sent);
        }
        Ok(())
    }

    /// Passes on an event if it has the usual shape, and returns whether it did.
    fn relay_usual(&mut self, line: &[u8], out: &mut Vec<u8>) -> bool {
        let Some((channel, values)) = self.shape.as_ref().and_then(|it| Some((it.channel, it.read(line)?))) else {
            return false;
        };
        self.output_tokens += self.push_ids(values.ids);
        self.push_text(channel, values.text);
        let [before, after] = values.around_ids;
        let ids = if self.options.wants_token_ids { values.ids } else { b"null" };
        [before, ids, after].into_iter().for_each(|part| out.extend_from_slice(part));
        true
    }

    /// Passes the events held by [`Interruption::Aborted`] on to the client. Call this if the aborted stream could not
    /// be resumed.
    pub fn relay_abort(&mut self, events: &[u8], out: &mut Vec<u8>) -> Result<(), Interruption> {
        self.give_up("the engine has aborted it");
        self.passes_abort = true;
        self.relay_events(events, out)
    }

    /// Relays one data line, and returns false if its event is dropped. `rest` holds that line and the events after it.
    fn relay_data(&mut self, (line, rest): (&[u8], &[u8]), out: &mut Vec<u8>) -> Result<bool, Interruption> {
        let data = sse::data(line).unwrap_or_default().trim_ascii();
        let Ok(event) = serde_json::from_slice::<Event<'_>>(data) else {
            if self.splice.is_some() {
                return Err(Interruption::Mismatch(Mismatch::Prompt));
            }
            self.is_done |= sse::is_done(data);
            self.give_up("the stream has an event of an unknown form");
            out.extend_from_slice(line);
            return Ok(true);
        };
        if event.error.is_some() {
            return Err(Interruption::Error(Bytes::copy_from_slice(data)));
        }
        if event.finish_reason() == Some("\"abort\"") && !self.passes_abort {
            return Err(Interruption::Aborted(Bytes::copy_from_slice(rest)));
        }
        if self.is_converted
            && let Some(chat) = self.head.as_ref().and_then(|head| head.as_chat(&event))
        {
            let line = chat.strip_suffix('\n').unwrap_or_default().as_bytes();
            let event = serde_json::from_slice(sse::data(line).unwrap_or_default());
            return self.relay_event(&event.map_err(|_| Interruption::Mismatch(Mismatch::Parser))?, line, out);
        }
        self.relay_event(&event, line, out)
    }

    /// Relays an event that was parsed from `line`. Returns false if the event is dropped.
    fn relay_event(&mut self, event: &Event<'_>, line: &[u8], out: &mut Vec<u8>) -> Result<bool, Interruption> {
        let mut edits = Edits::new(line);
        self.record(event, &mut edits).map_err(Interruption::Mismatch)?;
        let is_final_usage = event.usage.is_some() && !event.has_choices();
        if self.inherited_tokens.is_some() && event.is_role() || is_final_usage && self.extras.final_usage {
            return Ok(false);
        }
        // When asked for token ids, vLLM sends an empty delta for each token that its parser swallows. Drop those.
        let is_empty = event.texts().next().is_none() && memchr::memmem::find(line, br#""delta":{}"#).is_some();
        if is_empty && event.finish_reason().is_none() && !self.options.wants_each_token() {
            return Ok(false);
        }
        let hides_prompt = !self.options.wants_token_ids || self.inherited_tokens.is_some();
        if hides_prompt && let Some(ids) = event.prompt_token_ids() {
            edits.replace(ids, "null");
        }
        if !self.options.wants_token_ids
            && let Some(ids) = event.token_ids()
        {
            edits.replace(ids, "null");
        }
        if self.inherited_tokens.is_some()
            && let Some(head) = self.head.as_ref()
        {
            head.adopt(event, &mut edits);
        }
        match (event.usage, self.inherited_tokens) {
            (Some(usage), _) if self.extras.running_usage && !is_final_usage => edits.remove("usage", usage),
            (Some(usage), Some(inherited)) => edits.replace(usage, self.whole_usage(usage.get(), inherited)),
            _ => {}
        }
        edits.write(out);
        if self.inherited_tokens.is_none() && !self.options.wants_logprobs && self.held.is_none() {
            self.shape = Shape::of(event, line).or(self.shape.take());
        }
        Ok(true)
    }

    /// The usage of the whole response, from that of a continuation.
    fn whole_usage(&self, json: &str, inherited: usize) -> String {
        let mut usage: Value = serde_json::from_str(json).unwrap_or_default();
        let prompt = self.prompt_tokens as u64;
        let inherited = inherited as u64;
        let mut change = |path: &str, change: &dyn Fn(u64) -> u64| {
            if let Some(count) = usage.pointer_mut(path).filter(|count| count.is_u64()) {
                *count = change(count.as_u64().unwrap_or(0)).into();
            }
        };
        change("/prompt_tokens", &|_| prompt);
        change("/completion_tokens", &|own| own.saturating_add(inherited));
        change("/prompt_tokens_details/cached_tokens", &|cached| cached.min(prompt));
        // Replace the count of reasoning tokens with the gateway's own. The continuing engine has not seen the
        // reasoning begin, so its count is wrong.
        for path in ["/completion_tokens_details/reasoning_tokens", "/reasoning_tokens"] {
            change(path, &|_| self.reasoning_tokens as u64);
        }
        usage.to_string()
    }
}
