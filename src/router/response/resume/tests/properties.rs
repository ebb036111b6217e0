//! Seeded random requests, each with a stream that breaks once or twice at any byte.

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;

const SEEDS: u64 = 600;
/// The words include characters of up to four bytes, characters that JSON escapes, and parts of the stop strings.
const WORDS: [&str; 16] =
    [" the", " cat", " end", ".", "\n\n", "User", ":", " EN", "D", "E", " 你好", "。", "🙂", " café", " \"a\"", "\\"];
const STOPS: [&str; 7] = ["END", ".", "\n\nUser:", "好。", " the end", "🙂🙂", "cat cat"];
/// The test requires the search to find a cut (a point at which the stream can be resumed) whenever a simple one exists
/// within this many tokens of the output's end.
const SEARCHED_TOKENS: usize = 8;

struct Random(ChaCha8Rng);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0.next_u32() as usize % limit
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Returns the tokens of `first`, followed by those of some random words. Each word is divided into tokens by
    /// bytes, so a token may end in the middle of a character.
    fn sentence(&mut self, first: &str) -> Vec<u32> {
        let mut ids = tokens(first);
        for _ in 0..2 + self.below(10) {
            let word = self.pick(&WORDS);
            let size = 1 + self.below(4);
            ids.extend(word.as_bytes().chunks(size).map(token));
        }
        ids
    }
}

#[derive(Debug)]
struct Case {
    route: Route,
    options: Value,
    stops: Vec<&'static str>,
    engine: Engine,
}

impl Case {
    fn draw(random: &mut Random) -> Self {
        let route = random.pick(&ROUTES);
        let mut script = Vec::new();
        let mut parser = Parser::Off;
        if route == Route::Chat && random.one_in(2) {
            script.extend(random.sentence("<think>|Hmm,"));
            script.extend(tokens("</think>"));
            parser = Parser::ReadsPrompt;
        }
        script.extend(random.sentence("Well"));
        let stops: Vec<&'static str> = (0..random.below(3)).map(|_| random.pick(&STOPS)).collect();
        let max_tokens = if random.one_in(4) { 1 + random.below(script.len()) } else { script.len() + 4 };
        let min_tokens = if random.one_in(3) { random.below(max_tokens + 1) } else { 0 };
        let mut options = json!({"stop": stops, "max_tokens": max_tokens, "min_tokens": min_tokens});
        options["include_stop_str_in_output"] = json!(random.one_in(3));
        options["return_token_ids"] = json!(random.one_in(10));
        options["stream_options"]["include_usage"] = json!(!random.one_in(4));
        options["stream_options"]["continuous_usage_stats"] = json!(random.one_in(3));
        if route == Route::Chat && random.one_in(10) {
            options["logprobs"] = json!(true);
        }
        if route == Route::Chat && random.one_in(5) {
            options["tools"] = json!([{"type": "function", "function": {"name": "f"}}]);
        }
        let engine = Engine { parser, tokens_per_event: 1 + random.below(3), ..Engine::new(script) };
        Self { route, options, stops, engine }
    }

    /// Whether the client sees each token, so that none may be generated twice.
    fn sees_tokens(&self) -> bool {
        self.options["return_token_ids"] == true || self.options["logprobs"] == true
    }

    /// Whether a simple cut exists among the last tokens: the client has all text up to it, and it splits neither a
    /// character nor a stop string.
    fn has_plain_cut(&self, stream: &Stream) -> bool {
        let response = Response::of(&stream.received);
        let output = &stream.transcript.ids()[tokens(PROMPT).len()..];
        let received = format!("{}{}", response.reasoning, response.content);
        (output.len().saturating_sub(SEARCHED_TOKENS)..=output.len()).any(|count| {
            let text = detokenize(&output[..count]).replace("<think>", "").replace("</think>", "");
            let is_open = |stop: &str| stop.char_indices().skip(1).any(|(end, _)| text.ends_with(&stop[..end]));
            received.starts_with(&text) && !self.stops.iter().copied().any(is_open)
        })
    }
}

#[test]
fn a_stream_that_breaks_anywhere_ends_like_the_unbroken_one() {
    let mut once = 0_u64;
    let mut twice = 0_u64;
    let mut refused = 0_u64;
    'seeds: for seed in 0..SEEDS {
        let mut random = Random(ChaCha8Rng::seed_from_u64(seed));
        let case = Case::draw(&mut random);
        let mut stream = Stream::start(case.route, &case.options, &case.engine);
        let mut engine = case.engine.clone();
        let mut moves = 0;
        for _ in 0..1 + random.below(2) {
            stream.frame_bytes = random.pick(&[7, 50, 190, 1_000]);
            stream.read_bytes(random.below(stream.unread.len() + 1));
            let is_finished = stream.transcript.is_finished();
            engine = Engine { tokens_per_event: 1 + random.below(3), ..engine.peer() };
            match stream.move_to(&engine) {
                Ok(()) if is_finished => break,
                Ok(()) => moves += 1,
                Err(NotResumed::Refused(NO_IDS)) if stream.received.is_empty() => continue 'seeds,
                Err(NotResumed::Refused(NO_CUT)) if case.sees_tokens() => continue 'seeds,
                Err(NotResumed::Refused(NO_CUT)) if !case.has_plain_cut(&stream) => {
                    refused += 1;
                    continue 'seeds;
                }
                Err(why) => panic!("seed {seed}: {why:?} for {case:?} after {:?}", Response::of(&stream.received)),
            }
        }
        assert_eq!(stream.finish(), unbroken(case.route, &case.options, &case.engine), "seed {seed}: {case:?}");
        once += u64::from(moves == 1);
        twice += u64::from(moves == 2);
    }
    let counts = format!("{once} streams moved once, {twice} moved twice, and {refused} had no cut");
    assert!(once > SEEDS / 4 && twice > SEEDS / 10 && refused < SEEDS / 50, "{counts}");
}
