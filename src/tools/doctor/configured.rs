//! Checks the resources that a configuration needs: directories, memory, addresses and certificates.

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use seam_config::{ApiConfig, Config, Credentials, GatewayConfig};
use seam_daemon::addresses::choose;
use seam_daemon::api::{Access, gateway_acceptor};
use seam_daemon::folder::HeldFile;
use seam_daemon::gateway::Keys;
use seam_io::net::{Advertised, NodeIdentity, TlsError};

use super::Finding;

/// Certificates that expire within this time get a warning.
const SOON: Duration = Duration::from_secs(7 * 24 * 3600);

pub(super) fn examine(config: &Config) -> Vec<Finding> {
    let mut findings = vec![folder("data_dir", "node.data_dir", &config.node.data_dir)];
    if let Some(journal) = &config.journal {
        findings.push(folder("journal", "journal.dir", &journal.dir));
    }
    if let Some(records) = &config.records {
        findings.push(folder("records", "records.dir", &records.dir));
    }
    if let Some(arena) = &config.arena {
        findings.push(memory(&arena.path, arena.size, config.node.name.as_str()));
    }
    findings.extend(config.tls.has_certificates().then(|| certificate(config)));
    findings.extend(access(&config.api));
    findings.push(port("mesh port", "mesh.bind", config.mesh.bind, udp));
    findings.extend(name("mesh address", "mesh.advertise", config.mesh.advertise.as_ref(), config.mesh.bind));
    findings.push(port("api port", "api.bind", config.api.bind, tcp));
    if let Some(gateway) = &config.gateway {
        findings.push(port("gateway port", "gateway.bind", gateway.bind, tcp));
        findings.extend(clients(gateway));
    }
    if let Some(bind) = config.metrics.bind {
        findings.push(port("metrics port", "metrics.bind", bind, tcp));
    }
    for rail in &config.rails {
        let what = format!("rail {}", rail.name);
        let key = format!("rails.{}", rail.name);
        findings.push(port(&format!("{what} port"), &format!("{key}.bind"), rail.bind, udp));
        let advertise = rail.advertise.as_ref();
        findings.extend(name(&format!("{what} address"), &format!("{key}.advertise"), advertise, rail.bind));
    }
    findings
}

/// Checks a directory that the agent creates and writes to.
fn folder(what: &str, key: &str, path: &Path) -> Finding {
    // Check the nearest ancestor that exists. The agent creates the directory with its parents, so that ancestor must
    // be writable.
    let there = path.ancestors().find(|ancestor| ancestor.exists() && !ancestor.as_os_str().is_empty());
    let there = there.unwrap_or(Path::new("."));
    if !there.is_dir() {
        return Finding::fail(what, format!("{} is not a directory", there.display()), format!("choose another {key}"));
    }
    match tempfile_in(there) {
        Ok(()) if there == path => Finding::ok(what, format!("{} is writable", path.display())),
        Ok(()) => Finding::ok(what, format!("{} will be created in {}", path.display(), there.display())),
        Err(error) => Finding::fail(
            what,
            format!("{}: {error}", there.display()),
            format!("make it writable for the agent's user, or choose another {key}"),
        ),
    }
}

fn tempfile_in(folder: &Path) -> std::io::Result<()> {
    tempfile::tempfile_in(folder).map(drop)
}

fn memory(path: &Path, size: u64, node: &str) -> Finding {
    const WHAT: &str = "arena";
    // Ignore this node's own agent, which may be running.
    let others = |holder: &String| holder.split(',').next() != Some(node);
    if let Some(holder) = HeldFile::holder(path).filter(others) {
        return Finding::fail(WHAT, format!("{} is in use by {holder}", path.display()), "choose another arena.path");
    }
    if let Ok(found) = fs::metadata(path)
        && let Err(error) = seam_io::arena::check_private(path, &found)
    {
        return Finding::fail(WHAT, error.to_string(), "the agent creates a private file if there is none");
    }
    // A failed reservation leaves an empty file, which the agent reuses.
    if let Ok(found) = fs::metadata(path)
        && found.len() > 0
    {
        return if found.len() == size {
            Finding::ok(WHAT, format!("{} exists, {size} bytes", path.display()))
        } else {
            Finding::fail(
                WHAT,
                format!("{} has {} bytes, but arena.size is {size}", path.display(), found.len()),
                "remove the file, or set arena.size to its size",
            )
        };
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match rustix::fs::statvfs(folder) {
        Ok(space) => {
            let free = space.f_bavail.saturating_mul(space.f_frsize);
            if free >= size {
                Finding::ok(WHAT, format!("{free} bytes free in {}, {size} needed", folder.display()))
            } else {
                Finding::fail(
                    WHAT,
                    format!("{free} bytes free in {}, {size} needed", folder.display()),
                    "reduce arena.size, or enlarge that file system",
                )
            }
        }
        Err(error) => {
            Finding::fail(WHAT, format!("{}: {error}", folder.display()), "choose another arena.path".to_owned())
        }
    }
}

/// Checks the certificate and key that the gateway shows to clients, if it has any.
#[must_use]
pub fn examine_gateway_tls(config: &Config) -> Option<Finding> {
    const WHAT: &str = "gateway certificate";
    let files = config.gateway_or_default().tls.as_ref()?;
    Some(match gateway_acceptor(files) {
        Ok(_) => Finding::ok(WHAT, format!("{} matches its key", files.cert.display())),
        Err(error) => {
            Finding::fail(WHAT, error.to_string(), "name a certificate and its key, in PEM, in [gateway.tls]")
        }
    })
}

/// Checks the cluster secret, if the agent uses one.
#[must_use]
pub fn examine_secret(config: &Config) -> Option<Finding> {
    const WHAT: &str = "secret";
    let secrets = match config.secrets() {
        Ok(secrets) => secrets?,
        Err(error) => {
            let remedy = "put the cluster's secret into tls.secret_file, and make it readable for the agent's user";
            return Some(Finding::fail(WHAT, error.to_string(), remedy));
        }
    };
    let Some(path) = &config.tls.secret_file else {
        return Some(Finding::ok(WHAT, format!("SEAM_SECRET: {secrets}")));
    };
    let found = format!("{}: {secrets}", path.display());
    Some(if fs::metadata(path).is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
        Finding::warn(WHAT, found + "; every user can read it", format!("chmod o-r {}", path.display()))
    } else {
        Finding::ok(WHAT, found)
    })
}

fn certificate(config: &Config) -> Finding {
    const WHAT: &str = "certificate";
    let (ca, cert, key) = match config.credentials() {
        Credentials::Dev { dir } => {
            return Finding::warn(
                WHAT,
                format!("a development CA in {}", dir.display()),
                "for several machines, run seamctl certs init and issue, then set tls.ca, tls.cert and tls.key",
            );
        }
        Credentials::Files { ca, cert, key } => (ca, cert, key),
    };
    let identity = NodeIdentity::load(&config.node.cluster, &config.node.name, &ca, &cert, &key);
    match identity {
        Ok(identity) => match identity.over_within(SOON) {
            None => Finding::ok(WHAT, format!("{}, valid for more than a week", cert.display())),
            Some(_) => Finding::warn(
                WHAT,
                format!("{} or its CA expires within a week", cert.display()),
                "run seamctl certs issue and install the new files; the agent reloads them",
            ),
        },
        Err(error @ TlsError::OutOfDate { .. }) => {
            Finding::fail(WHAT, error.to_string(), "correct the clock, or issue a new certificate: seamctl certs issue")
        }
        Err(error) => Finding::fail(
            WHAT,
            error.to_string(),
            "make tls.ca, tls.cert and tls.key readable for the agent's user, or reissue them: seamctl certs issue",
        ),
    }
}

/// Checks the API's token and certificate files, if configured.
fn access(config: &ApiConfig) -> Option<Finding> {
    const WHAT: &str = "api access";
    if config.token_file.is_none() && config.tls.is_none() {
        return None;
    }
    Some(match Access::load(config) {
        Ok(_) => Finding::ok(WHAT, "the configured files are valid"),
        Err(error) => Finding::fail(WHAT, error.to_string(), "fix that file, or make it readable for the agent's user"),
    })
}

/// Checks the gateway's client key file, if configured.
fn clients(config: &GatewayConfig) -> Option<Finding> {
    const WHAT: &str = "clients' keys";
    Some(match Keys::load(config.token_file.as_deref()) {
        Ok(None) => return None,
        Ok(Some(keys)) if !keys.warnings().is_empty() => {
            Finding::warn(WHAT, keys.warnings().join("; "), "write one name and one key on each line")
        }
        Ok(Some(_)) => Finding::ok(WHAT, "the configured file is valid"),
        Err(error) => Finding::fail(WHAT, error.to_string(), "fix that file, or make it readable for the agent's user"),
    })
}

fn udp(address: SocketAddr) -> std::io::Result<()> {
    UdpSocket::bind(address).map(drop)
}

fn tcp(address: SocketAddr) -> std::io::Result<()> {
    TcpListener::bind(address).map(drop)
}

fn port(what: &str, key: &str, address: SocketAddr, bind: fn(SocketAddr) -> std::io::Result<()>) -> Finding {
    match bind(address) {
        Ok(()) if address.port() == 0 => Finding::ok(what, format!("{address}: any free port")),
        Ok(()) => Finding::ok(what, format!("{address} is free")),
        Err(error) if error.kind() == ErrorKind::AddrInUse => Finding::warn(
            what,
            format!("{address} is in use"),
            format!("expected if this node's agent is running; otherwise choose another {key}"),
        ),
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => Finding::fail(
            what,
            format!("{address} is not an address of this host"),
            format!("set {key} to an address that ip addr shows"),
        ),
        Err(error) => Finding::fail(what, format!("{address}: {error}"), format!("choose another {key}")),
    }
}

/// Checks that an advertised host name resolves. `None` unless a name is configured.
fn name(what: &str, key: &str, advertised: Option<&Advertised>, bind: SocketAddr) -> Option<Finding> {
    let host = advertised.filter(|advertised| advertised.ip().is_none())?.host.as_str();
    let found = (host, 0).to_socket_addrs();
    let found = found.map(|found| found.map(|found| found.ip().to_canonical()).collect::<Vec<_>>());
    Some(match found.map(|found| choose(&found, bind.ip(), None)) {
        Ok(Some(ip)) if ip.is_loopback() && !bind.ip().is_loopback() => Finding::warn(
            what,
            format!("{host} resolves to {ip}, which other hosts cannot reach"),
            format!("remove that line from /etc/hosts, or set {key} to an address"),
        ),
        Ok(Some(ip)) => Finding::ok(what, format!("{host} resolves to {ip}, which is advertised")),
        none => Finding::fail(
            what,
            format!("{host} has no address{}", none.err().map(|error| format!(": {error}")).unwrap_or_default()),
            format!("set {key} to a name that DNS resolves, or to an address"),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn a_creatable_directory_passes_and_a_file_in_its_path_fails() {
        let dir = tempfile::tempdir().unwrap();
        let made = folder("data_dir", "node.data_dir", &dir.path().join("a/b"));
        assert_eq!(made.verdict, Verdict::Ok);
        assert!(made.found.ends_with(&format!("will be created in {}", dir.path().display())), "{}", made.found);
        assert_eq!(folder("data_dir", "node.data_dir", dir.path()).verdict, Verdict::Ok);
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let finding = folder("journal", "journal.dir", &file.join("x"));
        assert_eq!((finding.verdict, finding.remedy.as_deref()), (Verdict::Fail, Some("choose another journal.dir")));
    }

    #[test]
    fn an_arena_that_does_not_fit_or_has_another_size_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arena");
        assert_eq!(memory(&path, 65_536, "p0").verdict, Verdict::Ok);
        assert_eq!(memory(&path, u64::MAX, "p0").verdict, Verdict::Fail);
        fs::write(&path, []).unwrap();
        for (mode, verdict) in [(0o666, Verdict::Fail), (0o600, Verdict::Ok)] {
            fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
            assert_eq!(memory(&path, 65_536, "p0").verdict, verdict);
        }
        assert_eq!(memory(&path, u64::MAX, "p0").verdict, Verdict::Fail);
        assert_eq!(memory(&path, 65_536, "p0").verdict, Verdict::Ok);
        fs::write(&path, [0; 10]).unwrap();
        assert_eq!(memory(&path, 65_536, "p0").verdict, Verdict::Fail);
        assert_eq!(memory(&path, 10, "p0").verdict, Verdict::Ok);
        assert_eq!(memory(Path::new("/nowhere/arena"), 10, "p0").verdict, Verdict::Fail);
    }

    #[test]
    fn a_missing_or_short_token_fails_only_if_one_is_configured() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let with = ApiConfig { token_file: Some(path.clone()), ..ApiConfig::default() };
        let missing = access(&with).unwrap();
        assert_eq!(missing.verdict, Verdict::Fail);
        assert!(missing.found.starts_with("api.token_file: ") && missing.found.contains("No such file"), "{missing:?}");
        fs::write(&path, "short").unwrap();
        assert_eq!(access(&with).unwrap().verdict, Verdict::Fail);
        fs::write(&path, "0123456789abcdef").unwrap();
        assert_eq!(access(&with).unwrap().verdict, Verdict::Ok);
        assert!(access(&ApiConfig::default()).is_none());
    }

    #[test]
    fn a_secret_takes_the_place_of_the_certificate() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!(
            "node = {{name = 'g', roles = ['router'], data_dir = '{0}.d'}}\nmesh.bind = '127.0.0.1:0'\n\
             api.bind = '127.0.0.1:0'\ntls.secret_file = '{0}'",
            file.path().display()
        );
        let config = Config::from_toml(&text, "g").unwrap();
        assert!(examine(&config).iter().all(|finding| finding.what != "certificate"));
        let verdict = || examine_secret(&config).unwrap().verdict;
        fs::write(&file, "a passphrase").unwrap();
        assert_eq!(verdict(), Verdict::Fail);
        fs::write(&file, seam_io::net::Secrets::generate().unwrap()).unwrap();
        assert_eq!(verdict(), Verdict::Ok);
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(verdict(), Verdict::Warn);
    }

    #[test]
    fn a_gateway_certificate_that_cannot_be_read_fails() {
        let text = "node = {name = 'g', roles = ['router']}\ntls.dev = true\nmesh.bind = '127.0.0.1:0'\n\
                    gateway.tls = {cert = '/nonexistent/tls.crt', key = '/nonexistent/tls.key'}";
        let finding = examine_gateway_tls(&Config::from_toml(text, "g").unwrap()).unwrap();
        assert_eq!(finding.verdict, Verdict::Fail);
    }

    #[test]
    fn client_keys_are_checked_if_configured() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("clients");
        let mut with = GatewayConfig::default();
        with.token_file = Some(path.clone());
        assert_eq!(clients(&with).unwrap().verdict, Verdict::Fail);
        fs::write(&path, "ann 0123456789abcdef").unwrap();
        assert_eq!(clients(&with).unwrap().verdict, Verdict::Ok);
        assert!(clients(&GatewayConfig::default()).is_none());
    }

    #[test]
    fn an_advertised_name_that_resolves_to_loopback_gets_a_warning() {
        let verdict = |advertised: &str, bind: &str| {
            let advertised = Advertised::try_from(advertised.to_owned()).unwrap();
            name("mesh address", "mesh.advertise", Some(&advertised), bind.parse().unwrap())
                .map(|finding| finding.verdict)
        };
        assert_eq!(verdict("192.0.2.1", "0.0.0.0:7981"), None);
        assert_eq!(verdict("localhost", "0.0.0.0:7981"), Some(Verdict::Warn));
        assert_eq!(verdict("localhost", "127.0.0.1:7981"), Some(Verdict::Ok));
    }

    #[test]
    fn an_address_in_use_warns_and_one_of_another_host_fails() {
        let any = "127.0.0.1:0".parse().unwrap();
        assert_eq!(port("mesh port", "mesh.bind", any, udp).verdict, Verdict::Ok);
        let taken = UdpSocket::bind(any).unwrap();
        assert_eq!(port("mesh port", "mesh.bind", taken.local_addr().unwrap(), udp).verdict, Verdict::Warn);
        let listening = TcpListener::bind(any).unwrap();
        assert_eq!(port("api port", "api.bind", listening.local_addr().unwrap(), tcp).verdict, Verdict::Warn);
        // A documentation address, which no host has.
        let foreign = port("mesh port", "mesh.bind", "192.0.2.1:7981".parse().unwrap(), udp);
        assert_eq!(foreign.verdict, Verdict::Fail);
        assert!(foreign.remedy.unwrap().starts_with("set mesh.bind to"));
    }
}
