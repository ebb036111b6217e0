//! Reads the model name from a request's form body or query string.
//!
//! Multipart bodies are searched in place, because `multer` would copy each upload outside the gateway's memory limit.

use std::borrow::Cow;

use memchr::memmem;
use seam_engines::reserved::{is_reserved_field, reserved_form_field};

const MODEL: &str = "model";
const URL_ENCODED: &str = "application/x-www-form-urlencoded";

/// Whether a body of this content type is a form.
pub(super) fn is_form(content_type: &str) -> bool {
    starts_with(content_type, "multipart/") || starts_with(content_type, URL_ENCODED)
}

/// The model that a form names.
///
/// # Errors
/// The name of a field that clients may not set.
pub(super) fn model_of_form(content_type: &str, body: &[u8]) -> Result<Option<String>, String> {
    if starts_with(content_type, URL_ENCODED) {
        let mut fields = form_urlencoded::parse(body);
        return match fields.find(|(name, _)| is_reserved_field(name) && name != "request_id") {
            Some((name, _)) => Err(name.into_owned()),
            None => Ok(model_of_query(body)),
        };
    }
    match reserved_form_field(body) {
        Some(name) => Err(name.to_owned()),
        None => Ok(parameter(content_type, "boundary").and_then(|boundary| model_of_parts(boundary, body))),
    }
}

/// The model that a query names. If the field is repeated, the last value is used, as in the engines.
pub(super) fn model_of_query(query: &[u8]) -> Option<String> {
    form_urlencoded::parse(query).filter(|(name, _)| name == MODEL).last().map(|(_, model)| model.into_owned())
}

/// A query without the fields that clients may not set. The others stay as they were written.
pub(super) fn without_reserved(query: &str) -> String {
    Vec::from_iter(query.split('&').filter(|pair| !is_reserved_pair(pair))).join("&")
}

fn is_reserved_pair(pair: &str) -> bool {
    form_urlencoded::parse(pair.as_bytes()).any(|(name, _)| is_reserved_field(&name))
}

/// The value of the last part of a multipart body that is named `model`.
fn model_of_parts(boundary: &str, body: &[u8]) -> Option<String> {
    let delimiter = format!("\r\n--{boundary}");
    // The first delimiter needs no line break before it.
    let mut start = memmem::find(body, delimiter.trim_start().as_bytes())?;
    let first = start;
    let parts = memmem::find_iter(body, &delimiter).filter(|end| *end > first).filter_map(|end| {
        let part = body.get(std::mem::replace(&mut start, end + 2)..end)?;
        let (head, value) = part.split_at_checked(memmem::find(part, b"\r\n\r\n")?)?;
        let head = String::from_utf8_lossy(head);
        let disposition = head.lines().find(|line| starts_with(line, "content-disposition:"))?;
        if parameter(disposition, "name") == Some(MODEL) { value.get(4..) } else { None }
    });
    parts.last().map(String::from_utf8_lossy).map(Cow::into_owned)
}

/// A parameter of a header's value, without its quotes.
fn parameter<'a>(header: &'a str, wanted: &str) -> Option<&'a str> {
    let mut parameters = header.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted)).map(|(_, it)| it.trim().trim_matches('"'))
}

fn starts_with(text: &str, start: &str) -> bool {
    text.trim_start().get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(parameters: &str, value: &str) -> String {
        format!("--b\r\nContent-Disposition: form-data; {parameters}\r\n\r\n{value}\r\n")
    }

    #[test]
    fn only_a_part_of_its_own_names_the_model() {
        let model = |parts: &[String]| {
            model_of_form("Multipart/Form-Data; charset=x; boundary=\"b\"", (parts.concat() + "--b--").as_bytes())
        };
        let file = part("name=\"file\"; filename=\"model\"", "Content-Disposition: form-data; name=\"model\"\r\n\r\nx");
        let named = |name| part("name=\"model\"", name);
        assert_eq!(model(&[named("org/a b"), file.clone()]), Ok(Some("org/a b".to_owned())));
        assert_eq!(model(&[named("a"), file.clone(), part("name=model", "b")]), Ok(Some("b".to_owned())));
        assert_eq!(model(&[file, part("name=\"model_id\"", "c")]), Ok(None));
        assert_eq!(model(&[part("name=\"api_base\"", "x")]), Err("api_base".to_owned()));
        assert_eq!(model(&[]), Ok(None));
    }

    #[test]
    fn escapes_in_a_query_hide_neither_the_model_nor_a_reserved_field() {
        assert_eq!(model_of_query(b"model=a&x&%6dodel=org%2Fb+c").as_deref(), Some("org/b c"));
        assert_eq!(without_reserved("a=%2F&api%5Fbase=x&b"), "a=%2F&b");
        assert_eq!(model_of_form(URL_ENCODED, b"prompt=a&model=m"), Ok(Some("m".to_owned())));
        assert_eq!(model_of_form(URL_ENCODED, b"api%5Fbase=x"), Err("api_base".to_owned()));
    }
}
