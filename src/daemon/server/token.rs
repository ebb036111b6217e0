//! Verifies the API's bearer token.

use std::path::Path;

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use ring::hmac;
use ring::rand::SystemRandom;
use seam_io::secret_files::read_secret_file;

use super::error::ApiError;

/// Minimum length of a token, in bytes.
const MIN_TOKEN_BYTES: usize = 16;

/// Maximum size of a token file, in bytes.
const MAX_TOKEN_BYTES: u64 = 4096;

/// The bearer token, stored as an HMAC tag under a random key so that comparison takes constant time.
pub(super) struct Token {
    key: hmac::Key,
    tag: hmac::Tag,
}

impl Token {
    pub(super) fn load(path: &Path) -> Result<Self, ApiError> {
        let unusable = |detail: String| ApiError::File { key: "api.token_file", path: path.to_owned(), detail };
        let size = std::fs::metadata(path).map_err(|error| unusable(error.to_string()))?.len();
        if size > MAX_TOKEN_BYTES {
            return Err(unusable(format!("found {size} bytes, allowed at most {MAX_TOKEN_BYTES}")));
        }
        let text = read_secret_file(path).map_err(|error| unusable(error.to_string()))?;
        Self::new(text.trim()).map_err(unusable)
    }

    fn new(token: &str) -> Result<Self, String> {
        if token.len() < MIN_TOKEN_BYTES || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!(
                "found a token of {} bytes, allowed at least {MIN_TOKEN_BYTES} printable ASCII characters \
                 without space",
                token.len()
            ));
        }
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())
            .map_err(|_| "failed to get random numbers from the system".to_owned())?;
        let tag = hmac::sign(&key, token.as_bytes());
        Ok(Self { key, tag })
    }

    pub(super) fn is_in(&self, headers: &HeaderMap) -> bool {
        bearer(headers).is_some_and(|token| hmac::verify(&self.key, token.as_bytes(), self.tag.as_ref()).is_ok())
    }
}

/// The bearer token in a request's Authorization header.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_token_is_accepted() {
        let token = Token::new("0123456789abcdef").unwrap();
        let with = |value: &str| HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())]);
        assert!(token.is_in(&with("Bearer 0123456789abcdef")));
        assert!(token.is_in(&with("bearer 0123456789abcdef")));
        for value in ["Bearer 0123456789abcde", "Bearer 0123456789abcdefg", "Basic 0123456789abcdef", "Bearer", ""] {
            assert!(!token.is_in(&with(value)), "{value}");
        }
        assert!(!token.is_in(&HeaderMap::new()));
    }

    #[test]
    fn a_short_or_unprintable_token_is_refused() {
        for token in ["", "short", "0123456789abc def"] {
            assert!(Token::new(token).is_err_and(|detail| detail.contains("at least 16")), "{token}");
        }
    }
}
