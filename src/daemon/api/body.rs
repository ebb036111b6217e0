//! Parses API request bodies, queries and path segments within size limits. Errors name the field at fault.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::Uri;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use seam_config::unknown_key;
use seam_types::codec::normalize_integers;
use serde::de::DeserializeOwned;

use super::problem::Refusal;
use super::state::ApiState;

/// Reads a JSON body, up to the default size limit.
pub(super) async fn json<T: DeserializeOwned>(api: &ApiState, request: Request) -> Result<T, Refusal> {
    let bytes = read(api, request, api.server.limits.body_bytes).await?;
    parse(&bytes)
}

/// As [`json`], but returns the default value if the request has no body.
pub(super) async fn optional_json<T: DeserializeOwned + Default>(
    api: &ApiState,
    request: Request,
) -> Result<T, Refusal> {
    if !request.headers().contains_key(CONTENT_TYPE) {
        // Without a content type, only an empty body is accepted.
        collect(api, request.into_body(), 0).await.map_err(|_| Refusal::wrong_type(""))?;
        return Ok(T::default());
    }
    json(api, request).await
}

/// Reads a JSON body, up to the size limit for large bodies. A semaphore limits how many are in memory.
pub(super) async fn large_json<T: DeserializeOwned>(api: &Arc<ApiState>, request: Request) -> Result<T, Refusal> {
    let Ok(_permit) = api.large_bodies.try_acquire() else {
        api.server.metrics.dropped("api_large_bodies");
        return Err(Refusal::overloaded("large bodies", api.server.limits.large_bodies));
    };
    let bytes = read(api, request, api.server.limits.large_body_bytes).await?;
    parse(&bytes)
}

/// Parses the query string, rejecting unknown keys.
pub(super) fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Refusal> {
    match axum::extract::Query::<T>::try_from_uri(uri) {
        Ok(query) => Ok(query.0),
        Err(rejection) => {
            let text = rejection.body_text();
            let message = text.split_once("query string: ").map_or(text.as_str(), |(_, message)| message);
            Err(match unknown(message) {
                Some((field, detail)) => Refusal::bad_input(Some(field), detail),
                None => Refusal::bad_input(message.split_once(": ").map(|(field, _)| field.to_owned()), message),
            })
        }
    }
}

/// Parses one segment of the URL path. An error names `field`.
pub(super) fn segment<T: std::str::FromStr<Err = seam_types::model::InvalidName>>(
    field: &str,
    text: &str,
) -> Result<T, Refusal> {
    text.parse()
        .map_err(|error: seam_types::model::InvalidName| Refusal::bad_input(Some(field.to_owned()), error.to_string()))
}

/// Refuses a list that is too long.
pub(super) fn at_most(field: &str, found: usize, limit: usize) -> Result<(), Refusal> {
    if found <= limit {
        return Ok(());
    }
    Err(Refusal::bad_input(Some(field.to_owned()), format!("{field}: found {found} entries, allowed at most {limit}")))
}

async fn read(api: &ApiState, request: Request, limit: usize) -> Result<Bytes, Refusal> {
    let headers = request.headers();
    let kind = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or("");
    let essence = kind.split(';').next().unwrap_or("").trim();
    if !essence.eq_ignore_ascii_case("application/json") {
        return Err(Refusal::wrong_type(kind));
    }
    let announced = headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    if announced.is_some_and(|bytes| bytes > limit as u64) {
        return Err(Refusal::too_large(announced, limit));
    }
    collect(api, request.into_body(), limit).await
}

async fn collect(api: &ApiState, body: Body, limit: usize) -> Result<Bytes, Refusal> {
    let timeout = api.server.limits.body_timeout;
    match tokio::time::timeout(timeout, Limited::new(body, limit).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Refusal::too_large(None, limit)),
        Ok(Err(error)) => Err(Refusal::bad_input(None, format!("failed to read the request body: {error}"))),
        Err(_) => Err(Refusal::too_slow(timeout.as_secs())),
    }
}

/// Parses in one pass if possible. On failure, retries with numbers like `1.0` rewritten as integers, and then once
/// more to locate the error.
fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    if let Ok(value) = serde_json::from_slice(bytes) {
        return Ok(value);
    }
    let bytes = &*normalize_integers(bytes);
    serde_json::from_slice(bytes).map_err(|first| {
        let position = format!("line {} column {}", first.line(), first.column());
        let deserializer = &mut serde_json::Deserializer::from_slice(bytes);
        let (path, message) = match serde_path_to_error::deserialize::<_, T>(deserializer) {
            Err(error) => (error.path().to_string(), error.inner().to_string()),
            Ok(_) => (".".to_owned(), first.to_string()),
        };
        let message = message.split(" at line ").next().unwrap_or(&message);
        let path = Some(path).filter(|path| path != "." && path != "?");
        if let Some((field, detail)) = unknown(message) {
            return Refusal::bad_input(Some(path.unwrap_or(field)), format!("{detail}, {position}"));
        }
        let message = fraction(message).unwrap_or_else(|| message.to_owned());
        let missing = message.strip_prefix("missing field `").and_then(|rest| rest.strip_suffix('`'));
        let field = match (path, missing) {
            (Some(path), Some(missing)) => Some(format!("{path}.{missing}")),
            (path, missing) => path.or_else(|| missing.map(str::to_owned)),
        };
        let named = if missing.is_none()
            && let Some(field) = &field
        {
            format!("{field}: ")
        } else {
            String::new()
        };
        Refusal::bad_input(field, format!("{named}{message}, {position}"))
    })
}

/// Rewords serde's error for a fraction where an integer is expected.
fn fraction(message: &str) -> Option<String> {
    let (found, expected) = message.strip_prefix("invalid type: floating point `")?.split_once("`, expected ")?;
    let is_whole = matches!(expected, "u8" | "u16" | "u32" | "u64" | "usize");
    is_whole.then(|| format!("found {found}, allowed a whole number"))
}

/// Extracts the field name from serde's unknown-field error, and rewords the error.
fn unknown(message: &str) -> Option<(String, String)> {
    let rest = message.split_once("unknown field ")?.1;
    let mut quoted = rest.split('`').skip(1).step_by(2);
    let name = quoted.next()?.to_owned();
    let known: Vec<&str> = quoted.collect();
    let detail = unknown_key(&name, &known);
    Some((name, detail))
}
