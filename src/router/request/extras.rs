//! Extra data that the gateway asks an engine to add to its response. The client never sees it.

use super::legs::members_without;
use super::resume_plan::is_set;
use super::route::Route;
use super::{Request, Unsplittable, member};
use crate::engines::Contact;

const STREAM_OPTIONS: &str = "stream_options";
const FINAL_USAGE: &str = "include_usage";
const RUNNING_USAGE: &str = "continuous_usage_stats";
/// If a request sets any of these fields, a complete response may end in an ordinary text token, so its last token
/// cannot reveal an abort.
const OTHER_ENDINGS: [&str; 4] = ["stop", "stop_token_ids", "include_stop_str_in_output", "repetition_detection"];

/// The additions that a client has not asked for itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extras {
    /// A final event with the usage. It holds the engine's counts for the gateway's logs and metrics.
    pub final_usage: bool,
    /// The usage in every event, which is needed to resume a chat without token ids.
    pub running_usage: bool,
    /// The field that adds the raw tokens to a response. The last token shows whether the response was aborted.
    pub raw_output: Option<&'static str>,
}

impl Extras {
    /// The field of the request that asks for these extras, if there are any.
    pub fn field(self) -> Option<&'static str> {
        self.raw_output.or((self.final_usage || self.running_usage).then_some(STREAM_OPTIONS))
    }
}

impl Request {
    /// The extras for the leg that generates the response on `engine`.
    pub fn extras(&self, engine: &Contact) -> Extras {
        let route = self.demand.route;
        let adapter = engine.kind.map(|kind| kind.adapter());
        let Some((adapter, signs)) = adapter.and_then(|it| Some((it, it.abort_signs?))) else {
            return Extras::default();
        };
        let streams = &adapter.token_streams;
        let has_ids = self.needs_token_ids && streams.routes.contains(&route.path());
        let options = self.text(STREAM_OPTIONS).unwrap_or("{}");
        match route {
            Route::Responses
                if self.needs_abort_signs && self.demand.unsplittable != Some(Unsplittable::Background) =>
            {
                let is_usable = |field: &&str| !OTHER_ENDINGS.iter().chain([field]).any(|name| self.has_value(name));
                Extras { raw_output: signs.raw_output_field.filter(is_usable), ..Extras::default() }
            }
            Route::Chat | Route::Completions if self.needs_usage && options.starts_with('{') => {
                let last = member(options, FINAL_USAGE);
                let running = member(options, RUNNING_USAGE).is_some_and(is_set);
                Extras {
                    // Do not add `include_usage` if the client set `continuous_usage_stats`, because vLLM would then
                    // start to send the running usage too.
                    final_usage: !last.map_or(engine.streams_usage, is_set) && !running,
                    running_usage: self.needs_token_ids && !has_ids && streams.continues_text.is_some() && !running,
                    raw_output: None,
                }
            }
            _ => Extras::default(),
        }
    }

    /// The value of [`Extras::field`] as JSON.
    pub(super) fn value_for(&self, extras: Extras) -> String {
        if extras.raw_output.is_some() {
            return "true".to_owned();
        }
        let added = [(FINAL_USAGE, extras.final_usage), (RUNNING_USAGE, extras.running_usage)];
        let own = self.value(STREAM_OPTIONS).and_then(|own| members_without(own, |name| added.contains(&(name, true))));
        let added = added.iter().filter(|(_, is_added)| *is_added).map(|(name, _)| format!(r#""{name}":true"#));
        format!("{{{}}}", own.filter(|own| !own.is_empty()).into_iter().chain(added).collect::<Vec<_>>().join(","))
    }
}
