//! Issues a cluster's certificates: one CA and one certificate per node, all with Ed25519 keys.
//!
//! A node's certificate names it by the URI `spiffe://seam/<cluster>/<name>`. The CA's URI is `spiffe://seam`, because
//! SPIFFE allows no path in a signing certificate. [`issue`] therefore reads the cluster's name from the CA's subject,
//! `Seam CA of <cluster>`.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, SanType, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use seam_cores::mesh::node_uri;
use seam_types::model::NodeName;

use crate::secret_files::{pem_problem, read_secret_file};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// How far a certificate's validity is backdated, to allow for hosts whose clocks run behind.
const BACKDATED: Duration = DAY;
const CA_VALID: Duration = Duration::from_secs(3_650 * 24 * 3600);
const NODE_VALID: Duration = Duration::from_secs(365 * 24 * 3600);
const MAX_SANS: usize = 64;
/// The bytes that precede the seed in a PKCS#8 Ed25519 private key (RFC 8410).
const ED25519_PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// The CA certificate's file name in a CA directory.
pub const CA_CERT: &str = "ca.pem";
/// The CA key's file name in a CA directory.
pub(crate) const CA_KEY: &str = "ca-key.pem";

/// The URI of a CA.
const CA_URI: &str = "spiffe://seam";
/// The prefix of a CA's common name; the cluster's name follows.
const CA_SUBJECT: &str = "Seam CA of ";

/// A failure to issue a certificate. No file was changed, unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    /// The file already exists. Seam never overwrites a CA or a key, so the operator must remove it first.
    #[error("{} exists already; move it away first", .0.display())]
    Exists(PathBuf),
    /// A file could not be read or written. Files written before it remain.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file has invalid content.
    #[error("{}: {detail}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The content that was found, and what was expected.
        detail: String,
    },
    /// A cluster name or a subject name that cannot be used.
    #[error("{field} {found:?}: {allowed}")]
    Name {
        /// The argument's name.
        field: &'static str,
        /// The invalid value.
        found: String,
        /// The allowed values.
        allowed: &'static str,
    },
    /// The certificate could not be built.
    #[error("certificate generation failed: {0}")]
    Generate(#[from] rcgen::Error),
}

/// The files that were written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// The certificate, PEM.
    pub cert: PathBuf,
    /// Its private key, PEM (PKCS#8), readable by its owner only.
    pub key: PathBuf,
    /// The certificate of its CA, PEM.
    pub ca: PathBuf,
}

/// Makes the CA of `cluster` in `dir` (created if missing): `ca.pem` and `ca-key.pem`, valid for
/// ten years.
///
/// # Errors
/// Refuses to replace either file; says which file or name is at fault.
pub fn init_ca(dir: &Path, cluster: &str) -> Result<Issued, CertsError> {
    check_cluster(cluster)?;
    let cert = dir.join(CA_CERT);
    let issued = Issued { ca: cert.clone(), cert, key: dir.join(CA_KEY) };
    refuse_existing(&issued)?;
    let (cert, key) = generate_ca(cluster)?;
    create_dir(dir)?;
    write_new(&issued.key, &key.serialize_pem(), 0o600)?;
    write_new(&issued.cert, &cert.pem(), 0o644)?;
    Ok(issued)
}

fn generate_ca(cluster: &str) -> Result<(rcgen::Certificate, KeyPair), CertsError> {
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let mut params = ca_params(cluster);
    params.subject_alt_names.push(SanType::URI(CA_URI.try_into()?));
    Ok((params.self_signed(&key)?, key))
}

/// Issues a server and client certificate for `node`, valid for a year and signed by the CA in `ca_dir`. Writes
/// `NAME.pem`, `NAME-key.pem` and a copy of the CA's certificate to `out_dir`, which then has all that the node needs.
/// `sans` are additional host names or IP addresses.
///
/// # Errors
/// Refuses to replace any file; says which file or name is at fault.
pub fn issue(ca_dir: &Path, out_dir: &Path, node: &NodeName, sans: &[String]) -> Result<Issued, CertsError> {
    let [cert, key] = file_names(node).map(|name| out_dir.join(name));
    let cas_own = ca_dir.join(CA_CERT);
    // Skip the copy of the CA's certificate if the node is named `ca`, because both files would be `ca.pem`.
    let ca = Some(out_dir.join(CA_CERT)).filter(|ca| *ca != cert).unwrap_or_else(|| cas_own.clone());
    let issued = Issued { cert, key, ca };
    refuse_existing(&issued)?;
    let ca_pem = read(&cas_own)?;
    let has_ca = issued.ca.exists();
    if has_ca && read(&issued.ca)? != ca_pem {
        return Err(CertsError::Exists(issued.ca));
    }
    let minted = Ca::load(ca_dir)?.mint(node, sans)?;
    create_dir(out_dir)?;
    if !has_ca {
        write_new(&issued.ca, &ca_pem, 0o644)?;
    }
    write_new(&issued.key, &minted.key.serialize_pem(), 0o600)?;
    write_new(&issued.cert, &minted.cert.pem(), 0o644)?;
    Ok(issued)
}

/// The names of the files with a node's certificate and with its key.
#[must_use]
pub fn file_names(node: &NodeName) -> [String; 2] {
    [format!("{node}.pem"), format!("{node}-key.pem")]
}

/// The cluster that the CA in `ca_dir` belongs to.
///
/// # Errors
/// The CA's certificate file is unreadable or invalid.
pub fn cluster_of(ca_dir: &Path) -> Result<String, CertsError> {
    read_ca(&ca_dir.join(CA_CERT)).map(|(_, cluster)| cluster)
}

/// A certificate and key in memory.
pub(crate) struct Minted {
    pub(crate) cert: rcgen::Certificate,
    pub(crate) key: KeyPair,
}

/// A loaded CA.
pub(crate) struct Ca {
    pub(crate) cluster: String,
    pub(crate) cert: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// A CA that is never stored.
    pub(crate) fn in_memory(cluster: &str) -> Result<Self, CertsError> {
        check_cluster(cluster)?;
        let (cert, key) = generate_ca(cluster)?;
        Ok(Self { cluster: cluster.to_owned(), cert: cert.der().clone(), issuer: Issuer::new(ca_params(cluster), key) })
    }

    /// Derives a CA with the common name `name` from the seed of its Ed25519 key.
    pub(super) fn from_seed(cluster: &str, name: &str, seed: &[u8; 32]) -> Result<Self, CertsError> {
        check_cluster(cluster)?;
        let key = KeyPair::try_from([ED25519_PKCS8_PREFIX.as_slice(), seed.as_slice()].concat())?;
        let mut params = ca_params(cluster);
        params.distinguished_name.push(DnType::CommonName, name);
        let cert = params.self_signed(&key)?.der().clone();
        Ok(Self { cluster: cluster.to_owned(), cert, issuer: Issuer::new(params, key) })
    }

    pub(crate) fn load(dir: &Path) -> Result<Self, CertsError> {
        let (cert, cluster) = read_ca(&dir.join(CA_CERT))?;
        let path = dir.join(CA_KEY);
        // Discard the parser's message, because it may quote the private key.
        let key = KeyPair::from_pem(&read(&path)?).map_err(|_| CertsError::Content {
            path: path.clone(),
            detail: "not a PKCS#8 private key in PEM form".to_owned(),
        })?;
        let matches = webpki::EndEntityCert::try_from(&cert)
            .is_ok_and(|parsed| parsed.subject_public_key_info().ends_with(key.public_key_raw()));
        if !matches {
            return Err(CertsError::Content {
                path,
                detail: format!("not the key of {CA_CERT} in the same directory"),
            });
        }
        // Rebuild the issuer from the cluster name and the key, instead of parsing the CA's certificate. The issuer's
        // name and key identifier depend on nothing else.
        let issuer = Issuer::new(ca_params(&cluster), key);
        Ok(Self { cluster, cert, issuer })
    }

    pub(crate) fn mint(&self, node: &NodeName, sans: &[String]) -> Result<Minted, CertsError> {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        Ok(Minted { cert: self.sign(node, sans, &key, NODE_VALID)?, key })
    }

    pub(super) fn sign(
        &self,
        node: &NodeName,
        sans: &[String],
        key: &KeyPair,
        valid: Duration,
    ) -> Result<rcgen::Certificate, CertsError> {
        let mut params = base_params(valid);
        params.distinguished_name.push(DnType::CommonName, node.as_str());
        params.subject_alt_names.push(SanType::URI(node_uri(&self.cluster, node).try_into()?));
        params.subject_alt_names.extend(host_names(sans)?);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(key, &self.issuer)?)
    }
}

/// Validates a cluster name, which follows the same rules as a node name.
pub(crate) fn check_cluster(cluster: &str) -> Result<(), CertsError> {
    NodeName::new(cluster).map(drop).map_err(|error| CertsError::Name {
        field: "cluster",
        found: error.found,
        allowed: error.allowed,
    })
}

fn base_params(valid: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + since_epoch.saturating_sub(BACKDATED);
    params.not_after = epoch + since_epoch + valid;
    params
}

fn ca_params(cluster: &str) -> CertificateParams {
    let mut params = base_params(CA_VALID);
    params.distinguished_name.push(DnType::CommonName, format!("{CA_SUBJECT}{cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn host_names(sans: &[String]) -> Result<Vec<SanType>, CertsError> {
    let bad =
        |found: &str, allowed| CertsError::Name { field: "san", found: found.chars().take(80).collect(), allowed };
    if sans.len() > MAX_SANS {
        return Err(bad(&sans.len().to_string(), "at most 64 names"));
    }
    sans.iter()
        .map(|san| match san.parse() {
            Ok(address) => Ok(SanType::IpAddress(address)),
            Err(_) if rustls::pki_types::DnsName::try_from(san.as_str()).is_ok() => {
                Ok(SanType::DnsName(san.as_str().try_into()?))
            }
            Err(_) => Err(bad(san, "a host name or an IP address")),
        })
        .collect()
}

fn read_ca(path: &Path) -> Result<(CertificateDer<'static>, String), CertsError> {
    let content = |detail: String| CertsError::Content { path: path.to_owned(), detail };
    let cert = CertificateDer::from_pem_slice(read(path)?.as_bytes())
        .map_err(|error| content(format!("not a certificate in PEM form ({})", pem_problem(&error))))?;
    let cluster = {
        let anchor = webpki::anchor_from_trusted_cert(&cert).map_err(|error| content(error.to_string()))?;
        // The common name is the subject's only field, so everything after the prefix is the cluster's name.
        let found = memchr::memmem::find(&anchor.subject, CA_SUBJECT.as_bytes());
        let cluster = found.and_then(|at| anchor.subject.get(at + CA_SUBJECT.len()..));
        let cluster = cluster.and_then(|cluster| String::from_utf8(cluster.to_vec()).ok());
        cluster.ok_or_else(|| content(format!("not a CA of a Seam cluster: its subject is not {CA_SUBJECT}CLUSTER")))?
    };
    check_cluster(&cluster).map_err(|error| content(error.to_string()))?;
    Ok((cert, cluster))
}

fn refuse_existing(issued: &Issued) -> Result<(), CertsError> {
    match [&issued.cert, &issued.key].into_iter().find(|path| path.exists()) {
        Some(path) => Err(CertsError::Exists(path.clone())),
        None => Ok(()),
    }
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> CertsError {
    move |source| CertsError::File { path: path.to_owned(), source }
}

fn read(path: &Path) -> Result<String, CertsError> {
    read_secret_file(path).map_err(file_error(path))
}

fn create_dir(path: &Path) -> Result<(), CertsError> {
    fs::create_dir_all(path).map_err(file_error(path))
}

fn write_new(path: &Path, text: &str, mode: u32) -> Result<(), CertsError> {
    let mut file =
        fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path).map_err(file_error(path))?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(file_error(path))
}
