//! Refuses requests that a browser makes on behalf of a foreign web page.

use std::net::IpAddr;

use axum::http::HeaderMap;
use axum::http::header::{ACCEPT_LANGUAGE, HOST, ORIGIN};

/// Protects against CSRF and DNS rebinding. Browsers are admitted only from the console's own page, so that another
/// open page can neither read the mesh nor drain a host.
pub(crate) fn refuse_foreign_pages(headers: &HeaderMap, has_token: bool) -> Result<(), &'static str> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let origin = text(ORIGIN.as_str());
    let site = text("sec-fetch-site");
    // Over plain HTTP to a host name, browsers send no Sec-Fetch-* headers and a page cannot add them, so only
    // Accept-Language identifies a browser. Node.js's fetch sends that header too, but together with Sec-Fetch-Mode.
    let is_browser = headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode");
    if origin.or(site).is_none() && !is_browser {
        return Ok(());
    }
    let host = text(HOST.as_str()).unwrap_or_default();
    let is_own = match site {
        Some(site) => matches!(site, "same-origin" | "none"),
        None => {
            origin.is_none_or(|origin| origin.split_once("://").is_some_and(|(_, at)| at.eq_ignore_ascii_case(host)))
        }
    };
    if !is_own {
        return Err("cross-origin browser requests are refused");
    }
    // Guard against DNS rebinding. The owner of any domain can point it at this machine, and that owner's pages then
    // pass the same-origin check above.
    if !has_token && !is_loopback(host) {
        return Err("without api.token_file a browser must call this agent by localhost, 127.0.0.1 or [::1]");
    }
    Ok(())
}

fn is_loopback(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost")
        || name.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_admitted(headers: &str, has_token: bool) -> bool {
        let pairs = headers.split(", ").map(|pair| pair.split_once(' ').unwrap());
        refuse_foreign_pages(
            &pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect(),
            has_token,
        )
        .is_ok()
    }

    #[test]
    fn programs_and_the_console_are_admitted_and_other_origins_are_not() {
        for (headers, without_token, with_token) in [
            ("host p0.example:7980", true, true),
            ("host p0.example:7980, accept-language *, sec-fetch-mode cors", true, true),
            ("host 127.0.0.1:7980, origin http://127.0.0.1:7980, sec-fetch-site same-origin", true, true),
            ("host [::1]:7980, origin http://[::1]:7980", true, true),
            ("host [::1], accept-language en", true, true),
            ("host LOCALHOST:9, sec-fetch-site none", true, true),
            ("host p0.example:7980, origin http://p0.example:7980", false, true),
            ("host p0.example:7980, accept-language en", false, true),
            ("host localhost.example, accept-language en", false, true),
            ("host p0:7980, origin https://proxy.example, sec-fetch-site same-origin", false, true),
            ("host 127.0.0.1:7980, origin http://other.example", false, false),
            ("host 127.0.0.1:7980, origin null", false, false),
            ("host 127.0.0.1:7980, origin http://127.0.0.1:8000, sec-fetch-site same-site", false, false),
            ("host 127.0.0.1:7980, sec-fetch-site cross-site", false, false),
        ] {
            assert_eq!(
                [false, true].map(|token| is_admitted(headers, token)),
                [without_token, with_token],
                "{headers}"
            );
        }
    }
}
