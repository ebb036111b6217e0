//! Identities that a node issues to itself from the cluster's secret.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{KeyPair, PKCS_ED25519};
use rustls::pki_types::CertificateDer;
use seam_types::model::NodeName;

use super::verify::Trust;
use super::{NodeIdentity, TlsError, content};
use crate::net::Secrets;
use crate::net::certs::CertsError;
use crate::net::secret::id_in;

/// The lifetime of a self-issued certificate. A certificate is renewed after at most [`MAX_RENEWAL_INTERVAL`], so even
/// a peer whose clock is a day ahead always sees at least half a day of validity left.
const VALID: Duration = Duration::from_secs(48 * 3600);
/// The longest time between two renewals, and the default.
pub const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(12 * 3600);

/// The state needed for renewal.
#[derive(Clone)]
pub(super) struct SelfIssued {
    secrets: Secrets,
    at: SystemTime,
}

impl NodeIdentity {
    /// Creates an identity whose certificate is issued from the first of `secrets`, and that trusts certificates from
    /// any of them.
    ///
    /// The new identity reuses the key of `previous`, so signed records and open connections stay valid across renewals
    /// and rotations.
    pub fn from_secrets(
        cluster: &str,
        node: &NodeName,
        secrets: &Secrets,
        previous: Option<&Self>,
    ) -> Result<Self, TlsError> {
        let issue = || {
            let key = match previous {
                Some(previous) => KeyPair::try_from(previous.private_key_pkcs8())?,
                None => KeyPair::generate_for(&PKCS_ED25519)?,
            };
            let cert = secrets.issuing().ca(cluster)?.sign(node, &[], &key, VALID)?;
            let cas = secrets.iter().map(|secret| secret.ca(cluster).map(|ca| ca.cert));
            Ok::<_, CertsError>((cert, key, cas.collect::<Result<Vec<_>, _>>()?))
        };
        let failed = |detail| content(Path::new("the cluster secret"), detail);
        let (cert, key, cas) = issue().map_err(|error| failed(error.to_string()))?;
        Ok(Self {
            node: node.clone(),
            chain: vec![cert.der().clone()],
            key_pkcs8: key.serialized_der().into(),
            trust: Arc::new(Trust::new(cluster, cas).map_err(failed)?),
            reset: Some(secrets.issuing().reset_secret(node)),
            self_issued: Some(SelfIssued { secrets: secrets.clone(), at: SystemTime::now() }),
        })
    }

    /// The cluster secrets that this identity was issued from, if any.
    pub fn secrets(&self) -> Option<&Secrets> {
        self.self_issued.as_ref().map(|issued| &issued.secrets)
    }

    /// Whether a certificate that was verified earlier is from a secret that this node still accepts.
    pub fn accepts_secret_of(&self, certificate: &[u8]) -> bool {
        let certificate = CertificateDer::from(certificate);
        let (Some(secrets), Ok(parsed)) = (self.secrets(), webpki::EndEntityCert::try_from(&certificate)) else {
            return false;
        };
        id_in(parsed.issuer()).is_some_and(|id| secrets.iter().any(|secret| secret.id() == id))
    }

    /// Returns a renewed identity if the current certificate is self-issued and at least `interval` old. The age is
    /// measured on the wall clock, because peers check validity against theirs. Setting the clock back or suspending
    /// the host can therefore trigger a renewal too.
    pub fn renew_if_due(&self, interval: Duration) -> Option<Result<Self, TlsError>> {
        let SelfIssued { secrets, at } = self.self_issued.as_ref()?;
        let is_fresh = at.elapsed().is_ok_and(|age| age < interval);
        (!is_fresh).then(|| Self::from_secrets(self.cluster(), &self.node, secrets, Some(self)))
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::UnixTime;

    use super::super::Usage;
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn identity() -> NodeIdentity {
        let secrets = Secrets::generate().unwrap().parse().unwrap();
        NodeIdentity::from_secrets("c", &NodeName::new("n").unwrap(), &secrets, None).unwrap()
    }

    #[test]
    fn a_certificate_is_short_lived_and_tolerates_clock_skew_until_its_renewal() {
        let identity = identity();
        let now = Duration::from_secs(UnixTime::now().as_secs());
        let is_valid = |at| {
            identity.trust.check_chain(&identity.chain[0], &[], Usage::Client, UnixTime::since_unix_epoch(at)).is_ok()
        };
        assert!(is_valid(now - 23 * HOUR) && is_valid(now + MAX_RENEWAL_INTERVAL + 24 * HOUR));
        assert!(!is_valid(now + 49 * HOUR));
    }

    #[test]
    fn a_renewal_follows_the_wall_clock_and_keeps_the_key() {
        let mut identity = identity();
        assert!(identity.renew_if_due(HOUR).is_none());
        for at in [SystemTime::now() - 2 * HOUR, SystemTime::now() + 2 * HOUR] {
            identity.self_issued.as_mut().unwrap().at = at;
            let renewed = identity.renew_if_due(HOUR).unwrap().unwrap();
            assert_eq!(renewed.private_key_pkcs8(), identity.private_key_pkcs8());
            assert!(renewed.renew_if_due(HOUR).is_none());
        }
    }
}
