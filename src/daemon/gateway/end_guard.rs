//! Guards the end of a stream that cannot be resumed, so that a truncated response never looks complete.
//!
//! An engine closes the open text or tool call in the same way whether it has finished, aborted or failed. So each
//! closing event is held back until the next event shows which of these happened. The guard also removes the
//! [`Extras`].

use memchr::memmem;
use seam_engines::aborts::{self, AbortSigns, End};
use seam_router::{Extras, Route};
use seam_types::sse;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// The limit on the bytes that are held back. The last event of a response may contain all tokens of its prompt.
const MAX_HELD_BYTES: usize = 64 << 20;

/// What the guard does with one event.
enum Action {
    /// Send the held events to the client, followed by this event.
    Pass,
    /// Send this event ahead of the held events, because it says nothing about them.
    Overtake,
    Hold,
    /// Send this event and drop the held events, because it reports a failure.
    Fail,
    /// Drop this event, which contains usage that only the gateway asked for.
    Remove,
    /// This event ends the response. Unless the response is known to be complete, it is held back with the earlier
    /// events.
    End(End),
}

pub(super) struct EndGuard {
    route: Route,
    /// The signs by which this engine's aborts are recognised, or `None` if aborts are forwarded unchanged.
    signs: Option<AbortSigns>,
    extras: Extras,
    /// The bytes that have not been processed yet, normally an incomplete event. While `doubt` is set, they start with
    /// the event that ended the response.
    unread: Vec<u8>,
    held: Vec<u8>,
    doubt: Option<End>,
    has_call: bool,
    /// Whether the engine adds the usage to every event although the gateway did not ask for that. Such an engine would
    /// have sent the final usage event without being asked too, so that event is not removed.
    has_running_usage: bool,
    is_overflowed: bool,
}

impl EndGuard {
    pub(super) fn new(route: Route, signs: Option<AbortSigns>, extras: Extras) -> Self {
        let unread = Vec::new();
        let held = Vec::new();
        Self {
            route,
            signs,
            extras,
            unread,
            held,
            doubt: None,
            has_call: false,
            has_running_usage: false,
            is_overflowed: false,
        }
    }

    /// Takes the engine's next bytes, and returns the bytes to send to the client. Must not be called while `doubt` is
    /// set.
    pub(super) fn push(&mut self, data: &[u8]) -> Vec<u8> {
        let known = self.unread.len();
        self.unread.extend_from_slice(data);
        self.is_overflowed |= self.held_bytes() > MAX_HELD_BYTES;
        if self.is_overflowed {
            return self.finish();
        }
        let Some(events) = sse::take_events(&mut self.unread, known) else { return Vec::new() };
        let mut out = Vec::with_capacity(events.len());
        let mut rest = events.as_slice();
        while !rest.is_empty() {
            let (event, after) = rest.split_at(sse::end_of_first_event(rest).unwrap_or(rest.len()));
            let (action, edited) = self.examine(event);
            let event = edited.as_deref().unwrap_or(event);
            match action {
                Action::Pass | Action::End(End::Whole) => {
                    out.extend(std::mem::take(&mut self.held));
                    out.extend_from_slice(event);
                }
                Action::Overtake => out.extend_from_slice(event),
                Action::Hold => self.held.extend_from_slice(event),
                Action::Fail => {
                    self.held = Vec::new();
                    out.extend_from_slice(event);
                }
                Action::Remove => out.append(&mut with_fingerprint_of(event, std::mem::take(&mut self.held))),
                Action::End(doubt) => {
                    self.unread = [event, after, &self.unread].concat();
                    self.doubt = Some(doubt);
                    break;
                }
            }
            rest = after;
        }
        out
    }

    /// The reason to suspect that the response was aborted, if any. The client gets nothing more until `release` is
    /// called.
    pub(super) fn doubt(&self) -> Option<&End> {
        self.doubt.as_ref()
    }

    pub(super) fn confirm_abort(&mut self) {
        self.doubt = Some(End::Aborted);
    }

    /// Clears the suspicion of an abort, and returns the end of the response as the engine sent it.
    pub(super) fn release(&mut self) -> Vec<u8> {
        self.doubt = None;
        self.signs = None;
        let unread = std::mem::take(&mut self.unread);
        self.push(&unread)
    }

    /// Returns all that is left when the engine's body has ended.
    pub(super) fn finish(&mut self) -> Vec<u8> {
        [std::mem::take(&mut self.held), std::mem::take(&mut self.unread)].concat()
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.unread.len() + self.held.len()
    }

    /// Whether the guard is holding back at least one complete event.
    pub(super) fn holds_event(&self) -> bool {
        !self.held.is_empty() || self.doubt.is_some()
    }

    /// Stops guarding the stream, and returns all held bytes. Must not be called while `doubt` is set.
    pub(super) fn overflow(&mut self) -> Vec<u8> {
        self.is_overflowed = true;
        self.finish()
    }

    /// Whether the guard has given up, and passes all bytes on.
    pub(super) fn is_overflowed(&self) -> bool {
        self.is_overflowed
    }

    /// Decides what to do with an event. If the event contains extras, also returns a copy without them.
    fn examine(&mut self, event: &[u8]) -> (Action, Option<Vec<u8>>) {
        let Some(data) = sse::lines(event).find_map(sse::data) else { return (Action::Overtake, None) };
        let has = |text: &str| memmem::find(data, text.as_bytes()).is_some();
        let name = sse::lines(event).find_map(sse::name).and_then(|it| str::from_utf8(it).ok()).unwrap_or("").trim();
        let action = match (self.route, name, self.signs) {
            (Route::Responses, "response.completed" | "response.incomplete" | "response.failed", signs) => {
                let (end, json) = aborts::read_response(data, self.extras.raw_output.is_some());
                let action = match signs {
                    Some(_) if name == "response.failed" => Action::Fail,
                    Some(_) => Action::End(end),
                    None => Action::Pass,
                };
                let start = data.as_ptr().addr() - event.as_ptr().addr();
                let before = event.split_at(start).0;
                let after = event.split_at(start + data.len()).1;
                return (action, json.map(|json| [before, &json, after].concat()));
            }
            (_, "ping", _) => Action::Overtake,
            (_, "error", Some(_)) => Action::Fail,
            (Route::Responses, _, Some(_)) if name.ends_with(".done") => Action::Hold,
            (Route::Messages, "content_block_stop", Some(_)) => Action::Hold,
            (Route::Messages, "content_block_start", _) => {
                self.has_call |= has("\"tool_use\"") && begins_call(data);
                Action::Pass
            }
            (Route::Messages, "message_delta", Some(signs)) if signs.message.is_in(data, self.has_call) => {
                Action::End(End::Aborted)
            }
            (Route::Messages | Route::Responses, ..) => Action::Pass,
            (.., Some(_)) if aborts::has_abort_reason(data) => Action::End(End::Aborted),
            _ if !self.extras.final_usage || self.has_running_usage => Action::Pass,
            _ if has(r#""usage":{"#) && has(r#""choices":[]"#) && has_no_choices(data) => Action::Remove,
            _ if has(r#""usage":{"#) => {
                self.has_running_usage = !self.extras.running_usage;
                Action::Pass
            }
            _ if has(r#""finish_reason":""#) && self.held.is_empty() => Action::Hold,
            _ => Action::Pass,
        };
        (action, None)
    }
}

fn begins_call(event: &[u8]) -> bool {
    let event: Value = serde_json::from_slice(event).unwrap_or_default();
    event.pointer("/content_block/type").is_some_and(|kind| kind == "tool_use")
}

fn has_no_choices(event: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Event {
        choices: Vec<serde::de::IgnoredAny>,
    }
    serde_json::from_slice(event).is_ok_and(|Event { choices }| choices.is_empty())
}

/// Copies `system_fingerprint` from the removed `usage` event into `last`. vLLM puts the fingerprint in the final
/// event, which would have been `last` if the gateway had not asked for usage.
fn with_fingerprint_of(usage: &[u8], mut last: Vec<u8>) -> Vec<u8> {
    #[derive(Deserialize)]
    struct Event<'a> {
        #[serde(borrow)]
        system_fingerprint: &'a RawValue,
    }
    const NAME: &str = "\"system_fingerprint\":";
    let event = sse::data(usage).and_then(|json| serde_json::from_slice::<Event<'_>>(json).ok());
    if let Some(event) = event
        && let Some(end) = memchr::memrchr(b'}', &last)
        && memmem::find(&last, NAME.as_bytes()).is_none()
    {
        last.splice(end..end, format!(",{NAME}{}", event.system_fingerprint).into_bytes());
    }
    last
}

#[cfg(test)]
mod tests {
    use seam_engines::EngineKind;
    use seam_types::sse::DONE;
    use serde_json::json;

    use super::*;

    fn named(name: &str, data: &Value) -> String {
        format!("event: {name}\ndata: {data}\n\n")
    }

    fn guard(route: Route, kind: EngineKind, extras: Extras) -> EndGuard {
        EndGuard::new(route, kind.adapter().abort_signs, extras)
    }

    /// Checks what the client gets before an abort is suspected and what it gets in total, for every frame size.
    #[track_caller]
    fn assert_guarded(new: impl Fn() -> EndGuard, stream: &str, before_doubt: Option<&str>, whole: &str) {
        for size in 1..=stream.len() {
            let mut guard = new();
            let mut sent = Vec::new();
            let mut doubted = None;
            for frame in stream.as_bytes().chunks(size) {
                sent.extend(guard.push(frame));
                if guard.doubt().is_some() {
                    doubted = Some(String::from_utf8(sent.clone()).unwrap());
                    sent.extend(guard.release());
                }
            }
            sent.extend(guard.finish());
            assert_eq!((doubted.as_deref(), str::from_utf8(&sent).unwrap()), (before_doubt, whole), "frames of {size}");
        }
    }

    #[test]
    fn the_call_of_an_aborted_message_is_not_closed() {
        let block = |kind: &str| named("content_block_start", &json!({"content_block": {"type": kind}}));
        let stop = named("content_block_stop", &json!({}));
        let open = [block("text"), stop.clone(), block("tool_use")].concat();
        for (kind, reason, is_abort) in [
            (EngineKind::Vllm, Value::Null, true),
            (EngineKind::Vllm, json!("tool_use"), false),
            (EngineKind::Sglang, json!("end_turn"), true),
            (EngineKind::Sglang, json!("max_tokens"), false),
        ] {
            let last = named("message_delta", &json!({"delta": {"stop_reason": reason}}));
            let stream = [&open, &stop, &last, &named("message_stop", &json!({}))].map(String::as_str).concat();
            assert_guarded(
                || guard(Route::Messages, kind, Extras::default()),
                &stream,
                is_abort.then_some(&open),
                &stream,
            );
        }
    }

    #[test]
    fn an_error_takes_the_place_of_the_events_that_close_a_call() {
        let ping = named("ping", &json!({}));
        let empty = json!({});
        for (route, closing, error) in [
            (Route::Messages, "content_block_stop", "error"),
            (Route::Responses, "response.output_item.done", "response.failed"),
            (Route::Responses, "response.function_call_arguments.done", "error"),
        ] {
            let stream = [named(closing, &empty), ping.clone(), named(error, &empty)].concat();
            let expected = ping.clone() + &named(error, &empty);
            assert_guarded(|| guard(route, EngineKind::Sglang, Extras::default()), &stream, None, &expected);
            assert_guarded(|| EndGuard::new(route, None, Extras::default()), &stream, None, &stream);
        }
    }

    #[test]
    fn a_response_is_closed_only_once_its_last_token_is_judged() {
        let delta = named("response.function_call_arguments.delta", &json!({}));
        let stream = |raw: Value| {
            let last = json!({"response": {"status": "completed", "output_messages": raw}});
            [delta.clone(), named("response.output_item.done", &json!({})), named("response.completed", &last)].concat()
        };
        let extras = Extras { raw_output: Some("raw"), ..Extras::default() };
        let sent = stream(json!([{"message": "a", "tokens": [7]}]));
        assert_guarded(|| guard(Route::Responses, EngineKind::Vllm, extras), &sent, Some(&delta), &stream(Value::Null));
    }

    #[test]
    fn the_usage_that_only_the_gateway_asked_for_is_removed() {
        let new = || guard(Route::Chat, EngineKind::Vllm, Extras { final_usage: true, ..Extras::default() });
        let chunk =
            |reason: &str, more: &str| format!("data: {{\"choices\":[{{\"finish_reason\":{reason}}}]{more}}}\n\n");
        let text = chunk("null", "");
        let fingerprint = r#","system_fingerprint":"v""#;
        let usage = format!("data: {{\"choices\":[],\"usage\":{{}}{fingerprint}}}\n\n");
        for (reason, before_doubt) in [("\"stop\"", None), ("\"abort\"", Some(text.as_str()))] {
            let sent = [&text, &chunk(reason, ""), &usage, DONE];
            let seen = [&text, &chunk(reason, fingerprint), DONE];
            assert_guarded(new, &sent.concat(), before_doubt, &seen.concat());
        }
        let forced = [&chunk("\"stop\"", r#","usage":{}"#), &usage, DONE].concat();
        assert_guarded(new, &forced, None, &forced);
    }

    #[test]
    fn an_endless_event_is_not_held() {
        let mut guard = guard(Route::Chat, EngineKind::Vllm, Extras::default());
        assert!(guard.push(&vec![b'x'; MAX_HELD_BYTES]).is_empty());
        assert_eq!(
            (guard.push(b"x").len(), guard.push(b"y"), guard.is_overflowed()),
            (MAX_HELD_BYTES + 1, b"y".to_vec(), true)
        );
    }
}
