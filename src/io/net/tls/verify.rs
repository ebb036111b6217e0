//! Verification of peers' certificates in the TLS handshake.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, SignatureScheme};
use seam_types::model::NodeName;
use webpki::{EndEntityCert, KeyUsage};

use crate::net::secret::id_in;

/// The text with which a refusal message begins if the peer belongs to the cluster, but is not the expected node.
pub(crate) const OTHER_NODE: &str = "this is ";
const MAX_REFUSAL_CHARS: usize = 256;

/// The identity that the peer is expected to have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// Any node of the cluster: incoming connections, and seeds known by address only.
    AnyMember,
    /// Exactly this node.
    Node(NodeName),
}

/// The role in which a certificate is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Server,
    Client,
}

/// The reason that a chain is refused.
#[derive(Debug)]
pub(crate) enum ChainFault {
    OutOfDate(String),
    Other(webpki::Error),
}

/// The cluster's name and CAs.
#[derive(Debug)]
pub(crate) struct Trust {
    cluster: String,
    /// The trusted CAs, starting with the one that issued this node's certificate.
    cas: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
}

impl Trust {
    pub(crate) fn new(cluster: &str, cas: Vec<CertificateDer<'static>>) -> Result<Self, String> {
        let anchors = cas.iter().map(|ca| webpki::anchor_from_trusted_cert(ca).map(|anchor| anchor.to_owned()));
        let anchors =
            anchors.collect::<Result<_, _>>().map_err(|error| format!("not a usable CA certificate ({error})"))?;
        Ok(Self { cluster: cluster.to_owned(), cas, anchors })
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(crate) fn cas(&self) -> impl Iterator<Item = &[u8]> {
        self.cas.iter().map(|ca| &**ca)
    }

    /// Whether `self` trusts every CA that `other` trusts. CAs are compared by name and key.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.anchors.iter().all(|theirs| {
            let mut mine = self.anchors.iter();
            mine.any(|it| it.subject == theirs.subject && it.subject_public_key_info == theirs.subject_public_key_info)
        })
    }

    /// Returns the reason if the issuing CA's certificate is out of date. This needs a separate check, because path
    /// validation ignores the dates of a trust anchor.
    pub(crate) fn ca_out_of_date(&self, now: UnixTime) -> Option<String> {
        match self.check_chain(self.cas.first()?, &[], Usage::Server, now) {
            Err(ChainFault::OutOfDate(detail)) => Some(detail),
            _ => None,
        }
    }

    pub(crate) fn check_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), ChainFault> {
        let usage = match usage {
            Usage::Server => KeyUsage::server_auth(),
            Usage::Client => KeyUsage::client_auth(),
        };
        EndEntityCert::try_from(leaf)
            .and_then(|cert| {
                let algorithms = super::crypto_provider().signature_verification_algorithms.all;
                cert.verify_for_usage(algorithms, &self.anchors, intermediates, now, usage, None, None).map(drop)
            })
            .map_err(|error| match error {
                webpki::Error::CertExpired { time, not_after } => ChainFault::OutOfDate(format!(
                    "expired {} s ago",
                    time.as_secs().saturating_sub(not_after.as_secs())
                )),
                webpki::Error::CertNotValidYet { time, not_before } => ChainFault::OutOfDate(format!(
                    "not valid for another {} s; check the system clock",
                    not_before.as_secs().saturating_sub(time.as_secs())
                )),
                other => ChainFault::Other(other),
            })
    }

    /// Returns the node that `cert` names, or an error if that node does not belong to the cluster.
    pub(crate) fn member_name(&self, cert: &CertificateDer<'_>) -> Result<NodeName, String> {
        let parsed = EndEntityCert::try_from(cert).map_err(|error| error.to_string())?;
        let mut uris = parsed.valid_uri_names();
        let (Some(uri), None) = (uris.next(), uris.next()) else {
            return Err("the certificate must have exactly one URI SAN".to_owned());
        };
        let name = uri
            .strip_prefix("spiffe://seam/")
            .and_then(|rest| rest.strip_prefix(self.cluster.as_str()))
            .and_then(|rest| rest.strip_prefix('/'))
            .ok_or_else(|| format!("{uri} does not belong to cluster {}", self.cluster))?;
        NodeName::new(name).map_err(|error| error.to_string())
    }

    fn check_peer(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        expected: &Expected,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        self.check_chain(leaf, intermediates, usage, now).map_err(|fault| match fault {
            ChainFault::OutOfDate(detail) => refused(detail),
            // Report a bad signature as an unknown issuer too. Two CAs for the same cluster name have the same subject
            // and differ only by key, so a certificate from the wrong CA fails at the signature check.
            ChainFault::Other(webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey) => {
                refused(self.explain_unknown_issuer(leaf))
            }
            ChainFault::Other(error) => refused(format!("{error:?}")),
        })?;
        let found = self.member_name(leaf).map_err(refused)?;
        match expected {
            Expected::Node(node) if *node != found => Err(refused(format!("{OTHER_NODE}{found}, expected {node}"))),
            Expected::Node(_) | Expected::AnyMember => Ok(()),
        }
    }

    /// Explains why no trusted CA matches the issuer of `leaf`. The text is sent to the peer too, so it must read
    /// correctly on both sides.
    fn explain_unknown_issuer(&self, leaf: &CertificateDer<'_>) -> String {
        const OTHER_CA: &str = "signed by another CA";
        let Ok(cert) = EndEntityCert::try_from(leaf) else { return OTHER_CA.to_owned() };
        let cluster = cert.valid_uri_names().find_map(|uri| uri.strip_prefix("spiffe://seam/")?.split('/').next());
        if let Some(theirs) = cluster.filter(|cluster| *cluster != self.cluster && NodeName::new(cluster).is_ok()) {
            let ours = &self.cluster;
            return format!(
                "wrong cluster name: the certificate is for {theirs}, but its receiver has node.cluster {ours}"
            );
        }
        let ours: Vec<_> = self.anchors.iter().filter_map(|anchor| id_in(&anchor.subject)).collect();
        match (id_in(cert.issuer()), ours.join(" and ").as_str()) {
            (None, "") => OTHER_CA.to_owned(),
            (None, ours) => {
                format!("{OTHER_CA}: the certificate is not from a secret, but its receiver accepts only secret {ours}")
            }
            (Some(theirs), "") => {
                format!("{OTHER_CA}: the certificate is from secret {theirs}, but its receiver has no secret")
            }
            (Some(theirs), ours) => {
                format!("wrong secret: the certificate is from secret {theirs}, but its receiver accepts only {ours}")
            }
        }
    }
}

/// The reason for a refusal, which the connection error then carries.
#[derive(thiserror::Error)]
#[error("{0}")]
struct Refusal(String);

/// Prints only the reason, because rustls formats this error with `Debug`.
impl std::fmt::Debug for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// Extracts the [`Refusal`] from a connection error's text, because quinn keeps only the text. The text can come from
/// an unauthenticated peer, so it is made safe to log.
pub(crate) fn refusal_in(error: &str) -> Option<String> {
    let text = error.split_once("OtherError(")?.1.strip_suffix("))")?;
    Some(text.chars().take(MAX_REFUSAL_CHARS).map(|c| if c.is_ascii_graphic() { c } else { ' ' }).collect())
}

fn refused(detail: String) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(Refusal(detail)))).into()
}

/// Accepts certificates of the cluster, in either direction of a connection.
#[derive(Debug)]
pub(crate) struct MemberVerifier {
    trust: Arc<Trust>,
    expected: Expected,
}

impl MemberVerifier {
    pub(crate) fn new(trust: Arc<Trust>, expected: Expected) -> Self {
        Self { trust, expected }
    }
}

/// The signature checks of both directions: TLS 1.3 and Ed25519 only.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General("TLS 1.2 is not supported".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = super::crypto_provider().signature_verification_algorithms;
            verify_tls13_signature(message, cert, signed, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }
    };
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.trust.check_peer(end_entity, intermediates, Usage::Server, &self.expected, now)?;
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for MemberVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.trust.check_peer(end_entity, intermediates, Usage::Client, &self.expected, now)?;
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
