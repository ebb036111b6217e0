//! Who may use the clients' port, and who may see or change the engines through it.

use axum::extract::Request;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderValue, StatusCode};
use seam_engines::Secret;

use super::error::GatewayError;
use super::headers;
use super::keys::{self, Owner};
use super::state::Gateway;
use crate::server::{is_from_own_user, refuse_foreign_pages};

/// How far the caller of the worker API is trusted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// The request has the API's token.
    Operator,
    /// The gateway's own Unix user or root has sent the request from this host.
    LocalUser,
    Client,
}

impl Trust {
    pub(super) fn of(gateway: &Gateway, is_operator: bool, request: &Request) -> Self {
        if is_operator {
            return Self::Operator;
        }
        // A proxy on this host may run as root. A request with a client's key or a proxy's header is therefore a
        // client's, even if it comes from a trusted user.
        let is_client = gateway.handle.access().keys.is_some() || headers::is_proxied(request.headers());
        if !is_client && is_from_own_user(request) { Self::LocalUser } else { Self::Client }
    }
}

/// Checks the client's API key, and returns its owner in `gateway.token_file`. Such a key is removed from the request,
/// so that it never reaches an engine. Without that file, the client must send the key of `--api-key`, if there is one.
pub(super) fn authenticate(gateway: &Gateway, request: &mut Request) -> Result<Option<Owner>, GatewayError> {
    let headers = request.headers_mut();
    let has_key = headers.contains_key(AUTHORIZATION) || headers.contains_key(keys::API_KEY);
    if let Some(keys) = &gateway.handle.access().keys {
        let owner = keys.owner(headers).cloned();
        headers.remove(AUTHORIZATION);
        headers.remove(keys::API_KEY);
        return owner.map(Some).ok_or_else(|| unauthorized(has_key));
    }
    if let Some(Secret(key)) = gateway.config.borrow().source.engine_key() {
        // The keys are compared by their hashes, because that comparison takes constant time.
        let sent = keys::sent_in(headers).map(|sent| blake3::hash(sent.as_bytes()));
        if sent != Some(blake3::hash(key.as_bytes())) {
            return Err(unauthorized(has_key));
        }
        // The engines expect the same key, and read it only from this header.
        headers.remove(keys::API_KEY);
        headers.extend(HeaderValue::try_from(format!("Bearer {key}")).map(|value| (AUTHORIZATION, value)));
    }
    Ok(None)
}

fn unauthorized(has_key: bool) -> GatewayError {
    let problem = if has_key { "the API key is not valid for this gateway" } else { "no API key was sent" };
    let message = format!("{problem}: send `Authorization: Bearer KEY` with a key from the gateway's operator");
    GatewayError::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message)
}

/// Checks that an authenticated caller may see the engines and their loads. `is_operator` means that the request has
/// the API's token.
pub(super) fn authorize_listing(gateway: &Gateway, is_operator: bool, request: &Request) -> Result<(), GatewayError> {
    refuse_foreign_pages(request.headers(), is_operator).map_err(forbidden)?;
    if gateway.configured(|options| options.allow_worker_changes)
        || Trust::of(gateway, is_operator, request) != Trust::Client
    {
        return Ok(());
    }
    Err(forbidden(
        "clients may not list the engines; send `Authorization: Bearer TOKEN` with the token of api.token_file, or run \
         `seamctl engines` on the gateway's host",
    ))
}

pub(super) fn forbidden(message: &str) -> GatewayError {
    GatewayError::new(StatusCode::FORBIDDEN, "forbidden", message)
}
