//! Parsing and normalisation of an engine's base URL.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An engine's base URL: `http://host:port` or `https://host:port`, with an optional path prefix. Parsing strips a
/// trailing slash, or `/v1` and whatever follows it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EngineUrl {
    is_tls: bool,
    host: String,
    port: u16,
    path: String,
}

impl EngineUrl {
    /// The host: a name, an IPv4 address, or an IPv6 address without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The TCP port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The path prefix, without a trailing slash.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Whether the scheme is `https`.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Whether the host is `localhost` or a loopback address.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Whether the host is a wildcard such as `0.0.0.0`, which an engine prints but other hosts cannot connect to.
    #[must_use]
    pub fn is_unspecified(&self) -> bool {
        self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    }

    /// Returns this URL with another host.
    #[must_use]
    pub fn at(&self, host: impl fmt::Display) -> Self {
        Self { host: host.to_string(), ..self.clone() }
    }
}

impl fmt::Display for EngineUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { is_tls, host, port, path } = self;
        let scheme = if *is_tls { "https" } else { "http" };
        if host.parse::<Ipv6Addr>().is_ok() {
            write!(f, "{scheme}://[{host}]:{port}{path}")
        } else {
            write!(f, "{scheme}://{host}:{port}{path}")
        }
    }
}

impl From<EngineUrl> for String {
    fn from(url: EngineUrl) -> Self {
        url.to_string()
    }
}

impl TryFrom<String> for EngineUrl {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl FromStr for EngineUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const ALLOWED: &str = "allowed http://HOST:PORT or https://HOST:PORT, such as \"http://127.0.0.1:8000\"";
        let shown: String = text.chars().take(80).collect();
        let refuse = |why: &str| format!("found {shown:?}{why}, {ALLOWED}");
        let trimmed = text.trim();
        let scheme = trimmed.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        let is_tls = match scheme.as_deref() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(refuse("")),
        };
        let uri: hyper::Uri = trimmed.parse().map_err(|_| refuse(""))?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(|| refuse(""))?;
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(format!("found a user name or password in the URL, {ALLOWED}"));
        }
        let after_host = uri.authority().map_or("", |authority| authority.as_str()).rsplit(']').next().unwrap_or("");
        let port = after_host.rsplit_once(':').map(|(_, port)| port.parse::<u16>().ok().filter(|port| *port > 0));
        if port == Some(None) {
            return Err(refuse(", whose port is not in 1 to 65535"));
        }
        if uri.query().is_some() {
            return Err(refuse(" with a query"));
        }
        let path = uri.path().trim_end_matches('/');
        let path = path.strip_suffix("/v1").or(path.split_once("/v1/").map(|(before, _)| before)).unwrap_or(path);
        let path = path.trim_end_matches('/');
        Ok(Self {
            is_tls,
            host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
            port: port.flatten().unwrap_or(if is_tls { 443 } else { 80 }),
            path: path.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_normalised_or_rejected_with_a_cause() {
        for (text, shown) in [
            ("http://127.0.0.1:8000", "http://127.0.0.1:8000"),
            (" HTTP://gpu-1:8000/v1/ ", "http://gpu-1:8000"),
            ("http://gpu-1/", "http://gpu-1:80"),
            ("http://gpu-1:8000/v1/chat/completions", "http://gpu-1:8000"),
            ("HTTPS://gpu-1/v1", "https://gpu-1:443"),
            ("http://[::1]:8000/engines/a/v1", "http://[::1]:8000/engines/a"),
        ] {
            let url: EngineUrl = text.parse().unwrap();
            assert_eq!(url.to_string(), shown);
            assert_eq!(shown.parse::<EngineUrl>().unwrap(), url);
        }
        for (text, expected) in [
            ("127.0.0.1:8000", "allowed http://HOST:PORT"),
            ("gpu-1", "allowed http://HOST:PORT"),
            ("ftp://gpu-1:8000", "allowed http://HOST:PORT or https://HOST:PORT"),
            ("http://", "allowed http://HOST:PORT"),
            ("http://user:secret@gpu-1", "found a user name or password in the URL"),
            ("http://gpu-1/?a=b", "with a query"),
            ("http://gpu-1:81000", "not in 1 to 65535"),
            ("http://gpu-1:82oo", "not in 1 to 65535"),
            ("http://[::1]:0/", "not in 1 to 65535"),
            ("http://gpu-1:", "not in 1 to 65535"),
        ] {
            let error = text.parse::<EngineUrl>().unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}
