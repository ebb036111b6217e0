//! The secret with which a restarted node resets the connections of its previous incarnation.
//!
//! When a peer sends on a connection that this process does not know, it gets a stateless reset (RFC 9000, section
//! 10.3). The peer then reconnects at once, instead of waiting for its idle timeout. For this to work, a restarted
//! process must recognise its predecessor's connection ids, and derive the same reset tokens for them.

use std::fmt;
use std::fs;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quinn::EndpointConfig;
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;

use super::TlsError;

/// The secret's file name in the data directory.
const FILE: &str = "reset-secret";
const BYTES: usize = 32;
/// Minimum interval between an endpoint's resets. It is short enough that a restarted node can reset a thousand peers
/// in a second. Each reset is smaller than the packet that provoked it, so there is no amplification.
const RESET_EVERY: Duration = Duration::from_millis(1);

/// A node's stateless reset secret, the same in all its incarnations.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ResetSecret([u8; BYTES]);

impl fmt::Debug for ResetSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetSecret")
    }
}

impl ResetSecret {
    pub(super) fn from_bytes(bytes: [u8; BYTES]) -> Self {
        Self(bytes)
    }

    /// Reads the secret in `dir`, or creates it, readable by its owner only.
    ///
    /// # Errors
    /// The file cannot be read or written, or has the wrong length.
    pub fn load_or_create(dir: &Path) -> Result<Self, TlsError> {
        let path = dir.join(FILE);
        let failed = |source| TlsError::Unreadable { path: path.clone(), source };
        match fs::read(&path) {
            Ok(bytes) => bytes.as_slice().try_into().map(Self).map_err(|_| TlsError::Content {
                path: path.clone(),
                detail: format!("found {} bytes, expected {BYTES}; delete it to generate a new one", bytes.len()),
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut secret = [0; BYTES];
                getrandom::fill(&mut secret).map_err(|error| failed(io::Error::other(error.to_string())))?;
                fs::create_dir_all(dir).map_err(failed)?;
                // Temporary files are readable by their owner only.
                let mut file = tempfile::NamedTempFile::new_in(dir).map_err(failed)?;
                file.write_all(&secret).and_then(|()| file.as_file().sync_all()).map_err(failed)?;
                file.persist(&path).map_err(|persist| failed(persist.error))?;
                Ok(Self(secret))
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Puts the keys for stateless resets and connection ids into `config`. They are derived from this secret, `alpn`
    /// and `addr`, so each endpoint has its own keys and cannot leak another endpoint's reset tokens.
    pub(super) fn apply(&self, config: &mut EndpointConfig, alpn: &[u8], addr: SocketAddr) {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        let derive = |purpose: &str| {
            let label = [purpose.as_bytes(), b"\0", alpn, b"\0", addr.to_string().as_bytes()].concat();
            hmac::sign(&secret, &label)
        };
        let cid_key =
            derive("seam connection ids").as_ref().iter().take(8).fold(0, |key, byte| key << 8 | u64::from(*byte));
        config
            .reset_key(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, derive("seam stateless reset").as_ref())))
            .cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(cid_key)))
            .min_reset_interval(RESET_EVERY);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_stored_secret_is_loaded_unchanged() {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/release-57d8bda/data_dir");
        let secret = ResetSecret::load_or_create(&stored).unwrap();
        assert_eq!(secret.0.as_slice(), fs::read(stored.join(FILE)).unwrap());
    }

    #[test]
    fn secret_is_created_once_with_mode_0600_and_validated() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("data");
        let secret = ResetSecret::load_or_create(&dir).unwrap();
        assert_eq!(ResetSecret::load_or_create(&dir).unwrap(), secret);
        assert_ne!(ResetSecret::load_or_create(&dir.join("other")).unwrap(), secret);
        assert_eq!(fs::metadata(dir.join(FILE)).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(dir.join(FILE), "x").unwrap();
        let text = ResetSecret::load_or_create(&dir).unwrap_err().to_string();
        assert!(text.contains("reset-secret") && text.contains("found 1 bytes, expected 32"), "{text}");
    }
}
