//! Clients' API keys, from a file with a name and a key on each line.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use axum::http::HeaderMap;
use ring::hmac;
use ring::rand::SystemRandom;
use seam_config::GatewayConfig;
use seam_io::secret_files::{looks_random, read_secret_file};

use crate::server::{ApiError, bearer};

/// Anthropic's clients send their key in this header.
pub(super) const API_KEY: &str = "x-api-key";
/// Minimum length of a key, in characters.
const MIN_KEY: usize = 16;
/// Maximum length of a name, in bytes.
const MAX_NAME: usize = 100;
/// Maximum size of the file, in bytes.
const MAX_FILE: u64 = 16 << 20;
/// Only this many warnings about one file are reported.
const MAX_WARNINGS: usize = 20;

/// The client that a key belongs to.
#[derive(Clone)]
pub(super) struct Owner {
    /// The name as written in the key file, used for class rules and fair queueing. A malformed line can put an API key
    /// into the name, so the name must never be printed.
    pub(super) name: String,
    /// The name to show in logs, metrics and messages. It is `line-N` if the real name may contain an API key.
    pub(super) label: String,
    /// The secret of the client's cache salt. It is derived from the first key of that name, so that a client keeps its
    /// cache while it has two keys.
    pub(super) secret: [u8; blake3::KEY_LEN],
}

/// The clients' API keys and their owners. Each API key is stored as its HMAC tag under a random secret, so that the
/// time of a lookup reveals nothing about the API keys.
pub struct Keys {
    key: hmac::Key,
    owners: BTreeMap<Vec<u8>, Owner>,
    /// The names and the labels of all owners.
    names: BTreeSet<String>,
    warnings: Vec<String>,
}

impl Keys {
    /// Reads the key file. Returns `None` if none is configured.
    ///
    /// # Errors
    /// [`ApiError::File`] names the invalid line, and never includes a key.
    pub fn load(path: Option<&Path>) -> Result<Option<Self>, ApiError> {
        let Some(path) = path else { return Ok(None) };
        let unusable = |detail: String| ApiError::File { key: "gateway.token_file", path: path.to_owned(), detail };
        let size = std::fs::metadata(path).map_err(|error| unusable(error.to_string()))?.len();
        if size > MAX_FILE {
            return Err(unusable(format!("found {size} bytes, allowed at most {MAX_FILE}")));
        }
        let text = read_secret_file(path).map_err(|error| unusable(error.to_string()))?;
        Self::read(&text).map(Some).map_err(unusable)
    }

    pub(super) fn read(text: &str) -> Result<Self, String> {
        // Treat a CR as the end of a line. If the file is invalid that way, parse it again with a CR as a space, so
        // that existing files with a CR inside a line still load.
        let with_lf = text.replace("\r\n", "\n").replace('\r', "\n");
        let entries = parse(&with_lf).or_else(|error| parse(text).map_err(|_| error))?;
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())
            .map_err(|_| "failed to get random numbers from the system".to_owned())?;
        let mut keys = Self { key, owners: BTreeMap::new(), names: BTreeSet::new(), warnings: Vec::new() };
        let secrets: BTreeSet<&str> = entries.iter().map(|entry| entry.secret).collect();
        let mut first_lines = BTreeMap::new();
        let mut first_keys = BTreeMap::new();
        for Entry { line, name, secret } in entries {
            let mut label = name.to_owned();
            if may_contain_key(name) || contains_any(name, &secrets) {
                label = format!("line-{}", first_lines.entry(name).or_insert(line));
                keys.warnings.push(format!(
                    "line {line}: a word of the name looks like a key, so the client is shown as {label} \
                     (check the order NAME KEY and the line breaks, or rename the client)"
                ));
            } else if name == "export" && secret.trim_end_matches('=').contains('=') {
                keys.warnings.push(format!(
                    "line {line}: this is a shell assignment, so its variable counts as part of the key (write NAME KEY)"
                ));
            } else if secret.contains([',', ';'])
                || secret.split(is_separator).filter(|word| word.len() >= MIN_KEY).count() > 1
            {
                keys.warnings.push(format!(
                    "line {line}: the key contains a separator (check for a missing line break or an extra column)"
                ));
            }
            keys.names.extend([name.to_owned(), label.clone()]);
            let first_key: &str = first_keys.entry(name).or_insert(secret);
            let salt_secret = blake3::derive_key("Seam client cache salt", first_key.as_bytes());
            keys.owners.insert(keys.tag(secret), Owner { name: name.to_owned(), label, secret: salt_secret });
        }
        if keys.warnings.len() > MAX_WARNINGS {
            let more = keys.warnings.split_off(MAX_WARNINGS).len();
            keys.warnings.push(format!("further lines with a warning: {more}"));
        }
        Ok(keys)
    }

    /// Warnings about ambiguous lines. They give the line's number, but never its text.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Loads a gateway's keys, and logs their warnings.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn of(gateway: &GatewayConfig) -> Result<Option<Self>, ApiError> {
        let Some(keys) = Self::load(gateway.token_file.as_deref())? else { return Ok(None) };
        for warning in &keys.warnings {
            tracing::warn!("gateway.token_file: {warning}");
        }
        Ok(Some(keys))
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Whether a name from the configuration must not be printed.
    pub(super) fn may_be_secret(&self, name: &str) -> bool {
        let is_key = |text: &str| self.owners.contains_key(&self.tag(text));
        may_contain_key(name) || is_key(name) || name.split('/').any(is_key)
    }

    fn tag(&self, secret: &str) -> Vec<u8> {
        hmac::sign(&self.key, secret.as_bytes()).as_ref().to_vec()
    }

    /// The owner of a request's key.
    pub(super) fn owner(&self, headers: &HeaderMap) -> Option<&Owner> {
        self.owners.get(&self.tag(sent_in(headers)?))
    }
}

/// The API key in a request's headers.
pub(super) fn sent_in(headers: &HeaderMap) -> Option<&str> {
    bearer(headers).or_else(|| headers.get(API_KEY)?.to_str().ok())
}

/// A valid line of the file.
#[derive(Clone, Copy)]
struct Entry<'a> {
    line: usize,
    name: &'a str,
    secret: &'a str,
}

/// Validates the file's lines. An error never quotes them.
fn parse(text: &str) -> Result<Vec<Entry<'_>>, String> {
    let mut entries = Vec::new();
    let mut by_secret = BTreeMap::new();
    let lines = text.lines().map(str::trim).enumerate();
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#') && !line.starts_with("sep="));
    for (index, (number, line)) in lines.enumerate() {
        // Strip a trailing comment, which begins with a space followed by `#`.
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
        let entry = Entry { line: number + 1, name, secret };
        if let Some(other) = by_secret.insert(secret, entry).filter(|other| other.name != name) {
            return refuse(&format!("found the key of line {} under another name", other.line));
        }
        entries.push(entry);
    }
    if entries.is_empty() {
        return Err("found no keys; write a name and a key on each line".to_owned());
    }
    Ok(entries)
}

fn is_separator(letter: char) -> bool {
    letter.is_whitespace() || matches!(letter, ',' | ';' | ':' | '=')
}

/// Whether `name` contains any of the keys. This looks up each substring of the name, because names are short and a
/// file may have many keys.
fn contains_any(name: &str, secrets: &BTreeSet<&str>) -> bool {
    let ranges = (0..name.len()).flat_map(|start| (start + MIN_KEY..=name.len()).map(move |end| start..end));
    ranges.filter_map(|range| name.get(range)).any(|part| secrets.contains(part))
}

/// Whether a name contains a word that looks like an API key.
///
/// If a line break is missing in the key file, a key ends up inside a name, somewhere after the name's first word. Any
/// later word that would be a valid key is therefore suspect. The first word is often just a long name, such as
/// `customer-support-bot`, so it is suspect only if it looks random.
fn may_contain_key(name: &str) -> bool {
    let (first, rest) = name.split_once(is_separator).unwrap_or((name, ""));
    looks_random(first) || rest.split(|it: char| !it.is_ascii_graphic()).any(|word| word.len() >= MIN_KEY)
}

/// Splits a line into a name and a key. The split is at the first comma, semicolon or tab. A line without those is
/// split at its last space, and a line without a space at its first colon or equals sign.
fn parts(line: &str) -> Option<(&str, &str)> {
    const COLUMNS: [char; 3] = [',', ';', '\t'];
    let line = line.trim_end_matches(COLUMNS);
    let between = line.find(COLUMNS).or_else(|| line.rfind(char::is_whitespace)).or_else(|| line.find([':', '=']))?;
    let (name, key) = line.split_at(between);
    let is_around = |letter: char| is_separator(letter) || letter == '"';
    // Do not trim separators from the end of the key, because many keys end with an equals sign.
    Some((name.trim_matches(is_around), key.trim_start_matches(is_around).trim_end_matches('"')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &'static str, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())])
    }

    fn label<'a>(keys: &'a Keys, headers: &HeaderMap) -> Option<&'a str> {
        keys.owner(headers).map(|owner| owner.label.as_str())
    }

    const KEY: &str = "the-key-that-works";

    fn assert_hidden(name: &str) {
        let keys = Keys::read(&format!("# clients\n{name} {KEY}\n{name} {KEY}-too")).unwrap();
        for key in [KEY, &format!("{KEY}-too")] {
            let owner = keys.owner(&header(API_KEY, key)).unwrap();
            assert_eq!((owner.name.as_str(), owner.label.as_str()), (name, "line-2"));
        }
        assert!(keys.warnings[0].starts_with("line 2: a word of the name looks like a key"), "{name}");
    }

    #[test]
    fn a_name_that_may_contain_a_key_is_shown_as_its_line() {
        let generated = ["0123456789abcdef", "sk-q2VjcmV0LWtleS1vZi1hbm4", "12345678-1234-4234-8234-123456789abc"];
        for key in generated.into_iter().chain(["correct-horse-battery", "short:parts=of:one"]) {
            for before in ["chat ", "chat:", "chat=", "Änn Lee\u{a0}"] {
                for after in ["", "nightly", "Änn", " nightly", "\u{2028}nightly"] {
                    assert_hidden(&format!("{before}{key}{after}"));
                }
            }
        }
        generated.into_iter().chain([KEY]).for_each(assert_hidden);
        assert_hidden(&format!("ältere-{KEY}-2"));
    }

    #[test]
    fn ordinary_names_are_shown_without_a_warning() {
        for name in [
            "customer-support-bot",
            "CustomerSupportBot2",
            "k8s-llama3-70b-v2",
            "ann.lee@example.com",
            "Ann Lee of the search team",
            "team:search",
            "検索 プラットフォーム開発チーム",
        ] {
            let keys = Keys::read(&format!("{name} {KEY}")).unwrap();
            assert_eq!((label(&keys, &header(API_KEY, KEY)), keys.warnings.len()), (Some(name), 0));
        }
    }

    #[test]
    fn joined_columns_get_a_limited_number_of_warnings() {
        let joined = format!("0123456789abcdefnightly,{KEY}");
        let keys = Keys::read(&format!("chat,{joined}\n").repeat(MAX_WARNINGS + 3)).unwrap();
        assert_eq!(label(&keys, &header(API_KEY, &joined)), Some("chat"));
        assert!(keys.warnings[0].starts_with("line 1: the key contains a separator"));
        for line in [format!("chat,{KEY},note"), format!("chat:{KEY}nightly:{KEY}")] {
            assert_eq!(Keys::read(&line).unwrap().warnings, keys.warnings[..1]);
        }
        assert_eq!(keys.warnings[MAX_WARNINGS..], ["further lines with a warning: 3"]);
    }

    #[test]
    fn key_files_are_accepted_in_common_formats() {
        let files = [
            "ann 0123456789abcdef\nbob fedcba9876543210\n",
            "# who has a key\r\nann\t0123456789abcdef\r\n\r\nbob   fedcba9876543210",
            "Name,Key\nann,0123456789abcdef\nbob,\"fedcba9876543210\"\n",
            "sep=;\nann;0123456789abcdef;\n\"bob\";fedcba9876543210;",
            "# clients\rann 0123456789abcdef\rbob fedcba9876543210\r",
            "ann\r0123456789abcdef\nbob fedcba9876543210",
            "ann=0123456789abcdef\nbob:fedcba9876543210",
            "ann 0123456789abcdef # Ann, since May\nbob fedcba9876543210 #",
            "ann: 0123456789abcdef\nbob = fedcba9876543210\nbob second-key-of-bob=\n",
        ];
        for text in files {
            let keys = Keys::read(text).unwrap();
            assert_eq!(label(&keys, &header("authorization", "bearer 0123456789abcdef")), Some("ann"), "{text}");
            assert_eq!(label(&keys, &header("x-api-key", "fedcba9876543210")), Some("bob"), "{text}");
            for wrong in ["Bearer 0123456789abcde", "Basic 0123456789abcdef", "Bearer", "Bearer ann"] {
                assert_eq!(label(&keys, &header("authorization", wrong)), None, "{wrong}");
            }
            assert_eq!(label(&keys, &HeaderMap::new()), None);
        }
        let keys = Keys::read("Änn Lee 0123456789abcdef\nBob von B,fedcba9876543210").unwrap();
        assert_eq!(label(&keys, &header("x-api-key", "0123456789abcdef")), Some("Änn Lee"));
        assert_eq!(label(&keys, &header("x-api-key", "fedcba9876543210")), Some("Bob von B"));
        let keys = Keys::read("ann: q2VjcmV0LWtleS1vZi1hbm4=\n").unwrap();
        assert_eq!(label(&keys, &header("authorization", "Bearer q2VjcmV0LWtleS1vZi1hbm4=")), Some("ann"));
    }

    #[test]
    fn an_error_names_the_invalid_line_but_never_its_key() {
        for (text, words) in [
            ("", "found no key"),
            ("ann 0123456789abcdef\nverysecretverysecret", "line 2: found one word"),
            (r#"{"ann": "0123456789secret"}"#, "line 1: found JSON"),
            ("ann secret", "line 1: found a key of 6 bytes"),
            ("ann,secret of several words", "at least 16 printable ASCII characters, without spaces"),
            ("ann 0123456789secret\nbob 0123456789secret", "line 2: found the key of line 1 under another name"),
            ("ann 0123456789secret 0123456789abcdef\nbob 0123456789abcdef", "line 2: found the key of line 1"),
        ] {
            let error = Keys::read(text).err().unwrap();
            assert!(error.contains(words) && !error.contains("secret"), "{error}");
        }
    }
}
