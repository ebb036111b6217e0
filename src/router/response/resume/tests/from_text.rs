//! Chats that have no token ids, in the form of SGLang's events. Here a token is a word or a mark.

use super::*;
use crate::request::Extras;

const PROMPT_TOKENS: usize = 10;

fn count(text: &str) -> usize {
    text.replace('<', " <").replace('>', "> ").split_whitespace().count()
}

fn event(id: &str, delta: &Value, finish: Option<&str>, usage: Option<(usize, usize)>) -> String {
    let choices = if delta.is_null() { json!([]) } else { json!([{"delta": delta, "finish_reason": finish}]) };
    let usage = usage.map(|(prompt, output)| {
        format!(
            r#","usage":{}"#,
            json!({"prompt_tokens": prompt, "completion_tokens": output, "total_tokens": prompt + output})
        )
    });
    format!("data: {{\"id\":\"{id}\",\"choices\":{choices}{}}}\n\n", usage.unwrap_or_default())
}

/// The events of a response so far. Each piece has its field, its text, and the output tokens up to it.
fn events(id: &str, prompt: usize, pieces: &[(&str, &str, usize)]) -> String {
    let texts =
        pieces.iter().map(|(field, text, tokens)| event(id, &json!({*field: text}), None, Some((prompt, *tokens))));
    [event(id, &json!({"role": "assistant", "content": ""}), None, None)].into_iter().chain(texts).collect()
}

fn ending(id: &str, prompt: usize, output: usize) -> String {
    event(id, &json!({}), Some("stop"), None)
        + &event(id, &Value::Null, None, Some((prompt, output)))
        + "data: [DONE]\n\n"
}

/// A transcript after these pieces, and what its client has.
fn after(options: &Value, pieces: &[(&str, &str, usize)]) -> (ResumePlan, Transcript, Vec<u8>) {
    let plan = parse(Route::Chat, options).resume_plan().unwrap();
    let extras = Extras { running_usage: true, final_usage: options.get("stream_options").is_some(), raw_output: None };
    let mut transcript = plan.transcript(Some(EngineKind::Sglang)).unwrap().with(extras, false);
    let mut out = Vec::new();
    transcript.relay(events("a", PROMPT_TOKENS, pieces).as_bytes(), &mut out).unwrap();
    (plan, transcript, out)
}

fn cut_of(transcript: &Transcript, needs_overlap: bool) -> Result<Cut, &'static str> {
    let Some(Search::Text(search)) = transcript.search(needs_overlap)? else { panic!("the client has text") };
    let counts: Vec<usize> = search.texts().iter().map(|text| count(text)).collect();
    search.finish(&counts)
}

#[test]
fn a_chat_goes_on_from_its_text_as_one_response() {
    let (plan, transcript, mut received) = after(&json!({}), &[("content", "One", 1), ("content", " two six", 3)]);
    let cut = cut_of(&transcript, false).unwrap();
    let request = plan.continuation_from(cut.text.as_deref().unwrap(), PROMPT_TOKENS, cut.tokens).unwrap();
    let body: Value = serde_json::from_slice(&request.body(Leg::Aggregated, Additions::default()).joined()).unwrap();
    assert_eq!(body["messages"][1], json!({"role": "assistant", "content": "One two six"}));
    assert_eq!([&body["continue_final_message"], &body["max_tokens"]], [&json!(true), &json!(996)]);

    let (mut next, _) = transcript.continuation(&cut);
    next.relay((events("b", 13, &[("content", " ten", 1)]) + &ending("b", 13, 2)).as_bytes(), &mut received).unwrap();
    let response = Response::of(&received);
    assert_eq!((response.content.as_str(), response.roles, response.heads.len()), ("One two six ten", 1, 1));
    assert_eq!(response.final_usages, [json!({"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15})]);
    assert_eq!(String::from_utf8(received).unwrap().matches("usage").count(), 1);
}

#[test]
fn a_continuation_is_used_only_if_its_prompt_has_the_tokens_of_the_text() {
    let (_, transcript, _) = after(&json!({}), &[("content", "One", 1)]);
    for (prompt, expected) in [(11, Ok(())), (15, Err(Interruption::Mismatch(Mismatch::Prompt)))] {
        for pieces in [&[("content", " two", 1)][..], &[]] {
            let (mut next, _) = transcript.continuation(&cut_of(&transcript, false).unwrap());
            assert_eq!(
                next.relay((events("b", prompt, pieces) + &ending("b", prompt, 2)).as_bytes(), &mut Vec::new()),
                expected
            );
            assert_eq!(next.is_verified(), expected.is_ok());
        }
    }
}

#[test]
fn the_marks_around_reasoning_are_those_that_explain_the_engines_count() {
    const THOUGHT: &str = "reasoning_content";
    for (pieces, expected) in [
        (&[(THOUGHT, "Let me", 2)][..], Ok("Let me")),
        (&[(THOUGHT, "Let me", 3)], Ok("<think>Let me")),
        (&[(THOUGHT, "Let me", 2), ("content", "Yes", 4)], Ok("Let me</think>Yes")),
        (&[(THOUGHT, "Let me", 3), ("content", "Yes", 5)], Ok("<think>Let me</think>Yes")),
        (&[(THOUGHT, "Let me", 5), ("content", "Yes", 12)], Err(NO_CUT)),
        (&[("content", "Yes", 4)], Err(NO_CUT)),
    ] {
        let cut = cut_of(&after(&json!({}), pieces).1, false);
        assert_eq!(cut.map(|cut| cut.text.unwrap()), expected.map(str::to_owned));
    }
    let cut = cut_of(&after(&json!({}), &[(THOUGHT, "Let me see", 4)]).1, true).unwrap();
    assert_eq!((cut.text.as_deref(), cut.tokens, cut.overlap.as_str()), (Some("<think>Let me"), 3, " see"));
}

#[test]
fn a_client_without_usage_gets_none_and_its_output_is_counted() {
    let (_, mut transcript, mut received) = after(&json!({"stream_options": null}), &[("content", "One two six", 3)]);
    assert_eq!(transcript.output_tokens(), 3);
    transcript.relay(ending("a", PROMPT_TOKENS, 4).as_bytes(), &mut received).unwrap();
    assert_eq!(transcript.output_tokens(), 4);
    assert!(!String::from_utf8(received).unwrap().contains("usage"));
}

#[test]
fn a_prompt_that_ends_in_the_assistants_turn_is_not_continued() {
    let messages = json!([{"role": "assistant", "content": "a"}]);
    assert!(after(&json!({"messages": messages}), &[]).0.continuation_from("b", 1, 1).is_err());
    assert!(after(&json!({"continue_final_message": true}), &[]).1.obstacle().is_some());
}
