//! Authenticates mesh records: node certificates issued by the cluster's CA, and Ed25519 signatures.

use std::fmt;
use std::time::Duration;

use pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use ring::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use seam_types::model::NodeName;
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

/// Returns the SPIFFE URI that a node's certificate must contain.
#[must_use]
pub fn node_uri(cluster: &str, node: &NodeName) -> String {
    format!("spiffe://seam/{cluster}/{node}")
}

/// The origin's Ed25519 public key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct PublicKey([u8; 32]);

impl PublicKey {
    pub(crate) fn verifies(&self, signature: &[u8], bytes: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0).verify(bytes, signature).is_ok()
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PublicKey")
    }
}

/// The algorithms with which a CA may sign a certificate.
static SIGNED_WITH: &[&dyn SignatureVerificationAlgorithm] = &[
    webpki::ring::ED25519,
    webpki::ring::ECDSA_P256_SHA256,
    webpki::ring::ECDSA_P384_SHA384,
    webpki::ring::RSA_PKCS1_2048_8192_SHA256,
    webpki::ring::RSA_PKCS1_2048_8192_SHA384,
    webpki::ring::RSA_PKCS1_2048_8192_SHA512,
];

/// The DER prefix of an Ed25519 `SubjectPublicKeyInfo`; the key's 32 bytes follow it.
const ED25519_SPKI: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// Splits concatenated DER certificates into the first one and the rest. Bytes that are not DER count as one
/// certificate.
pub(crate) fn split_certificate(bytes: &[u8]) -> (&[u8], &[u8]) {
    let length = match *bytes {
        [0x30, 0x81, length, ..] => 3 + usize::from(length),
        [0x30, 0x82, high, low, ..] => 4 + usize::from(u16::from_be_bytes([high, low])),
        _ => bytes.len(),
    };
    bytes.split_at(length.min(bytes.len()))
}

/// The key in `node`'s certificate, if one of the concatenated CAs in `ca_der` issued it and it is valid at this time.
pub(crate) fn key_of(
    ca_der: &[u8],
    cluster: &str,
    node: &NodeName,
    certificate: &[u8],
    wall_ms: u64,
) -> Option<PublicKey> {
    let mut cas = Vec::new();
    let mut rest = ca_der;
    while !rest.is_empty() {
        let (ca, after) = split_certificate(rest);
        cas.push(CertificateDer::from(ca));
        rest = after;
    }
    let anchors: Vec<_> = cas.iter().filter_map(|ca| anchor_from_trusted_cert(ca).ok()).collect();
    let certificate = CertificateDer::from(certificate);
    let certificate = EndEntityCert::try_from(&certificate).ok()?;
    let at = UnixTime::since_unix_epoch(Duration::from_millis(wall_ms));
    certificate.verify_for_usage(SIGNED_WITH, &anchors, &[], at, KeyUsage::client_auth(), None, None).ok()?;
    let mut names = certificate.valid_uri_names().filter(|name| name.starts_with("spiffe:"));
    if names.next()? != node_uri(cluster, node) || names.next().is_some() {
        return None;
    }
    let info = certificate.subject_public_key_info();
    let key = info.as_ref().strip_prefix(&ED25519_SPKI)?;
    Some(PublicKey(key.try_into().ok()?))
}

/// Signs this node's records. The core asks for signatures and never holds the key.
pub struct RecordSigner(Ed25519KeyPair);

impl RecordSigner {
    /// Creates a signer from a PKCS#8 private key.
    ///
    /// # Errors
    /// The bytes are not an Ed25519 key.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, NotEd25519> {
        Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map(Self).map_err(|error| NotEd25519(error.to_string()))
    }

    /// Returns the deterministic 64-byte signature of `bytes`.
    #[must_use]
    pub fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        self.0.sign(bytes).as_ref().to_vec()
    }
}

impl fmt::Debug for RecordSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordSigner")
    }
}

/// A private key that cannot sign records.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node's private key is not a PKCS#8 Ed25519 key: {0}")]
pub struct NotEd25519(String);
