//! Decides which requests get a cache salt, and from which secret it is derived.
//!
//! The secret is the client's own key, so all gateways derive the same salt, also after a restart and without a mesh.
//! Tenants without a key take the mesh's secret. A gateway may have neither. The salts can then be computed, but a
//! client still cannot use another's, because the gateway replaces every salt that a client sends.

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, StatusCode};
use seam_router::{ClientSalt, RequestProfile};

use super::error::GatewayError;
use super::keys::{Owner, sent_in};
use super::state::Gateway;

/// The salt of a request's client; `None` if the gateway cannot tell clients apart.
pub(super) fn of_client(gateway: &Gateway, owner: Option<&Owner>, headers: &HeaderMap) -> Option<ClientSalt> {
    let config = gateway.config.borrow().clone();
    let options = config.gateway_or_default();
    let tenant = options.tenant_header.as_deref().and_then(|name| headers.get(name));
    let tenant = tenant.map(|value| value.as_bytes().trim_ascii()).unwrap_or_default();
    if let Some(owner) = owner {
        return Some(ClientSalt::new(&owner.secret, tenant));
    }
    let has_tenants = options.tenant_header.is_some();
    // With `--api-key`, all clients have the same key.
    let has_own_keys = config.source.engine_key().is_none();
    match forwarded_key(headers) {
        Some(key) if has_own_keys || has_tenants => Some(ClientSalt::new(key, tenant)),
        None if has_tenants => Some(ClientSalt::new(&gateway.handle.access().salt_secret, tenant)),
        Some(_) | None => None,
    }
}

/// Refuses a named client's request on a route where an engine would cache the prompt without a salt.
pub(super) fn check_route(gateway: &Gateway, demand: &RequestProfile) -> Result<(), GatewayError> {
    let path = demand.route.path();
    let engines = gateway.cores.router.read(|fleet, _| fleet.engines.engines_for(demand));
    if !engines.iter().any(|engine| engine.lacks_salt_on(path)) {
        return Ok(());
    }
    let message = format!(
        "the engines cannot keep the prefix caches of clients apart on {path}; use /v1/chat/completions, or ask the \
         operator to set gateway.share_cache"
    );
    Err(GatewayError::new(StatusCode::FORBIDDEN, "shared_cache", message))
}

/// The key that a client sends for the engines to check.
fn forwarded_key(headers: &HeaderMap) -> Option<&[u8]> {
    sent_in(headers).map(str::as_bytes).or_else(|| Some(headers.get(AUTHORIZATION)?.as_bytes()))
}
