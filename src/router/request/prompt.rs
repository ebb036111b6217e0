//! Approximates a prompt as the model reads it, without the model's chat template and tokenizer.
//!
//! The text does not depend on how the JSON was written: on escapes, whitespace, the order of a message's fields, or
//! whether content is a string or a list of parts. Its length estimates the tokens, and its block hashes are used for
//! prefix matching.

use std::borrow::Cow;
use std::fmt;
use std::io::Write as _;

use serde::Deserializer;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use twox_hash::XxHash64;

use super::outline::{Outline, Undecodable};
use super::rope::{Mark, Rope};
use super::{Text, list, member, string};
use crate::BYTES_PER_TOKEN;

/// The estimate for an image, a sound or a file. Vision models use some hundreds to some thousands of tokens.
const MEDIA_TOKENS: u64 = 1_000;
const VIDEO_TOKENS: u64 = 8 * MEDIA_TOKENS;
/// Media are padded to their estimated size only up to this total, so that a small body cannot make the text huge.
const MAX_MEDIA_BYTES: usize = 1 << 20;
/// Objects nested deeper than this keep the order of their fields, because sorting copies their text at each level.
const MAX_SORTED_DEPTH: u8 = 4;
/// An object with more fields keeps their order too, because sorting takes many times the memory of a short field.
const MAX_SORTED_FIELDS: usize = 1_000;
/// The start of a line that is left out of the prompt's text. Claude Code begins `system` with this line, which differs
/// in each request. vLLM drops it too.
const BILLING_HEADER: &str = "x-anthropic-billing-header";
/// Fields of messages and their parts that no template renders.
const UNREAD: [&str; 5] = ["cache_control", "status", "annotations", "signature", "detail"];

/// The types of parts, and of calls within them, that are nothing but text.
const TEXT_TYPES: [&str; 7] = ["text", "input_text", "output_text", "refusal", "thinking", "function", "custom"];

/// The text of a prompt, built from its fields in the order in which templates render them.
#[derive(Default)]
pub(super) struct Prompt<'a> {
    text: Rope<'a>,
    /// The bytes of `text` that are placeholders for media or token ids. `opaque_tokens` is their token count.
    opaque_bytes: usize,
    opaque_tokens: u64,
    /// The engine has to download some of the prompt's media.
    pub(super) has_urls: bool,
    /// The prompt has a part whose type is not known to be text.
    has_other_parts: bool,
}

impl<'a> Prompt<'a> {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        let mut prompt = Self::default();
        prompt.text.own.reserve(bytes);
        prompt
    }

    pub(super) fn text(&self) -> &Rope<'a> {
        &self.text
    }

    /// The estimated tokens.
    pub(super) fn tokens(&self) -> u64 {
        (self.text.len().saturating_sub(self.opaque_bytes) as u64).div_ceil(BYTES_PER_TOKEN) + self.opaque_tokens
    }

    /// Whether the prompt has neither media nor token ids.
    pub(super) fn is_text(&self) -> bool {
        self.opaque_tokens == 0
    }

    /// Whether the prompt certainly has no media.
    pub(super) fn has_only_text(&self) -> bool {
        !self.has_other_parts
    }

    /// Adds a top-level field. `json` must be a valid value within the text of `outline`, and the outline must have
    /// kept all numbers.
    pub(super) fn add(&mut self, field: &str, json: &'a str, outline: &'a Outline<'a>) {
        let first = json.bytes().find(|byte| *byte != b'[' && !byte.is_ascii_whitespace());
        if first.is_some_and(|byte| byte.is_ascii_digit()) {
            return self.add_token_ids(json);
        }
        match field {
            "tools" | "documents" if first == Some(b']') => {}
            "tools" | "documents" => self.walk(Form::Json, json, outline),
            "image_data" | "audio_data" => self.add_media_list(json, MEDIA_TOKENS),
            "video_data" => self.add_media_list(json, VIDEO_TOKENS),
            _ => {
                match field {
                    "system" | "instructions" => self.text.own.extend_from_slice(b"\0system\0"),
                    "input" if json.starts_with('"') => self.text.own.extend_from_slice(b"\0user\0"),
                    _ => {}
                }
                self.walk(Form::Content { depth: 0 }, json, outline);
            }
        }
    }

    fn walk(&mut self, form: Form, json: &'a str, outline: &'a Outline<'a>) {
        let mut parser = serde_json::Deserializer::from_str(outline.shortened(json).unwrap_or(json));
        let before = (self.text.end(), self.opaque_bytes, self.opaque_tokens);
        // Decoding fails on half a surrogate pair or very deep nesting. Use the raw JSON then, and let the engine
        // decide whether it is valid.
        if (Walk { prompt: self, outline, form }).deserialize(&mut parser).is_err() {
            (_, self.opaque_bytes, self.opaque_tokens) = before;
            self.has_other_parts = true;
            self.text.truncate(before.0);
            self.text.push(json.as_bytes());
        }
    }

    fn add_token_ids(&mut self, json: &'a str) {
        let start = self.text.len();
        let json = json.as_bytes();
        match memchr::memchr2(b' ', b'\n', json) {
            Some(_) => self.text.own.extend(json.iter().filter(|byte| !byte.is_ascii_whitespace())),
            None => self.text.push(json),
        }
        self.opaque_bytes += self.text.len() - start;
        self.opaque_tokens += memchr::memchr_iter(b',', json).count() as u64 + 1;
    }

    fn add_media_list(&mut self, json: &str, tokens: u64) {
        match list::<&RawValue>(json) {
            Some(items) => items.iter().for_each(|item| self.add_media(item.get(), tokens)),
            None => self.add_media(json, tokens),
        }
    }

    /// Adds Anthropic's `source`, which is either media or the text of a document.
    fn add_source(&mut self, json: &str) {
        match member(json, "type").filter(|kind| *kind == "\"text\"").and_then(|_| member(json, "data")) {
            Some(data) => self.text.own.extend_from_slice(string(data).as_bytes()),
            None => self.add_media(json, MEDIA_TOKENS),
        }
    }

    /// Adds a media item as its hash, padded to its estimated size.
    fn add_media(&mut self, json: &str, tokens: u64) {
        self.has_other_parts = true;
        if json == "null" {
            return;
        }
        let start = self.text.own.len();
        self.text.own.extend_from_slice(&XxHash64::oneshot(0, json.as_bytes()).to_le_bytes());
        if self.opaque_bytes < MAX_MEDIA_BYTES {
            self.text.own.resize(start + (tokens * BYTES_PER_TOKEN) as usize, 0);
        }
        self.opaque_bytes += self.text.own.len() - start;
        self.opaque_tokens += tokens;
        self.has_urls |= memchr::memmem::find(json.as_bytes(), b"\"http").is_some();
    }
}

/// The form in which a template renders a value.
#[derive(Clone, Copy)]
enum Form {
    /// Only its strings, as for messages. `depth` counts the objects around it.
    Content { depth: u8 },
    /// As JSON, as for tools and their arguments.
    Json,
}

/// Appends one JSON value to a prompt.
struct Walk<'p, 'a> {
    prompt: &'p mut Prompt<'a>,
    /// The outline that the parser reads. Long strings arrive empty, and are looked up here.
    outline: &'a Outline<'a>,
    form: Form,
}

impl<'a> Walk<'_, 'a> {
    fn nested(&mut self, form: Form) -> Walk<'_, 'a> {
        Walk { prompt: self.prompt, outline: self.outline, form }
    }

    fn punctuate(&mut self, text: &str) {
        if matches!(self.form, Form::Json) {
            self.prompt.text.own.extend_from_slice(text.as_bytes());
        }
    }

    fn scalar<E>(self, value: impl fmt::Display) -> Result<(), E> {
        // Writing to a vector cannot fail.
        let _ = write!(self.prompt.text.own, "{value}");
        Ok(())
    }

    /// Appends a message or one of its parts: the role first, and then the other fields sorted by name.
    fn content<'de, M: MapAccess<'de>>(mut self, mut map: M, depth: u8) -> Result<(), M::Error> {
        let start = self.prompt.text.end();
        let inner = Form::Content { depth: depth.saturating_add(1) };
        let mut fields: Vec<((bool, Cow<'de, str>), Mark, Mark)> = Vec::new();
        while let Some(Text(name)) = map.next_key()? {
            let from = self.prompt.text.end();
            match name.as_ref() {
                "role" => {
                    self.prompt.text.own.push(0);
                    map.next_value_seed(self.nested(inner))?;
                    self.prompt.text.own.push(0);
                }
                "image_url" | "audio_url" | "input_audio" | "image_embeds" | "file" | "file_data" | "file_url" => {
                    self.prompt.add_media(self.outline.original(map.next_value()?), MEDIA_TOKENS)
                }
                "source" => self.prompt.add_source(self.outline.original(map.next_value()?)),
                "video_url" => self.prompt.add_media(self.outline.original(map.next_value()?), VIDEO_TOKENS),
                "input" | "arguments" => map.next_value_seed(self.nested(Form::Json))?,
                "type" => {
                    let kind = map.next_value::<&RawValue>()?.get().trim_matches('"');
                    self.prompt.has_other_parts |= !TEXT_TYPES.contains(&kind);
                }
                // These fields hold media even in a part without a `type`. A `uuid` refers to a media item that the
                // engine has cached.
                "uuid" | "image_pil" | "audio_embeds" | "video_embeds" | "prompt_embeds" => {
                    self.prompt.add_media(self.outline.original(map.next_value()?), MEDIA_TOKENS)
                }
                name if UNREAD.contains(&name) => _ = map.next_value::<IgnoredAny>()?,
                _ => map.next_value_seed(self.nested(inner))?,
            }
            let to = self.prompt.text.end();
            if to > from && depth < MAX_SORTED_DEPTH && fields.len() <= MAX_SORTED_FIELDS {
                fields.push(((name != "role", name), from, to));
            }
        }
        if fields.len() <= MAX_SORTED_FIELDS && !fields.is_sorted() {
            fields.sort();
            self.prompt.text.reorder(start, fields.into_iter().map(|(_, from, to)| from..to));
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Walk<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Walk<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON")
    }

    fn visit_str<E: Error>(mut self, text: &str) -> Result<(), E> {
        self.punctuate("\"");
        match self.outline.cut_from(text) {
            Some(Ok(content)) => self.prompt.text.push(without_billing_header(content)),
            Some(Err(Undecodable)) => return Err(E::custom("half a surrogate pair")),
            None => self.prompt.text.own.extend_from_slice(without_billing_header(text.as_bytes())),
        }
        self.punctuate("\"");
        Ok(())
    }

    fn visit_unit<E>(mut self) -> Result<(), E> {
        self.punctuate("null");
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.scalar(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.scalar(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.scalar(value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        // Use exponent notation, because `1e300` would otherwise take 301 bytes.
        self.scalar(format_args!("{value:e}"))
    }

    fn visit_seq<S: SeqAccess<'de>>(mut self, mut items: S) -> Result<(), S::Error> {
        self.punctuate("[");
        while items.next_element_seed(self.nested(self.form))?.is_some() {
            self.punctuate(",");
        }
        Ok(())
    }

    fn visit_map<M: MapAccess<'de>>(mut self, mut map: M) -> Result<(), M::Error> {
        if let Form::Content { depth } = self.form {
            return self.content(map, depth);
        }
        self.punctuate("{");
        while let Some(Text(name)) = map.next_key()? {
            if name == "cache_control" {
                map.next_value::<IgnoredAny>()?;
                continue;
            }
            for piece in ["\"", &name, "\":"] {
                self.punctuate(piece);
            }
            map.next_value_seed(self.nested(Form::Json))?;
            self.punctuate(",");
        }
        Ok(())
    }
}

fn without_billing_header(text: &[u8]) -> &[u8] {
    if !text.starts_with(BILLING_HEADER.as_bytes()) {
        return text;
    }
    memchr::memchr(b'\n', text).and_then(|at| text.get(at + 1..)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use serde_json::json;

    use super::*;

    /// A prompt that owns all of its text.
    fn of(field: &str, json: &str) -> Prompt<'static> {
        of_value(field, json, json)
    }

    fn of_value(field: &str, value: &str, whole: &str) -> Prompt<'static> {
        let outline = Outline::of(whole);
        let outline = outline.with_all_numbers();
        let mut prompt = Prompt::default();
        prompt.add(field, value, &outline);
        let mut text = Rope::default();
        text.own = prompt.text.reader().copy_to_bytes(prompt.text.len()).into();
        let Prompt { opaque_bytes, opaque_tokens, has_urls, has_other_parts, .. } = prompt;
        Prompt { text, opaque_bytes, opaque_tokens, has_urls, has_other_parts }
    }

    #[test]
    fn the_text_does_not_depend_on_how_the_json_was_written() {
        for messages in [
            r#"[{"role":"user","content":"你好 a/b"}]"#,
            r#"[ { "content" : "\u4f60\u597d a\/b" , "name": null, "role" : "user" } ]"#,
            r#"[{"role":"user","content":[{"type":"text","text":"你好 a/b","cache_control":{"type":"ephemeral"}}]}]"#,
        ] {
            assert_eq!(of("messages", messages).text.own, "\0user\0你好 a/b".as_bytes(), "{messages}");
        }
        assert_eq!(of("input", r#""你好 a/b""#).text.own, "\0user\0你好 a/b".as_bytes());
        assert_eq!(
            of("tools", r#"[ {"a": 1, "b": "\u0063"} ]"#).text.own,
            of("tools", r#"[{"a":1,"b":"c"}]"#).text.own
        );
        assert_eq!(of("tools", "[ ]").text.own, b"");
        let ids = of("prompt", "[1, 22,\n 333]");
        assert_eq!((ids.tokens(), ids.is_text(), ids.text.own), (3, false, of("prompt", "[1,22,333]").text.own));
    }

    #[test]
    fn the_outline_does_not_change_the_text() {
        let long = r#"a \"b\"\n\u4f60 "#.repeat(6);
        for part in [
            format!(r#""text":"{long}","name":"","role":"{long}""#),
            format!(r#""text":"{BILLING_HEADER}: {long}""#),
            format!(r#""image_url":{{"url":"http{long}"}},"type":"{long}""#),
            format!(r#""source":{{"type":"text","data":"{long}"}}"#),
            format!(r#""input":{{"{long}":["{long}",[{}1]]}}"#, "12,".repeat(50)),
            format!(r#""text":"{long}\ud800""#),
        ] {
            // Only the padded text is long enough for an outline.
            let json = format!(r#"[{{"content":[{{{part}}}]}}]"#);
            let padded = format!(r#"["{}",{json}]"#, long.repeat(20));
            for field in ["messages", "tools"] {
                let expected = of(field, &json);
                let value = &padded[padded.len() - 1 - json.len()..padded.len() - 1];
                let found = of_value(field, value, &padded);
                let summary = |it: Prompt<'_>| (it.tokens(), it.has_urls, it.has_other_parts, it.text.own);
                assert_eq!(summary(found), summary(expected), "{field}: {part}");
            }
        }
    }

    #[test]
    fn long_parts_are_sorted_like_short_ones() {
        let plain = "a".repeat(5_000);
        let lines = "b\n".repeat(5_000);
        let messages = json!([{"content": lines, "name": plain, "role": "user"}, {"content": plain, "role": "tool"}]);
        let expected = format!("\0user\0{lines}{plain}\0tool\0{plain}");
        assert_eq!(of("messages", &messages.to_string()).text.own, expected.as_bytes());
    }

    #[test]
    fn the_billing_header_is_left_out() {
        let system = json!([{"text": "x-anthropic-billing-header: cch=1f;"}, {"text": "Be brief."}]);
        assert_eq!(of("system", &system.to_string()).text.own, of("system", r#""Be brief.""#).text.own);
        assert_eq!(of("messages", r#""x-anthropic-billing-header: cch=1f;\nBe brief.""#).text.own, b"Be brief.");
    }

    #[test]
    fn media_count_the_same_inline_and_by_url() {
        let part = |kind: &str, url: &str| of("messages", &json!([{"content": [{kind: {"url": url}}]}]).to_string());
        let inline = part("image_url", &"A".repeat(1 << 20));
        let linked = part("image_url", "http://h/1.png");
        assert_eq!([&inline, &linked].map(|it| (it.tokens(), it.has_urls)), [(1_000, false), (1_000, true)]);
        assert_ne!(linked.text.own, part("image_url", "http://h/2.png").text.own);
        assert_eq!(part("video_url", "http://h/1.mp4").tokens(), 8_000);
        assert_eq!(of("image_data", r#"["a.png", "b.png"]"#).tokens(), 2_000);
        let document = json!([{"content": [{"source": {"type": "text", "data": "a".repeat(40_000)}}]}]);
        assert_eq!(of("messages", &document.to_string()).tokens(), 10_000);
        let call = json!([{"content": [{"type": "tool_use", "input": {"file": "a.rs"}}]}]);
        assert!(of("messages", &call.to_string()).is_text());
    }

    #[test]
    fn a_small_body_does_not_make_a_huge_text() {
        let videos = of("messages", &json!(vec![json!({"video_url": "v"}); 10_000]).to_string());
        assert_eq!(videos.tokens(), 80_000_000);
        assert!(videos.text.own.len() < 2 * MAX_MEDIA_BYTES);
    }

    #[test]
    fn what_cannot_be_decoded_counts_as_it_was_written() {
        for json in [r#"[{"image_url":"a"},"\ud800"]"#.to_owned(), "[".repeat(500) + &"]".repeat(500)] {
            let prompt = of("messages", &json);
            assert_eq!((prompt.is_text(), prompt.text.own), (true, json.into_bytes()));
        }
    }
}
