//! Classifies the error bodies of vLLM and SGLang, so that the gateway can attribute a failure whose HTTP status is
//! missing or wrong. `daemon/gateway/call.rs` combines the result with the status.

use serde_json::Value;

const MAX_SUMMARY_CHARS: usize = 160;

/// The error object of an error body, an error event or a failed response, in any of the APIs' forms.
pub fn error_object(body: &Value) -> &Value {
    ["/error", "/response/error"].into_iter().find_map(|at| body.pointer(at).filter(|it| !it.is_null())).unwrap_or(body)
}

/// The HTTP status that corresponds to an error which arrived after the engine had already sent status 200.
pub fn status_of(body: &Value) -> u16 {
    let error = error_object(body);
    let text = |name| error.get(name).and_then(Value::as_str);
    let number = error.get("code").and_then(Value::as_u64).and_then(|code| u16::try_from(code).ok());
    let by_name = || [text("code"), text("type")].into_iter().flatten().find_map(status_of_name);
    let status = wrapped_status(body).or(number).filter(|status| (400..600).contains(status));
    status.or_else(by_name).unwrap_or(500)
}

/// The HTTP status for one of Anthropic's error types, or for the code of a failed response.
fn status_of_name(name: &str) -> Option<u16> {
    Some(match name {
        "authentication_error" => 401,
        "permission_error" => 403,
        "not_found_error" => 404,
        "request_too_large" => 413,
        "rate_limit_error" | "rate_limit_exceeded" => 429,
        "api_error" | "server_error" => 500,
        "overloaded_error" => 503,
        "timeout_error" => 504,
        "BadRequestError" | "context_length_exceeded" => 400,
        _ if name.starts_with("invalid_") => 400,
        _ => return None,
    })
}

/// The real status of an error on `/v1/responses`, where an engine may report any failure as 400 and put the real
/// status at the start of the message.
pub fn wrapped_status(body: &Value) -> Option<u16> {
    let (status, _) = error_object(body).get("message")?.as_str()?.split_once(": ")?;
    status.parse().ok().filter(|status| (400..600).contains(status))
}

/// Whether an error says that the request is too long. Engines have no error code for this, so the text is matched.
pub fn is_about_length(body: &[u8]) -> bool {
    const PHRASES: [&str; 4] = ["context length", "model length", "max_model_len", "maximum allowed length"];
    // Exclude schema errors: they quote the request, which may contain one of the phrases.
    PHRASES.iter().any(|phrase| memchr::memmem::find(body, phrase.as_bytes()).is_some()) && !is_schema_error(body)
}

/// Whether an error's message begins with this text. Only the start is checked, because the rest may quote the request.
pub fn begins_with(body: &[u8], text: &str) -> bool {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let error = error_object(&body);
    let message = error.get("message").or(error.get("detail")).unwrap_or(error);
    message.as_str().is_some_and(|message| message.starts_with(text))
}

/// Whether the engine rejected a request during schema validation, before it read the KV transfer parameters. The
/// distinction matters because after any later rejection, the decode engine tells the prefill engine to free the KV
/// cache, so a second fetch would never complete.
pub fn is_schema_error(body: &[u8]) -> bool {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let message = error_object(&body).get("message").and_then(Value::as_str).unwrap_or_default();
    message
        .split_once(' ')
        .is_some_and(|(count, rest)| count.parse::<u32>().is_ok() && rest.starts_with("validation error"))
}

/// Whether an error body contains the field's name as a whole word, ignoring case.
pub fn names_field(body: &[u8], field: &str) -> bool {
    let mut words = body.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    words.any(|word| word.eq_ignore_ascii_case(field.as_bytes()))
}

/// Summarizes an error for operators, as its status and the start of its message. The summary must not quote the
/// request, and engines put such quotes after punctuation, so it stops before special characters or digits. The message
/// of an authentication error is left out, because it may quote the API key.
pub fn summary(status: u16, body: &[u8]) -> String {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let error = error_object(&body);
    let message = if matches!(status, 401 | 403) {
        ""
    } else {
        error.get("message").unwrap_or(error).as_str().unwrap_or_default()
    };
    // vLLM begins some messages with an option's value in quotes.
    let message = message.strip_prefix('"').and_then(|rest| rest.split_once("\" ")).map_or(message, |(_, rest)| rest);
    let is_plain =
        |word: &&str| word.trim_end_matches([',', '.']).chars().all(|it| it.is_ascii_alphabetic() || "-_".contains(it));
    let words = message.split(':').next().unwrap_or_default().split(' ').take_while(is_plain);
    let start = words.flat_map(|word| word.chars().chain([' ']));
    format!("{status} {}", String::from_iter(start.take(MAX_SUMMARY_CHARS))).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_summary_quotes_neither_the_request_nor_a_key() {
        for (status, body, expected) in [
            (400, r#"{"error":{"message":"Tool choice is not enabled."}}"#, "400 Tool choice is not enabled."),
            (400, r#"{"message":"1 validation error: {'input': 'a prompt'}"}"#, "400"),
            (400, r#"{"error":"Invalid value 'a prompt'"}"#, "400 Invalid value"),
            (
                400,
                r#"{"error":"\"auto\" tool choice requires --a-flag: a prompt"}"#,
                "400 tool choice requires --a-flag",
            ),
            (429, r#"{"error":"The key sk-123 is over its limit"}"#, "429 The key"),
            (401, r#"{"error":"sk-123 is not valid"}"#, "401"),
            (502, "<html>", "502"),
        ] {
            assert_eq!(summary(status, body.as_bytes()), expected);
        }
    }

    #[test]
    fn every_form_of_error_has_its_status() {
        for (body, status) in [
            (json!({"error": {"message": "no", "code": 400}}), 400),
            (json!({"error": {"message": "no", "code": 200}}), 500),
            (json!({"error": "no"}), 500),
            (json!({"type": "error", "error": {"type": "invalid_request_error", "message": "too long"}}), 400),
            (json!({"type": "error", "error": {"type": "overloaded_error"}}), 503),
            (json!({"type": "error", "error": {"type": "internal_error"}}), 500),
            (json!({"type": "error", "code": "rate_limit_exceeded", "message": "later"}), 429),
            (json!({"type": "response.failed", "response": {"error": {"code": "invalid_prompt"}}}), 400),
            (json!({"type": "response.failed", "response": {"error": {"code": "server_error"}}}), 500),
            (json!({"type": "response.failed", "response": {"error": null}}), 500),
            (json!({"error": {"message": "500: Decode handshake failed", "code": 400}}), 500),
            (json!({"error": {"message": "1: is out of range", "code": 400}}), 400),
        ] {
            assert_eq!(status_of(&body), status, "{body}");
        }
    }

    #[test]
    fn only_the_start_of_a_message_makes_it_a_schema_error() {
        let is_it = |message| is_schema_error(json!({"error": {"message": message}}).to_string().as_bytes());
        assert_eq!(["2 validation errors: …", "no such tool: 1 validation error"].map(is_it), [true, false]);
    }
}
