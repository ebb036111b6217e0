//! A prompt whose answer is known, for any language model: it asks for the rest of a list of random words.
//!
//! ```text
//! List: <6 words>
//! Copy: <the same 6>
//!
//! List: <16 other words>
//!
//! List: <the first 3 to 8 of them>
//! ```
//!
//! Even tiny models continue the list, and broken ones do not. The prompt needs no tokenizer and no chat template, and
//! its words are new each time, so no cache has it. Longer prompts have prose around the list, because small models
//! lose their place among hundreds of random words. For a model that works only within its chat template, the last line
//! is the start of the assistant's answer.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use seam_types::model::coded;
use seam_types::sse;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::EngineKind;

/// The id prefix of every request that Seam generates itself.
pub const REQUEST_ID_PREFIX: &str = "seam-trial-";
pub const LIST: &str = "List: ";

pub const OUTPUT_TOKENS: usize = 8;
const EXAMPLE_WORDS: usize = 6;
const LIST_WORDS: usize = 16;
/// The prompt ends with at least this many words from the start of the list. The actual number varies, so that the
/// answer starts at different positions.
const MIN_GIVEN_WORDS: usize = 3;
/// To pass, the output needs at least `MIN_RIGHT_WORDS` correct words and at most `MAX_WRONG_WORDS` wrong ones. The
/// limits allow for tokenizers that need two tokens per word.
const MIN_RIGHT_WORDS: usize = 4;
const MAX_WRONG_WORDS: usize = 2;
/// An upper bound on the tokens of a prompt without filler, including its output.
const SHORT_TOKENS: u64 = 64;
const FILLER: &str = "The sky was grey, and it was getting late. We walked on, and then we came back. ";
const FILLER_TOKENS: u64 = 21;
const INSTRUCTION: &str = "Repeat the last list.";
/// The largest KV block, in tokens, that a `Cached` prompt fills without padding. Hybrid models have blocks of hundreds
/// of tokens.
const SMALL_BLOCK_TOKENS: u64 = 32;
const MAX_BLOCK_TOKENS: u64 = 8_192;
/// Sparse attention takes effect only in prompts longer than this many tokens. Only long-context models use it.
const DENSE_TOKENS: u64 = 2_048;
const LONG_CONTEXT_TOKENS: u64 = 100_000;

/// The vocabulary of the lists. The words are short and common, so nearly every tokenizer encodes each as one token.
const WORDS: &str = "\
    air ant arm art bag ball band bank bar bath beach bear bed bee bell belt bike bird boat body bone book boot \
    bowl box brain bread brick brush bus cake camp cap car card cat cave chair chain chest city class clock \
    cloud club coal coast coat code coin cook corn court cow crown cup dance desk dirt dish dog door dream \
    dress drum duck dust ear earth edge egg eye face farm fence field film fire fish flag floor food foot \
    fork fox frame frog fruit game gas gate ghost gift glass goat gold grain grass hair hall hand hat head \
    heart heat hill hole home honey hook horn horse hotel house ice ink iron jam jar jet job juice key king \
    kit knee knife lab lake lamp land law leaf leg lemon light line lion lip lock log map mask meal meat \
    metal milk mill mind money moon motor mouse mouth movie mud music nail neck nest net night noise nose \
    note nurse nut oak ocean oil oven page paint pan paper park party path pen phone piano pie pig pilot pin \
    pipe plane plant plate pool port pot queen radio rail rain rat rice ring river road rock roof room root \
    rope rose salt sand sauce sea seat seed sheep shell ship shirt shoe shop silk skin sky smoke snake snow \
    soap soil song soup stage star steam steel stone storm sugar suit sun table tail tank tape tea team tent \
    tiger tool tooth tower town toy train tree truck tube van voice wall watch water wave wheel wind wine \
    wing wire wolf wood wool yard";

coded!(
    /// What a prompt exercises.
    PromptKind {
        /// The weights, and the first blocks of the KV cache.
        Short = "short",
        /// Exercises the prefix cache, with a list that an earlier request has left there.
        Cached = "cached",
        /// Exercises attention to distant KV blocks, and causes a KV transfer that is long enough to be timed.
        Long = "long",
    }
);

impl PromptKind {
    /// The token budget for a prompt of this kind and its output, provided that the model's context is long enough.
    pub fn max_tokens(self) -> u64 {
        match self {
            Self::Short => SHORT_TOKENS,
            Self::Cached => 200,
            Self::Long => 1_200,
        }
    }

    /// How many extra tokens a prompt of this kind needs in order to fill a cache block, or to trigger sparse
    /// attention.
    pub fn padding_tokens(self, block_tokens: u64, context_tokens: Option<u64>) -> u64 {
        match self {
            Self::Cached if (SMALL_BLOCK_TOKENS + 1..=MAX_BLOCK_TOKENS).contains(&block_tokens) => block_tokens * 5 / 4,
            Self::Long if context_tokens >= Some(LONG_CONTEXT_TOKENS) => DENSE_TOKENS * 5 / 4 - self.max_tokens(),
            Self::Short | Self::Cached | Self::Long => 0,
        }
    }
}

/// One prompt, with its answer.
#[derive(Clone, Debug)]
pub struct CopyPrompt {
    /// The prompt's text without its last line.
    list: String,
    given: String,
    expected: Vec<&'static str>,
    is_chat: bool,
}

impl CopyPrompt {
    /// Builds the prompt for this seed. It fits into `context_tokens`, even if a tokenizer needs twice the usual number
    /// of tokens.
    #[must_use]
    pub fn new(kind: PromptKind, seed: u64, context_tokens: u64) -> Self {
        Self::padded(kind, seed, context_tokens, 0)
    }

    /// Like [`new`](Self::new), but with extra filler. The filler goes after the list in a cached prompt, and before
    /// the list in a long prompt.
    pub fn padded(kind: PromptKind, seed: u64, context_tokens: u64, padding_tokens: u64) -> Self {
        let draw = |what: usize, below: usize| (FixedState::with_seed(seed).hash_one(what) % below as u64) as usize;
        let mut words: Vec<&'static str> = WORDS.split_whitespace().collect();
        words.sort_by_cached_key(|word| FixedState::with_seed(seed).hash_one(word));
        let (example, others) = words.split_at(EXAMPLE_WORDS);
        let (list, others) = others.split_at(LIST_WORDS);
        let (given, expected) =
            list.split_at(MIN_GIVEN_WORDS + draw(0, LIST_WORDS - OUTPUT_TOKENS - MIN_GIVEN_WORDS + 1));
        let example = example.join(" ");
        let list = list.join(" ");
        let mut list = format!("{LIST}{example}\nCopy: {example}\n\n{LIST}{list}\n\n");
        let sentences =
            (kind.max_tokens().min(context_tokens / 2).saturating_sub(SHORT_TOKENS) / FILLER_TOKENS) as usize;
        if sentences > 0 {
            // Start with a line of random words, so that the filler cannot match a prefix cached from an earlier
            // prompt.
            let first = others.split_at(EXAMPLE_WORDS).0.join(" ");
            let before = draw(1, sentences);
            let padding = padding_tokens.min((context_tokens / 2).saturating_sub(kind.max_tokens())) / FILLER_TOKENS;
            let early = if kind == PromptKind::Long { padding as usize } else { 0 };
            let late = padding as usize - early;
            let after = FILLER.repeat(sentences - 1 - before + late);
            let before = FILLER.repeat(early + before);
            list = format!("{LIST}{first}\n\n{before}\n\n{list}{after}\n\n");
        }
        let expected = expected.iter().copied().take(OUTPUT_TOKENS).collect();
        Self { list, given: given.join(" "), expected, is_chat: false }
    }

    /// The same prompt, as a chat if `is_chat`.
    pub fn in_form(self, is_chat: bool) -> Self {
        Self { is_chat, ..self }
    }

    /// The request to `/v1/completions`, or to the chat route.
    #[must_use]
    pub fn body(&self, model: &str, engine: Option<EngineKind>) -> Value {
        self.request(model, engine, &format!("{LIST}{}", self.given), OUTPUT_TOKENS)
    }

    /// A request that leaves the list in the engine's prefix cache.
    pub fn warm_up_body(&self, model: &str, engine: Option<EngineKind>) -> Value {
        self.request(model, engine, if self.is_chat { LIST.trim_end() } else { "" }, 1)
    }

    fn request(&self, model: &str, engine: Option<EngineKind>, last_line: &str, max_tokens: usize) -> Value {
        let mut fields = vec![
            ("model", json!(model)),
            ("max_tokens", json!(max_tokens)),
            ("temperature", json!(0)),
            ("stream", json!(true)),
        ];
        if self.is_chat {
            let user = json!({"role": "user", "content": format!("{}{INSTRUCTION}", self.list)});
            fields.push(("messages", json!([user, {"role": "assistant", "content": last_line}])));
            fields.extend([("continue_final_message", json!(true)), ("add_generation_prompt", json!(false))]);
        } else {
            fields.push(("prompt", json!(format!("{}{last_line}", self.list))));
        }
        // Set the penalty explicitly. Otherwise the engine uses the model's default, which may penalize repetition.
        if engine.is_some_and(|kind| kind.adapter().takes_ignore_eos) {
            fields.extend([("ignore_eos", json!(true)), ("repetition_penalty", json!(1))]);
        }
        Value::from_iter(fields)
    }

    /// The right output.
    #[must_use]
    pub fn expected(&self) -> String {
        self.expected.join(" ")
    }

    /// Whether `output` passes.
    #[must_use]
    pub fn is_answered_by(&self, output: &str) -> bool {
        let words: Vec<_> = output.split_whitespace().collect();
        // The token limit may truncate the last word.
        let is_right = |at: usize, word: &str, expected: &str| {
            word == expected || at + 1 == words.len() && expected.starts_with(word)
        };
        let pairs = words.iter().zip(&self.expected).enumerate();
        let right = pairs.filter(|(at, (word, expected))| is_right(*at, word, expected)).count();
        right >= MIN_RIGHT_WORDS && words.len().min(self.expected.len()) - right <= MAX_WRONG_WORDS
    }
}

/// The text of a completion, or of a streamed chat; `None` unless the response is complete.
pub fn output_text(response: &[u8], is_chat: bool) -> Option<String> {
    let response = String::from_utf8_lossy(response);
    let events: Vec<Value> = match serde_json::from_str(&response) {
        Ok(whole) => vec![whole],
        Err(_) => {
            sse::lines(response.as_bytes()).filter_map(|it| serde_json::from_slice(sse::data(it)?).ok()).collect()
        }
    };
    let field = |name| events.iter().filter_map(move |event| event.pointer(name)?.as_str());
    let is_complete = field("/choices/0/finish_reason").any(|reason| matches!(reason, "length" | "stop"));
    // Read the reasoning fields too, because the engine's reasoning parser may mistake the start of the answer for
    // reasoning.
    let of_chat = ["/choices/0/delta/content", "/choices/0/delta/reasoning", "/choices/0/delta/reasoning_content"];
    let places: &[&str] = if is_chat { &of_chat } else { &["/choices/0/text"] };
    let text = |event: &'_ Value| {
        places.iter().filter_map(|place| event.pointer(place)?.as_str()).find(|it| !it.is_empty()).map(str::to_owned)
    };
    is_complete.then(|| events.iter().filter_map(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(prompt: &CopyPrompt) -> String {
        prompt.body("m", None)["prompt"].as_str().unwrap().to_owned()
    }

    #[test]
    fn the_answer_stands_once_in_a_prompt_that_fits_the_context() {
        for (seed, kind) in (0..300).zip(PromptKind::ALL.iter().cycle()) {
            for (context, limit) in [(u64::MAX, kind.max_tokens()), (1_024, 512), (100, SHORT_TOKENS)] {
                let prompt = CopyPrompt::new(*kind, seed, context);
                let text = text(&prompt);
                assert_eq!(text.matches(&format!("{} {}", prompt.given, prompt.expected())).count(), 1, "{text}");
                assert!((text.split_whitespace().count() + OUTPUT_TOKENS) as u64 <= limit.min(kind.max_tokens()));
                assert!(text.starts_with(prompt.warm_up_body("m", None)["prompt"].as_str().unwrap()));
                assert_ne!(text[..40], self::text(&CopyPrompt::new(*kind, seed + 1, context))[..40]);
            }
        }
    }

    #[test]
    fn an_output_passes_if_nearly_all_its_words_are_right() {
        let expected = "ant bear cake dog egg fish gold hat".split(' ').collect();
        let prompt = CopyPrompt { list: String::new(), given: String::new(), expected, is_chat: false };
        for right in [" ant bear cake dog egg fish gold hat", "ant bear cake do", " ant bear cake dog egg fish\nList:"]
        {
            assert!(prompt.is_answered_by(right), "{right}");
        }
        for wrong in ["", "!!!!!!!!", " ant", " ant bear cake", " ant the the the", " ant bear cake dog a a a a"] {
            assert!(!prompt.is_answered_by(wrong), "{wrong}");
        }
    }

    #[test]
    fn only_a_complete_response_has_a_text() {
        let event = |text, reason| json!({"choices": [{"text": text, "finish_reason": reason}]});
        let stream =
            |reason| format!("data: {}\r\n\r\ndata:{}\n\ndata: [DONE]\n\n", event(" a", None), event(" b", reason));
        assert_eq!(output_text(stream(Some("length")).as_bytes(), false).as_deref(), Some(" a b"));
        assert_eq!(output_text(event("", Some("stop")).to_string().as_bytes(), false).as_deref(), Some(""));
        for broken in [stream(None), stream(Some("abort")), stream(Some("error")), "<html>".to_owned()] {
            assert_eq!(output_text(broken.as_bytes(), false), None, "{broken}");
        }
    }

    #[test]
    fn prompts_fill_a_large_block_and_reach_sparse_attention() {
        let words = |kind: PromptKind, block, context| {
            let prompt = CopyPrompt::padded(kind, 1, context, kind.padding_tokens(block, Some(context)));
            prompt.list.split([' ', ',', '.']).count() as u64
        };
        assert!(words(PromptKind::Cached, 16, 8_192) < 200 && words(PromptKind::Cached, 528, 8_192) > 528);
        assert!(words(PromptKind::Long, 16, 8_192) < 1_200 && words(PromptKind::Long, 16, 163_840) > DENSE_TOKENS);
        assert!(words(PromptKind::Cached, 4_096, 2_048) < 1_024, "the context is the limit");
    }

    #[test]
    fn a_chat_ends_with_the_start_of_the_answer_which_may_come_as_reasoning() {
        let prompt = CopyPrompt::new(PromptKind::Short, 1, u64::MAX).in_form(true);
        assert_eq!(prompt.body("m", None)["messages"][1]["content"], format!("{LIST}{}", prompt.given));
        let deltas = [json!({"content": ""}), json!({"content": null, "reasoning": " a"}), json!({"content": " b"})];
        let events = deltas.map(|delta| json!({"choices": [{"delta": delta, "finish_reason": "length"}]}));
        let stream = events.map(|event| format!("data: {event}\n\n")).concat();
        assert_eq!(output_text(stream.as_bytes(), true).as_deref(), Some(" a b"));
    }
}
