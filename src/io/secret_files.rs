//! Reads files that hold secrets, and describes their faults without quoting a secret.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use pki_types::pem;

use crate::text::{decode, read_text};

/// The minimum length at which a word can be considered a generated key.
const MIN_RANDOM_CHARS: usize = 16;
/// The minimum number of changes of character class in a word that looks generated. For comparison, `k8s-llama3-70b-v2`
/// has five, and 32 random letters and digits have about fourteen.
const MIN_CLASS_CHANGES: usize = 6;

/// Reads a text file that holds keys or certificates.
///
/// # Errors
/// The file cannot be read, or is not text.
pub fn read_secret_file(path: &Path) -> io::Result<String> {
    // A file that was converted twice has a second byte order mark, which would become part of its first key.
    Ok(read_text(path)?.trim_start_matches('\u{feff}').to_owned())
}

/// Formats a secret file's path for an error message. The path is redacted if it looks like a key that was passed in
/// place of a path.
#[must_use]
pub fn redacted_path(path: &Path) -> Cow<'_, str> {
    let existing = path.ancestors().find(|ancestor| ancestor.exists());
    let missing = existing.and_then(|it| path.strip_prefix(it).ok()).unwrap_or(path);
    if looks_random(&missing.to_string_lossy()) {
        "(the path is not shown, because it looks like a key)".into()
    } else {
        path.to_string_lossy()
    }
}

/// Whether a word looks generated: it has 16 hexadecimal digits in a row, not counting hyphens, or it often changes
/// between letters and digits or from lower to upper case.
pub fn looks_random(word: &str) -> bool {
    let is_change = |(first, next): &(u8, u8)| {
        first.is_ascii_alphabetic() && next.is_ascii_digit()
            || first.is_ascii_digit() && next.is_ascii_alphabetic()
            || first.is_ascii_lowercase() && next.is_ascii_uppercase()
    };
    let changes = word.bytes().zip(word.bytes().skip(1)).filter(is_change).count();
    word.len() >= MIN_RANDOM_CHARS && changes >= MIN_CLASS_CHANGES
        || word.replace('-', "").split(|it: char| !it.is_ascii_hexdigit()).any(|run| run.len() >= MIN_RANDOM_CHARS)
}

/// Describes a PEM error. The parser's own message is not used because it quotes the BEGIN line, which is the whole
/// private key if the file has lost its line breaks.
pub fn pem_problem(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::MissingSectionEnd { .. } => "a section has no END line; check the file's line breaks",
        pem::Error::IllegalSectionStart { .. } => "a BEGIN line does not end with five hyphens",
        pem::Error::Base64Decode(_) => "a section is not valid base64",
        pem::Error::NoItemsFound => "no items found",
        _ => "a section cannot be read",
    }
}

/// Reads a PEM file. The text between its sections need not be UTF-8.
pub fn read_pem_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    decode(File::open(path)?).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_files_are_decoded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in ["\u{feff}key".as_bytes(), b"\xff\xfek\0e\0y\0"] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(read_secret_file(file.path()).unwrap(), "key");
            assert_eq!(read_pem_file(file.path()).unwrap(), b"key");
        }
        std::fs::write(&file, "\u{feff}\u{feff}key").unwrap();
        assert_eq!(read_secret_file(file.path()).unwrap(), "key");
        std::fs::write(&file, b"\xef\xbb\xbfM\xfcller").unwrap();
        assert_eq!(read_pem_file(file.path()).unwrap(), b"M\xfcller");
    }

    #[test]
    fn only_a_missing_path_that_looks_random_is_withheld() {
        let dir = tempfile::TempDir::with_prefix("0123456789abcdef").unwrap();
        for path in [dir.path(), &dir.path().join("client-keys-2026.txt")] {
            assert_eq!(redacted_path(path), path.to_string_lossy());
        }
        for path in [Path::new("q2VjcmV0/WtleS1vZi1hbm4="), &dir.path().join("sk-0123456789abcdef")] {
            assert!(redacted_path(path).contains("not shown"));
        }
    }
}
