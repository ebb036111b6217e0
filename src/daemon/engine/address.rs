//! Looks up the addresses of engines.

use std::time::Duration;

use seam_config::EngineUrl;
use seam_router::Address;

/// How often the host names of engines are looked up.
pub(crate) const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// The address of `url`, without a DNS lookup.
pub(super) fn unresolved(url: &EngineUrl) -> Address {
    let host = url.host().to_ascii_lowercase();
    Address { ips: Vec::from_iter(host.parse()), host, port: url.port(), path: url.path().to_owned() }
}

/// The address of `url`. It has no IP addresses if the lookup fails.
pub(crate) async fn resolve(url: &EngineUrl) -> Address {
    let mut address = unresolved(url);
    if address.ips.is_empty()
        && let Ok(Ok(found)) =
            tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host((url.host(), url.port()))).await
    {
        address.ips = found.map(|found| found.ip()).collect();
        address.ips.sort();
    }
    address
}
