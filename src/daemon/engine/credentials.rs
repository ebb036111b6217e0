//! Reads an engine's API key, its CAs and the client certificate from the files that the configuration names.

use std::path::Path;

use seam_config::{EngineEntry, EngineSpec, EngineTls};
use seam_engines::{Credentials, Secret};
use seam_io::secret_files::read_secret_file;

use crate::http;
use crate::server::ApiError;

const MAX_KEY: usize = 4_096;
/// The size limit of the CA certificates, in bytes. There is a limit because the agent sends them to every gateway.
const MAX_CA: usize = 64 << 10;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

pub fn load(entry: &EngineEntry) -> Result<Credentials, ApiError> {
    let from_file = entry.token_file.as_deref().map(|path| read_key("engine.token_file", path, MAX_KEY)).transpose()?;
    let own = Credentials {
        key: from_file.or_else(|| entry.key.clone()),
        ca: entry.ca.as_deref().map(|path| read_ca("engine.ca", path)).transpose()?,
        ..Credentials::default()
    };
    Ok(with_common(own, &load_common(&entry.tls)?))
}

/// Reads the files of `[engine_tls]`, which all engines have in common.
pub(super) fn load_common(tls: &EngineTls) -> Result<Credentials, ApiError> {
    let mut cas = String::new();
    for path in &tls.ca {
        cas += &read_ca("engine_tls.ca", path)?.0;
        if cas.len() > MAX_CA {
            let detail = format!("found {} bytes of certificates up to this file, allowed at most {MAX_CA}", cas.len());
            return Err(ApiError::File { key: "engine_tls.ca", path: path.clone(), detail });
        }
    }
    let client_cert = tls.cert.as_deref().zip(tls.key.as_deref()).map(|(cert, key)| read_client_cert(cert, key));
    let ca = (!cas.is_empty()).then_some(Secret(cas));
    Ok(Credentials { ca, client_cert: client_cert.transpose()?, ..Credentials::default() })
}

/// Completes an engine's own credentials with those of `[engine_tls]`.
pub(crate) fn with_common(own: Credentials, common: &Credentials) -> Credentials {
    Credentials { ca: own.ca.or_else(|| common.ca.clone()), client_cert: common.client_cert.clone(), ..own }
}

fn read_client_cert(cert: &Path, key: &Path) -> Result<Secret, ApiError> {
    let Secret(mut pem) = read_ca("engine_tls.cert", cert)?;
    // Strip any certificates from the key's file, so that the chain is not sent twice.
    pem.extend(read("engine_tls.key", key)?.split(END).filter_map(|section| section.split(BEGIN).next()));
    let unusable = |detail| ApiError::File { key: "engine_tls.key", path: key.to_owned(), detail };
    http::parse_client_cert(&pem).map_err(unusable)?;
    Ok(Secret(pem))
}

pub(crate) fn load_all(specs: &[EngineSpec]) -> Result<Vec<Credentials>, ApiError> {
    specs.iter().map(|spec| load(&spec.entry)).collect()
}

/// Checks that an API key is valid in an HTTP header. The error never contains the key.
pub(crate) fn parse_key(text: &str) -> Result<Secret, String> {
    parse_bearer(text, MAX_KEY)
}

fn parse_bearer(text: &str, max_bytes: usize) -> Result<Secret, String> {
    let key = text.trim();
    if key.is_empty() || key.len() > max_bytes || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        let bytes = text.len();
        return Err(format!(
            "found {bytes} bytes, allowed one key of 1 to {max_bytes} printable ASCII characters without spaces"
        ));
    }
    Ok(Secret(key.to_owned()))
}

/// Reads a bearer token from a file. `key` is the config key, for errors.
pub(super) fn read_key(key: &'static str, path: &Path, max_bytes: usize) -> Result<Secret, ApiError> {
    parse_bearer(&read(key, path)?, max_bytes).map_err(|detail| ApiError::File { key, path: path.to_owned(), detail })
}

/// Reads certificates from a file. `key` is the config key, for errors.
pub(super) fn read_ca(key: &'static str, path: &Path) -> Result<Secret, ApiError> {
    let unusable = |detail: String| ApiError::File { key, path: path.to_owned(), detail };
    let text = read(key, path)?;
    if text.len() > MAX_CA {
        return Err(unusable(format!(
            "found {} bytes, allowed at most {MAX_CA}; include only the server's CA",
            text.len()
        )));
    }
    // The file may also hold a private key, which must not leave this host.
    let sections = text.split_inclusive(END).filter_map(|section| section.get(section.find(BEGIN)?..));
    let certificates: String = sections.map(|certificate| format!("{certificate}\n")).collect();
    if certificates.is_empty() {
        return Err(unusable("found no certificate, allowed one or more in PEM form".to_owned()));
    }
    http::parse_cas(&certificates).map_err(|why| unusable(format!("found {why}, allowed certificates in PEM form")))?;
    Ok(Secret(certificates))
}

fn read(key: &'static str, path: &Path) -> Result<String, ApiError> {
    let unusable = |error: std::io::Error| ApiError::File { key, path: path.to_owned(), detail: error.to_string() };
    read_secret_file(path).map_err(unusable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_certificate_needs_its_own_key_which_is_never_shared() {
        let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed([]).unwrap());
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = Some(file.path().to_owned());
        let load = |key: String| {
            std::fs::write(&file, own.cert.pem() + &key).unwrap();
            load_common(&EngineTls { ca: Vec::new(), cert: path.clone(), key: path.clone() })
        };
        let loaded = load(own.signing_key.serialize_pem()).unwrap();
        assert_eq!(serde_json::to_string(&loaded).unwrap(), "{}");
        assert_eq!(http::parse_client_cert(&loaded.client_cert.unwrap().0).unwrap().cert.len(), 1);
        for (key, words) in [(other.signing_key.serialize_pem(), "does not match"), (String::new(), "no unencrypted")] {
            let error = load(key).unwrap_err().to_string();
            assert!(error.contains("engine_tls.key") && error.contains(words), "{error}");
        }
    }

    #[test]
    fn only_the_certificates_of_a_ca_file_are_shared() {
        let dir = tempfile::tempdir().unwrap();
        seam_io::net::certs::init_ca(dir.path(), "c").unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let certificate = read(seam_io::net::certs::CA_CERT);
        let key = read("ca-key.pem");
        let path = dir.path().join("engine.pem");
        std::fs::write(&path, format!("a note\n{key}{certificate}{certificate}")).unwrap();
        let Secret(shared) = read_ca("engine.ca", &path).unwrap();
        assert!(!shared.contains("PRIVATE") && !shared.contains("note"), "{shared}");
        assert_eq!(shared.matches(BEGIN).count(), 2);
        for (text, words) in [(key, "found no certificate"), (format!("{BEGIN}\nAAAA\n{END}\n"), "engine.ca")] {
            std::fs::write(&path, text).unwrap();
            let error = read_ca("engine.ca", &path).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn a_client_certificate_may_be_of_version_1() {
        const CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----
MIHSMIGFAhQXsj3qwYMcfYO9yhB/k7IL/AakwzAFBgMrZXAwDDEKMAgGA1UEAwwB
YzAeFw0yNzAxMDEwMDU1MzNaFw0yNzAxMzEwMDU1MzNaMAwxCjAIBgNVBAMMAWMw
KjAFBgMrZXADIQDC+5HlzQurB6IK6gSXlI3sXs9XXKUXxHttTAIPcoL3bTAFBgMr
ZXADQQAY9nJBicOkzZ1bxUqh9smFYpVBI2kR4/7QaoUebRBngf86M2/g/cAIlCs8
QsTf3nQQhODyZCbFnvehUWVYSwYE
-----END CERTIFICATE-----
";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, CERTIFICATE.to_owned() + &rcgen::KeyPair::generate().unwrap().serialize_pem()).unwrap();
        read_client_cert(file.path(), file.path()).unwrap();
    }
}
