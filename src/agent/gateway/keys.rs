//! Clients' API keys, from a file with a name and a key on each line.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use axum::http::HeaderMap;
use ring::hmac;
use ring::rand::SystemRandom;

use crate::agent::server::{ApiError, bearer};
use crate::io::config::GatewayConfig;

/// Anthropic's clients send their key in this header.
pub(super) const API_KEY: &str = "x-api-key";
/// Minimum length of a key, in characters.
const MIN_KEY: usize = 16;
/// Maximum length of a name, in bytes.
const MAX_NAME: usize = 100;
/// Maximum size of the file, in bytes.
const MAX_FILE: u64 = 16 << 20;

/// Keys and their owners. They are stored as HMAC tags under a random key, so that lookup times reveal nothing.
pub(crate) struct Keys {
    key: hmac::Key,
    names: BTreeMap<Vec<u8>, String>,
}

impl Keys {
    /// Reads the key file. Returns `None` if none is configured.
    ///
    /// # Errors
    /// [`ApiError::File`] names the invalid line, and never includes a key.
    pub(crate) fn load(path: Option<&Path>) -> Result<Option<Self>, ApiError> {
        let Some(path) = path else { return Ok(None) };
        let unusable = |detail: String| ApiError::File { key: "gateway.token_file", path: path.to_owned(), detail };
        let size = std::fs::metadata(path).map_err(|error| unusable(error.to_string()))?.len();
        if size > MAX_FILE {
            return Err(unusable(format!("found {size} bytes, allowed at most {MAX_FILE}")));
        }
        let text = std::fs::read(path).map_err(|error| unusable(error.to_string()))?;
        let text = String::from_utf8(text)
            .map_err(|_| unusable("the file is not valid UTF-8; save it as UTF-8".to_owned()))?;
        Self::read(&text).map(Some).map_err(unusable)
    }

    fn read(text: &str) -> Result<Self, String> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())
            .map_err(|_| "failed to get random numbers from the system".to_owned())?;
        let mut keys = Self { key, names: BTreeMap::new() };
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).enumerate();
        let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#') && !line.starts_with("sep="));
        for (index, (number, line)) in lines.enumerate() {
            // What follows a key after a space and a # is a comment.
            let line = line.split(" #").next().unwrap_or(line).trim_end();
            let refuse = |problem: &str| Err(format!("line {}: {problem}", number + 1));
            let Some((name, secret)) = parts(line) else {
                return refuse("found one word, allowed a name followed by a key");
            };
            if index == 0 && ["key", "token"].contains(&secret.to_lowercase().as_str()) {
                // A header row.
                continue;
            }
            if name.contains(['{', '}', '[', ']']) || secret.ends_with('}') {
                return refuse("found JSON or other text with brackets, allowed a name followed by a key");
            }
            if name.is_empty() || name.len() > MAX_NAME {
                return refuse(&format!("found a name of {} bytes, allowed 1 to {MAX_NAME} bytes", name.len()));
            }
            if secret.len() < MIN_KEY || !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
                return refuse(&format!(
                    "found a key of {} bytes, allowed at least {MIN_KEY} printable ASCII characters, without spaces",
                    secret.len()
                ));
            }
            if let Some(other) = keys.names.insert(keys.tag(secret), name.to_owned())
                && other != name
            {
                return Err(format!("line {}: {name} has the same key as {other}", number + 1));
            }
        }
        if keys.names.is_empty() {
            return Err("found no keys; write a name and a key on each line".to_owned());
        }
        Ok(keys)
    }

    /// Loads a gateway's keys. A class rule for an unknown name only warns, because revoking a key must always work.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub(crate) fn of(gateway: &GatewayConfig) -> Result<Option<Self>, ApiError> {
        let keys = Self::load(gateway.token_file.as_deref())?;
        let names: BTreeSet<&String> = keys.iter().flat_map(|keys| keys.names.values()).collect();
        for client in
            gateway.classes.iter().filter_map(|rule| rule.client.as_ref()).filter(|name| !names.contains(name))
        {
            tracing::warn!(client, "a rule in gateway.classes names a client that is not in gateway.token_file");
        }
        Ok(keys)
    }

    fn tag(&self, secret: &str) -> Vec<u8> {
        hmac::sign(&self.key, secret.as_bytes()).as_ref().to_vec()
    }

    /// The owner of a request's key.
    pub(super) fn owner(&self, headers: &HeaderMap) -> Option<&str> {
        let shown = bearer(headers).or_else(|| headers.get(API_KEY)?.to_str().ok());
        self.names.get(&self.tag(shown?)).map(String::as_str)
    }
}

/// Splits a line into name and key at a comma, semicolon or tab, or else at the last space, or else at a colon or
/// equals sign.
fn parts(line: &str) -> Option<(&str, &str)> {
    const COLUMNS: [char; 3] = [',', ';', '\t'];
    let line = line.trim_end_matches(COLUMNS);
    let between = line.find(COLUMNS).or_else(|| line.rfind(char::is_whitespace)).or_else(|| line.find([':', '=']))?;
    let (name, key) = line.split_at(between);
    let is_around = |letter: char| letter.is_whitespace() || matches!(letter, ',' | ';' | ':' | '=' | '"');
    // A trailing separator may be part of the key: many keys end with an equals sign.
    Some((name.trim_matches(is_around), key.trim_start_matches(is_around).trim_end_matches('"')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &'static str, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())])
    }

    #[test]
    fn key_files_are_accepted_in_common_formats() {
        let files = [
            "ann 0123456789abcdef\nbob fedcba9876543210\n",
            "\u{feff}# who has a key\r\nann\t0123456789abcdef\r\n\r\nbob   fedcba9876543210",
            "Name,Key\nann,0123456789abcdef\nbob,\"fedcba9876543210\"\n",
            "sep=;\nann;0123456789abcdef;\n\"bob\";fedcba9876543210;",
            "ann=0123456789abcdef\nbob:fedcba9876543210",
            "ann 0123456789abcdef # Ann, since May\nbob fedcba9876543210 #",
            "ann: 0123456789abcdef\nbob = fedcba9876543210\nbob second-key-of-bob=\n",
        ];
        for text in files {
            let keys = Keys::read(text).unwrap();
            assert_eq!(keys.owner(&header("authorization", "bearer 0123456789abcdef")), Some("ann"), "{text}");
            assert_eq!(keys.owner(&header("x-api-key", "fedcba9876543210")), Some("bob"), "{text}");
            for wrong in ["Bearer 0123456789abcde", "Basic 0123456789abcdef", "Bearer", "Bearer ann"] {
                assert_eq!(keys.owner(&header("authorization", wrong)), None, "{wrong}");
            }
            assert_eq!(keys.owner(&HeaderMap::new()), None);
        }
        let keys = Keys::read("Änn Lee 0123456789abcdef\nBob von B,fedcba9876543210").unwrap();
        assert_eq!(keys.owner(&header("x-api-key", "0123456789abcdef")), Some("Änn Lee"));
        assert_eq!(keys.owner(&header("x-api-key", "fedcba9876543210")), Some("Bob von B"));
        let keys = Keys::read("ann: q2VjcmV0LWtleS1vZi1hbm4=\n").unwrap();
        assert_eq!(keys.owner(&header("authorization", "Bearer q2VjcmV0LWtleS1vZi1hbm4=")), Some("ann"));
    }

    #[test]
    fn an_error_names_the_invalid_line_but_never_its_key() {
        for (text, words) in [
            ("", "found no key"),
            ("ann 0123456789abcdef\nverysecretverysecret", "line 2: found one word"),
            (r#"{"ann": "0123456789secret"}"#, "line 1: found JSON"),
            ("ann secret", "line 1: found a key of 6 bytes"),
            ("ann,secret of several words", "at least 16 printable ASCII characters, without spaces"),
            ("ann 0123456789secret\nbob 0123456789secret", "line 2: bob has the same key as ann"),
        ] {
            let error = Keys::read(text).err().unwrap();
            assert!(error.contains(words) && !error.contains("secret"), "{error}");
        }
    }
}
