//! Divides a request for several choices into one request per choice. This is needed because a transferred KV cache can
//! be used only once, and for only one prompt.

use bytes::Bytes;
use serde_json::value::RawValue;

use super::legs::{Additions, Leg, members_without};
use super::outline::Outline;
use super::prompt::Prompt;
use super::route::Route;
use super::{BadBody, Request, SAMPLING_PARAMS, is_prompt_list, list, member};

/// The limit on prompts times choices. A larger request goes to one engine.
const MAX_PARTS: usize = 4_096;
/// The fields of SGLang's `/generate` that have either one value for a whole batch, or a list with one for each prompt.
const BATCH_FIELDS: [&str; 11] = [
    SAMPLING_PARAMS,
    "rid",
    "return_logprob",
    "logprob_start_len",
    "top_logprobs_num",
    "token_ids_logprob",
    "lora_path",
    "custom_logit_processor",
    "return_hidden_states",
    "extra_key",
    "cache_salt",
];
/// A batch with one of these fields is not divided, because their lists may belong to one prompt or to all.
const MEDIA_FIELDS: [&str; 4] = ["image_data", "audio_data", "video_data", "modalities"];

/// A request divided into one part per choice. The parts are in the order in which engines number them: those of the
/// first prompt come first.
#[derive(Clone, Debug)]
pub struct Parts {
    pub request: Request,
    prompt_field: &'static str,
    prompts: Vec<Bytes>,
    /// The other fields that have a value for each prompt.
    lists: Vec<(&'static str, Vec<Bytes>)>,
    /// Choices per prompt; at least 1.
    pub choices: usize,
    seed: Option<i64>,
    /// The estimated tokens of the longest prompt.
    pub longest: u64,
    /// The request has several choices at temperature 0, which vLLM rejects.
    pub(crate) repeats_greedy: bool,
}

impl Request {
    /// The request's parts, if it has several and each of them can be split.
    pub fn parts(&self) -> Option<Parts> {
        let route = self.demand.route;
        if self.demand.unsplittable.is_none() || !matches!(route, Route::Chat | Route::Completions | Route::Generate) {
            return None;
        }
        // Engines also accept numbers as strings.
        let option = |name| Some(self.option(name)?.trim_matches('"').trim());
        let option = |name| option(name).filter(|text| *text != "null");
        let choices = option("n").unwrap_or("1").trim_end_matches(".0").parse::<usize>().ok()?;
        // A seed of -1 means none.
        let seed = option("seed").map(str::parse::<i64>).transpose().ok()?.filter(|seed| *seed != -1);
        let is_greedy = option("temperature").is_some_and(|text| text.parse::<f64>() == Ok(0.0));
        let (prompt_field, prompt) = self.prompt()?;
        let text = std::str::from_utf8(prompt).ok()?;
        let has_prompts = text.strip_prefix('[').is_some_and(|items| items.trim_start().starts_with(['"', '[']));
        let list = if has_prompts && route != Route::Chat { Some(list::<&RawValue>(text)?) } else { None };
        let lists = match &list {
            Some(prompts) if route == Route::Generate => self.batch_lists(prompts.len(), choices)?,
            Some(_) | None => Vec::new(),
        };
        // Engines reject a list that mixes texts and token ids. Do not divide it, because each part alone would be
        // accepted.
        if list.iter().flat_map(|list| list.array_windows()).any(|[one, next]| kind(one) != kind(next)) {
            return None;
        }
        if !(2..=MAX_PARTS).contains(&choices.saturating_mul(list.as_ref().map_or(1, Vec::len))) {
            return None;
        }
        let (prompts, longest) = match list {
            None => (vec![prompt.clone()], self.demand.tokens),
            Some(list) => {
                let longest = list.iter().try_fold(0, |longest: u64, item| {
                    let outline = Outline::of(item.get());
                    let outline = outline.with_all_numbers();
                    let mut text = Prompt::default();
                    text.add(prompt_field, item.get(), &outline);
                    (!is_prompt_list(item.get())).then(|| longest.max(text.tokens()))
                });
                (list.iter().map(|item| prompt.slice_ref(item.get().as_bytes())).collect(), longest?)
            }
        };
        let repeats_greedy = is_greedy && choices > 1;
        let parts =
            Parts { request: self.clone(), prompt_field, prompts, lists, choices, seed, longest, repeats_greedy };
        // The parts of a beam search, for example, still cannot be split.
        parts.part(0).is_ok_and(|part| part.demand.unsplittable.is_none()).then_some(parts)
    }

    /// An option as JSON text. A native batch gives that of its first prompt.
    fn option(&self, name: &str) -> Option<&str> {
        if self.demand.route != Route::Generate {
            return self.text(name);
        }
        let params = self.text(SAMPLING_PARAMS)?;
        let first = list::<&RawValue>(params).and_then(|all| all.first().copied());
        member(first.map_or(params, RawValue::get), name)
    }

    /// The lists of a native batch. Returns `None` if the batch cannot be divided, or if an engine would reject it.
    fn batch_lists(&self, prompts: usize, choices: usize) -> Option<Vec<(&'static str, Vec<Bytes>)>> {
        if MEDIA_FIELDS.iter().any(|name| self.text(name).is_some()) {
            return None;
        }
        let mut lists = Vec::new();
        for name in BATCH_FIELDS {
            let Some((bytes, json)) = self.value(name).zip(self.text(name).filter(|json| json.starts_with('['))) else {
                continue;
            };
            let items = list::<&RawValue>(json)?;
            // A flat list of token ids is one value.
            if name == "token_ids_logprob" && items.iter().all(|item| kind(item).is_some_and(|it| it.is_ascii_digit()))
            {
                continue;
            }
            let has_own_choices = |item: &&RawValue| member(item.get(), "n").unwrap_or("1").parse() != Ok(choices);
            if items.len() != prompts || name == SAMPLING_PARAMS && items.iter().any(has_own_choices) {
                return None;
            }
            lists.push((name, items.iter().map(|item| bytes.slice_ref(item.get().as_bytes())).collect()));
        }
        Some(lists)
    }
}

/// The first byte of a JSON value, which tells its type.
fn kind(value: &RawValue) -> Option<u8> {
    value.get().bytes().next()
}

impl Parts {
    /// The number of parts: 2 to `MAX_PARTS`.
    pub fn count(&self) -> usize {
        self.prompts.len() * self.choices
    }

    /// The request for the choice with this index. Fails if there is none, or if the body has too many fields.
    pub fn part(&self, index: usize) -> Result<Request, BadBody> {
        let prompt = self.prompts.get(index / self.choices).ok_or(BadBody::Missing(self.prompt_field))?;
        let mut part = self.request.clone().with_field(self.prompt_field, prompt.clone());
        for (name, values) in &self.lists {
            part = part.with_field(name, values.get(index / self.choices).ok_or(BadBody::Missing(name))?.clone());
        }
        if part.demand.route != Route::Generate {
            part = part.with_field("n", "1");
            if let Some(seed) = self.seed {
                // Increment the seed for each choice, as vLLM does. With one seed, all choices would be equal.
                part = part.with_field("seed", seed.wrapping_add((index % self.choices) as i64).to_string());
            }
        } else if let Some(params) = part.value(SAMPLING_PARAMS).and_then(|it| members_without(it, |name| name == "n"))
        {
            part = part.with_field(SAMPLING_PARAMS, format!("{{{params}}}"));
        }
        Request::parse(part.demand.route, part.body(Leg::Aggregated, Additions::default()).joined())
    }
}
