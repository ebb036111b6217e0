//! Divides a request for several choices into one request per choice. This is needed because a transferred KV cache can
//! be used only once, and for only one prompt.

use bytes::Bytes;
use serde_json::value::RawValue;

use super::legs::{Additions, Leg};
use super::outline::Outline;
use super::prompt::Prompt;
use super::route::Route;
use super::{BadBody, Request, is_prompt_list};

/// The limit on prompts times choices. A larger request goes to one engine.
const MAX_PARTS: usize = 4_096;

/// A request divided into one part per choice. The parts are in the order in which engines number them: those of the
/// first prompt come first.
#[derive(Clone, Debug)]
pub struct Parts {
    pub request: Request,
    prompt_field: &'static str,
    prompts: Vec<Bytes>,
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
        if self.demand.unsplittable.is_none() || !matches!(self.demand.route, Route::Chat | Route::Completions) {
            return None;
        }
        // Engines also accept numbers as strings.
        let option = |name| Some(std::str::from_utf8(self.value(name)?).ok()?.trim_matches('"').trim());
        let option = |name| option(name).filter(|text| *text != "null");
        let choices = option("n").unwrap_or("1").trim_end_matches(".0").parse::<usize>().ok()?;
        // A seed of -1 means none.
        let seed = option("seed").map(str::parse::<i64>).transpose().ok()?.filter(|seed| *seed != -1);
        let is_greedy = option("temperature").is_some_and(|text| text.parse::<f64>() == Ok(0.0));
        let (prompt_field, prompt) = self.prompt()?;
        let list = (self.demand.route == Route::Completions).then(|| serde_json::from_slice(prompt).ok());
        let has_prompts = |list: &Vec<&RawValue>| list.iter().any(|item| item.get().starts_with(['"', '[']));
        let list = list.flatten().filter(has_prompts);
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
                    let mut text = Prompt::default();
                    text.add(prompt_field, item.get(), &Outline::of(item.get()).with_all_numbers());
                    (!is_prompt_list(item.get())).then(|| longest.max(text.tokens()))
                });
                (list.iter().map(|item| prompt.slice_ref(item.get().as_bytes())).collect(), longest?)
            }
        };
        let repeats_greedy = is_greedy && choices > 1;
        let parts = Parts { request: self.clone(), prompt_field, prompts, choices, seed, longest, repeats_greedy };
        // The parts of a beam search, for example, still cannot be split.
        parts.part(0).is_ok_and(|part| part.demand.unsplittable.is_none()).then_some(parts)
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
        let mut part = self.request.clone().with_field(self.prompt_field, prompt.clone()).with_field("n", "1");
        if let Some(seed) = self.seed {
            // Increment the seed for each choice, as vLLM does. With one seed, all choices would be equal.
            part = part.with_field("seed", seed.wrapping_add((index % self.choices) as i64).to_string());
        }
        Request::parse(part.demand.route, part.body(Leg::Aggregated, Additions::default()).joined())
    }
}
