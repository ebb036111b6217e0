//! Cluster secrets: their text format, and what is derived from them.
//!
//! The derivation must never change, because agents of consecutive releases must derive the same CA. Every value is
//! HKDF-SHA256 of the secret's 32 bytes with the salt `seam1`:
//!
//! | info | value |
//! | --- | --- |
//! | `ca\0CLUSTER` | the seed of the CA's Ed25519 key |
//! | `id\0` | the secret's public id, in its first 4 bytes; the CA's subject is `CN=Seam secret ID` |
//! | `reset\0NODE` | the [`ResetSecret`] of a node without a data directory |

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::str::FromStr;

use ring::hkdf;
use seam_types::model::NodeName;

use super::certs::{Ca, CertsError};
use super::{ResetSecret, TlsError};
use crate::text::decode;

/// The prefix of every secret's text.
const PREFIX: &str = "seam1_";
const SALT: &[u8] = b"seam1";
const BYTES: usize = 32;
const ID_BYTES: usize = 4;
/// The prefix of a derived CA's common name; the secret's id follows.
const CA_SUBJECT: &str = "Seam secret ";
const MAX_FILE_BYTES: u64 = 4_096;

/// One secret, or two during a rotation. The first issues certificates, and both are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    issuing: Secret,
    other: Option<Secret>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Secret([u8; BYTES]);

/// The error for a text that does not consist of one or two valid secrets. The message never quotes the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}; allowed one or two secrets from `seamctl secret`, separated by white space")]
pub struct InvalidSecret(String);

impl Secrets {
    /// The text of a new secret.
    ///
    /// # Errors
    /// The system's random number source failed.
    pub fn generate() -> Result<String, getrandom::Error> {
        let mut bytes = [0; BYTES];
        getrandom::fill(&mut bytes)?;
        Ok(format!("{PREFIX}{}", hex(&bytes)))
    }

    pub fn load(path: &Path) -> Result<Self, TlsError> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| decode(file).take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
            .map_err(|source| TlsError::Unreadable { path: path.to_owned(), source })?;
        let parsed = match std::str::from_utf8(&bytes) {
            _ if bytes.len() as u64 > MAX_FILE_BYTES => {
                Err(InvalidSecret(format!("found more than {MAX_FILE_BYTES} bytes")))
            }
            Ok(text) => text.parse(),
            Err(_) => Err(InvalidSecret("found binary data, not text".to_owned())),
        };
        parsed.map_err(|error| TlsError::Content { path: path.to_owned(), detail: error.to_string() })
    }

    pub(super) fn issuing(&self) -> &Secret {
        &self.issuing
    }

    /// Iterates over the secrets, starting with the one that issues certificates.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.issuing).chain(&self.other)
    }

    /// The secret from which all gateways of the mesh derive cache salts.
    pub fn salt_secret(&self) -> Vec<u8> {
        self.issuing.derive("cache salt", "").to_vec()
    }

    /// Whether `self` and `other` have a secret in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.iter().any(|mine| other.iter().any(|theirs| mine == theirs))
    }
}

/// Names the secrets by their ids.
impl fmt::Display for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "issuing with secret {}", self.issuing.id())?;
        match &self.other {
            Some(other) => write!(f, ", also accepting {}", other.id()),
            None => f.write_str(", accepting no other"),
        }
    }
}

impl FromStr for Secrets {
    type Err = InvalidSecret;

    fn from_str(text: &str) -> Result<Self, InvalidSecret> {
        // Two files that were joined for a rotation may each bring a byte order mark, and some loaders of environment
        // files leave quotes in.
        let words = text.split(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '"' | '\''));
        let parsed: Result<Vec<_>, _> = words.filter(|word| !word.is_empty()).map(Secret::parse).collect();
        match parsed.map_err(InvalidSecret)?.as_slice() {
            [] => Err(InvalidSecret("found no secret".to_owned())),
            [only] => Ok(Self { issuing: only.clone(), other: None }),
            [first, second] => Ok(Self { issuing: first.clone(), other: (first != second).then(|| second.clone()) }),
            more => Err(InvalidSecret(format!("found {} secrets", more.len()))),
        }
    }
}

impl Secret {
    fn parse(word: &str) -> Result<Self, String> {
        let Some(digits) = word.strip_prefix(PREFIX) else {
            return Err(if word.contains(PREFIX) {
                format!("found other text before {PREFIX}")
            } else {
                format!(
                    "found text that does not start with {PREFIX} (a passphrase is refused, because it could be \
                     guessed offline from any handshake)"
                )
            });
        };
        let value = |digit: char| if digit.is_ascii_uppercase() { None } else { digit.to_digit(16) };
        let Some(values) = digits.chars().map(value).collect::<Option<Vec<_>>>() else {
            return Err(format!("found a character other than 0-9 and a-f after {PREFIX}"));
        };
        if values.len() != 2 * BYTES {
            return Err(format!("found {} digits after {PREFIX}, not {}", values.len(), 2 * BYTES));
        }
        let mut bytes = [0; BYTES];
        for (byte, pair) in bytes.iter_mut().zip(values.chunks(2)) {
            *byte = pair.iter().fold(0, |byte, digit| byte << 4 | *digit as u8);
        }
        Ok(Self(bytes))
    }

    /// A public id that identifies this secret in logs and certificates without revealing it.
    pub(super) fn id(&self) -> String {
        hex(self.derive("id", "").split_at(ID_BYTES).0)
    }

    pub(super) fn ca(&self, cluster: &str) -> Result<Ca, CertsError> {
        Ca::from_seed(cluster, &format!("{CA_SUBJECT}{}", self.id()), &self.derive("ca", cluster))
    }

    pub(super) fn reset_secret(&self, node: &NodeName) -> ResetSecret {
        ResetSecret::from_bytes(self.derive("reset", node.as_str()))
    }

    fn derive(&self, purpose: &str, name: &str) -> [u8; BYTES] {
        let info = [purpose.as_bytes(), b"\0", name.as_bytes()];
        let mut derived = [0; BYTES];
        let key = hkdf::Salt::new(hkdf::HKDF_SHA256, SALT).extract(&self.0);
        key.expand(&info, hkdf::HKDF_SHA256)
            .and_then(|output| output.fill(&mut derived))
            .unwrap_or_else(|_| unreachable!("the output is as long as one SHA-256 digest"));
        derived
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({})", self.id())
    }
}

/// Extracts the secret's id from the DER-encoded name of a CA. Returns `None` if the CA was not derived from a secret.
pub(super) fn id_in(ca_name: &[u8]) -> Option<&str> {
    let at = memchr::memmem::find(ca_name, CA_SUBJECT.as_bytes())?;
    let id = std::str::from_utf8(ca_name.get(at + CA_SUBJECT.len()..)?).ok()?;
    (id.len() == 2 * ID_BYTES && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "seam1_000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

    /// The expected values are from OpenSSL's HKDF and Ed25519.
    #[test]
    fn the_derivation_never_changes() {
        let secret = Secret::parse(A).unwrap();
        let ca = secret.ca("seam").unwrap();
        let anchor = webpki::anchor_from_trusted_cert(&ca.cert).unwrap();
        assert_eq!(secret.id(), "77570d2a");
        // A common name as a UTF8String. Peers compare these bytes.
        assert_eq!(&*anchor.subject, b"\x31\x1d\x30\x1b\x06\x03\x55\x04\x03\x0c\x14Seam secret 77570d2a");
        let key = "874b015c22671c78df45e441c9e37b7d360f26d9c52fd7b9ddcd3b8e536b8b8e";
        assert_eq!(hex(&anchor.subject_public_key_info), format!("300506032b6570032100{key}"));
        assert_eq!(id_in(&anchor.subject), Some("77570d2a"));
    }

    #[test]
    fn secrets_are_read_as_people_save_them() {
        let b = Secrets::generate().unwrap();
        let clean: Secrets = format!("{A} {b}").parse().unwrap();
        assert_eq!((clean.issuing(), clean.iter().count()), (&Secret::parse(A).unwrap(), 2));
        for text in [format!("\u{feff}{A}\r\n{b}\r\n"), format!("\"{A} {b}\"\n"), format!(" '{A}'\t'{b}'\n\n")] {
            assert_eq!(text.parse(), Ok(clean.clone()));
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let utf16 = Vec::from_iter(format!("\u{feff}{A}\r\n{b}").encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [utf16, format!("\u{feff}{A}\n\u{feff}{b}\n").into_bytes()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(Secrets::load(file.path()).unwrap(), clean);
        }
        assert_eq!(format!("{A} {A}").parse::<Secrets>(), A.parse());
        assert!(!format!("{clean} {clean:?}").contains("0a0b0c"));
    }

    #[test]
    fn any_other_text_is_refused_with_the_cause_and_not_quoted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (bytes, cause) in [
            (b"\n".to_vec(), "found no secret"),
            (b"0a0b0c horse battery staple".to_vec(), "guessed offline"),
            (A.replace("1f", "").into_bytes(), "found 62 digits"),
            (A.replace("1f", "1F").into_bytes(), "other than 0-9 and a-f"),
            (format!("{A},{A}").into_bytes(), "other than 0-9 and a-f"),
            (format!("SEAM_SECRET={A}").into_bytes(), "other text before seam1_"),
            (format!("{A} {A} {A}").into_bytes(), "found 3 secrets"),
            (b"\x80\x81".to_vec(), "binary data"),
            (A.repeat(100).into_bytes(), "more than 4096 bytes"),
        ] {
            std::fs::write(&file, bytes).unwrap();
            let error = Secrets::load(file.path()).unwrap_err().to_string();
            assert!(error.contains(cause) && error.contains("seamctl secret") && !error.contains("0a0b0c"), "{error}");
        }
    }
}
