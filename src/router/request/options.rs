//! The options of a request that decide whether it can be split.
//!
//! Engines also accept numbers and booleans as strings, so an option counts as on unless it is certainly off.

use std::borrow::Cow;

use seam_engines::{Feature, Features, MAX_TRANSFERRED_LOGPROBS};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::profile::Unsplittable;
use super::route::Route;
use super::{member, string};

/// The type prefixes of tools that an engine runs itself. The client runs all others.
const BUILT_IN_TOOLS: [&str; 6] = ["web_search", "browser", "code_interpreter", "python", "container", "mcp"];

/// Options that request per-token prompt outputs, which no KV transfer carries.
const PROMPT_OUTPUTS: [&str; 3] = ["return_hidden_states", "return_routed_experts", "return_indexer_topk"];

pub(super) struct Options<'a, F> {
    pub(super) route: Route,
    /// A top-level field as JSON text, unless it is null.
    pub(super) field: F,
    /// The members of a native route's `sampling_params`.
    pub(super) params: Vec<(Cow<'a, str>, &'a RawValue)>,
}

impl<'a, F: Fn(&str) -> Option<&'a str>> Options<'a, F> {
    /// The reason why no engines can split the request, if any.
    pub(super) fn unsplittable(&self) -> Option<Unsplittable> {
        if self.route == Route::Responses && (self.field)("tools").is_some_and(has_built_in_tools) {
            return Some(Unsplittable::BuiltInTools);
        }
        if self.exceeds("n", 1.0) {
            return Some(Unsplittable::SeveralChoices);
        }
        if self.route == Route::Generate && self.value("session_params").is_some() {
            return Some(Unsplittable::PreviousResponse);
        }
        self.exceeds("beam_width", 1.0).then_some(Unsplittable::BeamSearch)
    }

    /// The request's features that only some engines can split.
    pub(super) fn features(&self) -> Features {
        let route = self.route;
        let mut features = Features::default();
        if route.is_auxiliary() {
            return features;
        }
        features.add_if(Feature::MessagesRoute, route == Route::Messages);
        features.add_if(Feature::ResponsesRoute, route == Route::Responses);
        features.add_if(Feature::NativeRoute, route.is_native());
        features.add_if(Feature::BestOf, self.exceeds("best_of", 1.0));
        features.add_if(Feature::BeamSearch, self.is_on("use_beam_search"));
        let starts_in_prompt = self.exceeds("logprob_start_len", -1.0) && self.is_on("return_logprob");
        // A chat with `echo` returns prompt logprobs even without `logprobs`.
        let echoes = self.is_on("echo") && (route == Route::Chat || self.value("logprobs").is_some());
        features.add_if(Feature::PromptLogprobs, echoes || starts_in_prompt || self.value("prompt_logprobs").is_some());
        let is_repeated = (starts_in_prompt || self.value("token_ids_logprob").is_some()) && self.is_on("stream");
        features.add_if(Feature::PromptOutputs, is_repeated || PROMPT_OUTPUTS.into_iter().any(|name| self.is_on(name)));
        let is_many = |name| self.value(name).and_then(|it| it.parse().ok()) > Some(MAX_TRANSFERRED_LOGPROBS as f64);
        features
            .add_if(Feature::ManyLogprobs, ["logprobs", "top_logprobs", "top_logprobs_num"].into_iter().any(is_many));
        if let Some(choice) = (self.field)("tool_choice") {
            let kind = string(member(choice, "type").unwrap_or(choice));
            features.add_if(Feature::NamedTool, route == Route::Messages && kind == "tool");
            features.add_if(Feature::RequiredTool, kind == "required" || kind == "any");
        }
        let budget = (self.field)("thinking").and_then(|thinking| member(thinking, "budget_tokens"));
        features.add_if(Feature::ThinkingBudget, budget.is_some());
        features
    }

    /// Whether the response has the prompt's logprobs in a single place, so that they can be copied between legs.
    pub(super) fn needs_prompt_logprobs(&self) -> bool {
        match self.route {
            Route::Completions => self.is_on("echo") && self.exceeds("logprobs", 0.0),
            Route::Generate => self.is_on("return_logprob") && !self.is_on("stream"),
            Route::Chat | Route::Responses | Route::Messages | Route::GenerateTokens | Route::Auxiliary(_) => false,
        }
    }

    /// An option's value, without quotes, and without the brackets of a batch of one.
    fn value(&self, name: &str) -> Option<&'a str> {
        let param = || self.params.iter().rev().find(|(key, _)| key == name).map(|(_, value)| value.get());
        let text = param().filter(|text| *text != "null").or_else(|| (self.field)(name))?;
        Some(text.trim_matches(|letter: char| "\"[]".contains(letter) || letter.is_whitespace()))
    }

    fn is_on(&self, name: &str) -> bool {
        const OFF: [&str; 7] = ["false", "0", "0.0", "no", "off", "f", "n"];
        self.value(name).is_some_and(|text| !OFF.iter().any(|off| text.eq_ignore_ascii_case(off)))
    }

    fn exceeds(&self, name: &str, limit: f64) -> bool {
        self.value(name).is_some_and(|text| !text.parse::<f64>().is_ok_and(|number| number <= limit))
    }
}

fn has_built_in_tools(tools: &str) -> bool {
    #[derive(Deserialize)]
    struct Tool<'a> {
        #[serde(borrow, default, rename = "type")]
        kind: Cow<'a, str>,
    }
    let is_built_in = |tool: &Tool<'_>| BUILT_IN_TOOLS.iter().any(|start| tool.kind.starts_with(start));
    super::list::<Tool<'_>>(tools).is_some_and(|tools| tools.iter().any(is_built_in))
}
