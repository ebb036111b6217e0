//! Logprobs on `/v1/completions` and SGLang's `/generate`. Each is a function of its token alone.

use serde_json::{Value, json};

use super::prompt::text_of;

/// vLLM's default limit on logprobs per token.
pub(super) const VLLM_MAX: usize = 20;
/// The logprobs per token that fit into SGLang's transfer buffer. A request for more crashes a prefill engine.
pub(super) const SGLANG_TRANSFER_MAX: usize = 128;

/// The logprobs that a request asks for.
#[derive(Clone, Copy)]
pub(super) struct Logprobs {
    /// Alternatives for each token. The mock lists at most one: the token itself.
    pub(super) top: usize,
    /// The index of the first prompt token whose logprob is returned; `None` if no prompt logprobs are returned.
    pub(super) prompt_from: Option<usize>,
}

impl Logprobs {
    /// The prompt tokens whose logprobs are returned.
    fn listed(self, prompt: &[u32]) -> &[u32] {
        self.prompt_from.and_then(|first| prompt.get(first..)).unwrap_or_default()
    }

    /// The `logprobs` of a completion's choice.
    pub(super) fn completion(self, prompt: &[u32], output: &[u32]) -> Value {
        let scored: Vec<_> = scored_prompt(self.listed(prompt)).chain(scored_output(output)).collect();
        let tokens: Vec<_> = scored.iter().map(|(_, token)| text_of(&[*token])).collect();
        let values: Vec<_> = scored.iter().map(|(value, _)| *value).collect();
        let top = tokens.iter().zip(&values).map(|(token, value)| value.map(|value| json!({token: value})));
        let top: Vec<_> = if self.top > 0 { top.collect() } else { Vec::new() };
        json!({"text_offset": vec![-1; tokens.len()], "token_logprobs": values, "tokens": tokens, "top_logprobs": top})
    }

    /// The members of `/generate`'s `meta_info`, with a leading comma.
    pub(super) fn meta_info(self, prompt: &[u32], output: &[u32]) -> String {
        let entry = |(value, token): (Option<f64>, u32)| json!([value, token, null]);
        let input: Value = scored_prompt(self.listed(prompt)).map(entry).collect();
        let output: Value = scored_output(output).map(entry).collect();
        format!(r#","input_token_logprobs":{input},"output_token_logprobs":{output}"#)
    }
}

/// Pairs each prompt token with its logprob. The first token has none.
fn scored_prompt(tokens: &[u32]) -> impl Iterator<Item = (Option<f64>, u32)> {
    scored_output(tokens).enumerate().map(|(index, (value, token))| (if index > 0 { value } else { None }, token))
}

fn scored_output(tokens: &[u32]) -> impl Iterator<Item = (Option<f64>, u32)> {
    tokens.iter().map(|&token| (Some(-f64::from(token % 97 + 1) / 16.0), token))
}
