//! Loads the API's bearer token, and the TLS certificates of the API and the gateway.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use seam_config::{ApiConfig, ApiTls};
use seam_io::secret_files::{pem_problem, read_pem_file};
use tokio_rustls::TlsAcceptor;

use super::error::ApiError;
use super::token::Token;

/// The API's token and certificate, as last read from their files.
#[derive(Default)]
pub struct Access {
    token: Option<Token>,
    pub tls: Option<TlsAcceptor>,
}

impl Access {
    /// Reads the files that the configuration names.
    ///
    /// # Errors
    /// [`ApiError::File`]: a file is unreadable or invalid.
    pub fn load(config: &ApiConfig) -> Result<Self, ApiError> {
        let token = config.token_file.as_deref().map(Token::load).transpose()?;
        let tls = config.tls.as_ref().map(|files| acceptor(files, ["api.tls.cert", "api.tls.key"], &["http/1.1"]));
        let tls = tls.transpose()?;
        Ok(Self { token, tls })
    }

    /// Whether a token is configured.
    pub(crate) fn requires_token(&self) -> bool {
        self.token.is_some()
    }

    /// Whether a token is configured, and the request has it.
    pub(crate) fn has_token_in(&self, headers: &axum::http::HeaderMap) -> bool {
        self.token.as_ref().is_some_and(|token| token.is_in(headers))
    }
}

/// Loads the TLS acceptor of the gateway's listener, which offers HTTP/2 and HTTP/1.1.
pub fn gateway_acceptor(files: &ApiTls) -> Result<TlsAcceptor, ApiError> {
    acceptor(files, ["gateway.tls.cert", "gateway.tls.key"], &["h2", "http/1.1"])
}

/// Builds a TLS acceptor from a certificate and a key file. `keys` are their config keys, for errors.
fn acceptor(files: &ApiTls, keys: [&'static str; 2], protocols: &[&str]) -> Result<TlsAcceptor, ApiError> {
    let [cert_key, key_key] = keys;
    let bad_cert = |detail| ApiError::File { key: cert_key, path: files.cert.clone(), detail };
    let bad_key = |detail| ApiError::File { key: key_key, path: files.key.clone(), detail };
    let chain = read_pem::<CertificateDer>(&files.cert, "certificate").map_err(bad_cert)?;
    let key = read_pem::<PrivateKeyDer>(&files.key, "unencrypted private key").map_err(bad_key)?.swap_remove(0);
    let provider = Arc::new(seam_io::net::crypto_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => bad_cert(format!("the first certificate does not match {key_key}")),
            error => bad_cert(error.to_string()),
        })?;
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Reads all sections of one kind from a PEM file. Fails if there are none.
fn read_pem<T: PemObject>(path: &Path, kind: &str) -> Result<Vec<T>, String> {
    let text = read_pem_file(path).map_err(|error| error.to_string())?;
    match T::pem_slice_iter(&text).collect::<Result<Vec<_>, pem::Error>>() {
        Ok(found) if found.is_empty() => Err(format!("found no {kind} in PEM format")),
        found => found.map_err(|error| format!("invalid PEM: {}", pem_problem(&error))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_key_without_line_breaks_is_not_quoted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        for (text, problem) in [
            (key.trim().replace('\n', " "), "a section has no END line; check the file's line breaks"),
            (key.replace('\n', "\\n"), "a BEGIN line does not end with five hyphens"),
        ] {
            std::fs::write(&file, &text).unwrap();
            assert_eq!(
                read_pem::<PrivateKeyDer<'_>>(file.path(), "key").unwrap_err(),
                format!("invalid PEM: {problem}")
            );
            assert_eq!(crate::http::parse_cas(&text).unwrap_err(), format!("invalid PEM ({problem})"));
        }
    }
}
