//! A request for several answers as several requests for one. KV that is handed over serves one prompt, once.

use bytes::Bytes;
use serde_json::value::RawValue;

use super::{Ask, BadBody, Prompts};
use crate::gateway::Route;

/// Prompts times choices at most. A larger request is one engine's.
const MAX_PARTS: usize = 4_096;

/// The choices of a request, numbered as engines number them: those of the first prompt first.
#[derive(Clone, Debug)]
pub struct Parts {
    ask: Ask,
    prompts: Vec<Bytes>,
    /// Of each prompt, at least 1.
    pub choices: usize,
    seed: Option<i64>,
    /// Tokens of the longest prompt, about.
    pub longest: u64,
    /// It asks for the likeliest answer several times, which vLLM refuses.
    pub is_pointless: bool,
}

impl Ask {
    /// Its parts, where it has several and each can be split.
    #[must_use]
    pub fn parts(&self) -> Option<Parts> {
        self.whole.filter(|_| matches!(self.route, Route::Chat | Route::Completions))?;
        // Engines take numbers as words too.
        let word = |name| Some(std::str::from_utf8(self.value(name)?).ok()?.trim_matches('"').trim());
        let word = |name| word(name).filter(|word| *word != "null");
        let choices = word("n").unwrap_or("1").trim_end_matches(".0").parse::<usize>().ok()?;
        // -1 stands for none.
        let seed = word("seed").map(str::parse::<i64>).transpose().ok()?.filter(|seed| *seed != -1);
        let is_greedy = word("temperature").is_some_and(|word| word.parse::<f64>() == Ok(0.0));
        let prompt = self.value(self.route.prompt().0)?;
        let list = (self.route == Route::Completions).then(|| serde_json::from_slice::<Vec<&RawValue>>(prompt).ok());
        let is_list = |list: &Vec<&RawValue>| list.iter().any(|item| item.get().starts_with(['"', '[']));
        let list = list.flatten().filter(is_list);
        if !(2..=MAX_PARTS).contains(&choices.saturating_mul(list.as_ref().map_or(1, Vec::len))) {
            return None;
        }
        let (prompts, longest) = match list {
            None => (vec![prompt.clone()], self.tokens),
            Some(list) => {
                let longest = list.iter().try_fold(0, |longest, item| match Prompts::of(item.get()) {
                    Prompts::One(tokens) => Some(tokens.max(longest)),
                    Prompts::Many(_) => None,
                });
                (list.iter().map(|item| prompt.slice_ref(item.get().as_bytes())).collect(), longest?)
            }
        };
        let parts =
            Parts { ask: self.clone(), prompts, choices, seed, longest, is_pointless: is_greedy && choices > 1 };
        // A beam search, for one, is more than its choices.
        parts.part(0).is_ok_and(|part| part.whole.is_none()).then_some(parts)
    }

    /// Bytes of its body.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.body.len()
    }
}

impl Parts {
    /// How many there are: 2 to 4,096.
    #[must_use]
    pub fn count(&self) -> usize {
        self.prompts.len() * self.choices
    }

    /// The request for the choice with this index.
    ///
    /// # Errors
    /// There is no such choice, or the body has no room for another field.
    pub fn part(&self, index: usize) -> Result<Ask, BadBody> {
        let (field, _) = self.ask.route.prompt();
        let prompt = self.prompts.get(index / self.choices).ok_or(BadBody::Missing(field))?;
        let mut part = self.ask.clone().with_field(field, prompt.clone()).with_field("n", "1");
        if let Some(seed) = self.seed {
            // As vLLM counts on: with one seed all choices would be the same.
            part = part.with_field("seed", seed.wrapping_add((index % self.choices) as i64).to_string());
        }
        Ask::read(part.route, part.alone())
    }
}
