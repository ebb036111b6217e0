//! Parsing of seed and advertised addresses: a host name or an IP address, with an optional port.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The default port of a mesh endpoint.
pub const DEFAULT_MESH_PORT: u16 = 7981;

/// The accepted forms, for error messages.
const FORMS: &str = "HOST, HOST:PORT, an IPv4 address with or without a port, an IPv6 address, [IPV6] or [IPV6]:PORT";

/// A host name or an IP address, and a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// A host name, or an IP address without brackets.
    pub host: String,
    /// The port, never 0.
    pub port: u16,
}

/// A string that is not a valid host and port.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("found {found:?}, allowed {FORMS}; the default port is {DEFAULT_MESH_PORT}")]
pub struct InvalidHostPort {
    found: String,
}

impl FromStr for HostPort {
    type Err = InvalidHostPort;

    fn from_str(text: &str) -> Result<Self, InvalidHostPort> {
        let Advertised { host, port } = parse(text).ok_or_else(|| InvalidHostPort { found: shown(text) })?;
        Ok(Self { host, port: port.unwrap_or(DEFAULT_MESH_PORT) })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// The address that peers use to reach a listener, if it differs from the listen address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Advertised {
    /// A host name, or an IP address without brackets.
    pub host: String,
    /// The port, never 0. `None` means the bound port.
    pub port: Option<u16>,
}

impl Advertised {
    /// The IP address, unless the host is a name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Whether it is `localhost` or a loopback address, which other hosts cannot reach.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }
}

impl From<IpAddr> for Advertised {
    fn from(ip: IpAddr) -> Self {
        Self { host: ip.to_string(), port: None }
    }
}

impl From<Advertised> for String {
    fn from(Advertised { host, port }: Advertised) -> Self {
        port.map_or(host.clone(), |port| HostPort { host, port }.to_string())
    }
}

impl TryFrom<String> for Advertised {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        parse(&text).ok_or_else(|| {
            let found = shown(&text);
            format!(
                "found {found:?}, allowed an address that peers can reach: {FORMS}; the default port is that of bind"
            )
        })
    }
}

/// Whether a socket bound to `own` can reach `to`: they must share an address family, unless `own` is `[::]`.
pub fn reaches(own: IpAddr, to: IpAddr) -> bool {
    own == Ipv6Addr::UNSPECIFIED || own.to_canonical().is_ipv4() == to.to_canonical().is_ipv4()
}

fn shown(text: &str) -> String {
    text.chars().take(80).collect()
}

fn parse(text: &str) -> Option<Advertised> {
    let address = |ip: IpAddr, port: Option<u16>| {
        (!ip.is_unspecified() && port != Some(0)).then(|| Advertised { host: ip.to_string(), port })
    };
    if let Ok(at) = text.parse::<SocketAddr>() {
        return address(at.ip(), Some(at.port()));
    }
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Ok(ip) = bare.unwrap_or(text).parse::<IpAddr>() {
        return if bare.is_some() && ip.is_ipv4() { None } else { address(ip, None) };
    }
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (text, None),
    };
    let letters = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    // A host that ends in a number is a mistyped address, never a name.
    let last = host.rsplit('.').next()?;
    let number = !last.is_empty() && last.bytes().all(|byte| byte.is_ascii_digit());
    let name = (1..=253).contains(&host.len()) && host.bytes().all(letters) && !number;
    (name && port != Some(0)).then(|| Advertised { host: host.to_owned(), port })
}

/// The URL of a port that speaks plain HTTP; `host` is a name or an address without brackets.
pub fn http_origin(host: &str, port: u16) -> String {
    if host.contains(':') { format!("http://[{host}]:{port}") } else { format!("http://{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_are_taken_with_and_without_a_port() {
        for (text, host, port) in [
            ("[::1]:7000", "::1", 7000),
            ("::1", "::1", 7981),
            ("[::1]", "::1", 7981),
            ("2001:db8::7:7981", "2001:db8::7:7981", 7981),
            ("192.0.2.1", "192.0.2.1", 7981),
            ("192.0.2.1:9", "192.0.2.1", 9),
            ("seed-1.example", "seed-1.example", 7981),
            ("seed-1.example:9", "seed-1.example", 9),
            ("seed_0", "seed_0", 7981),
        ] {
            let parsed: HostPort = text.parse().unwrap();
            assert_eq!((parsed.host.as_str(), parsed.port), (host, port), "{text}");
            assert_eq!(parsed.to_string().parse(), Ok(parsed), "{text}");
        }
    }

    #[test]
    fn advertised_port_is_optional() {
        for (text, host, port) in [
            ("decode-0.example.org:7981", "decode-0.example.org", Some(7981)),
            ("decode-0.example.org", "decode-0.example.org", None),
            ("[2001:db8::7]:9", "2001:db8::7", Some(9)),
            ("2001:db8::7", "2001:db8::7", None),
            ("192.0.2.1", "192.0.2.1", None),
        ] {
            let advertised = Advertised::try_from(text.to_owned()).unwrap();
            assert_eq!((advertised.host.as_str(), advertised.port), (host, port), "{text}");
            assert_eq!(String::from(advertised), text);
        }
        let error = Advertised::try_from("[::]:7981".to_owned()).unwrap_err();
        assert!(error.starts_with("found \"[::]:7981\", allowed an address that peers can reach: HOST"), "{error}");
    }

    #[test]
    fn invalid_forms_are_refused_with_an_explanation() {
        for text in [
            "",
            ":7981",
            "host:",
            "host:0",
            "host:70000",
            "host:x",
            "[::1",
            "::1]",
            "[::1]:",
            "[::1]:0",
            "[host]:1",
            "[1.2.3.4]",
            "0.0.0.0",
            "0.0.0.0:7981",
            "::",
            "[::]:7981",
            "a b",
            "http://host:1",
            "1.2.3.4.5",
            "300.1.1.1",
            "1:2:3",
        ] {
            let error = text.parse::<HostPort>().unwrap_err().to_string();
            assert!(error.starts_with(&format!("found {text:?}, allowed HOST")), "{error}");
        }
    }
}
