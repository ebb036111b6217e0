//! Keeps a stored response to the client that created it. To every other client it does not exist.
//!
//! vLLM and SGLang store a response under the `request_id` of its request. The gateway sets that field to an id with the
//! client's signature, so every gateway can verify the owner without shared state. If an engine chooses the id itself,
//! only the gateway that relayed the response knows its owner.

use std::hash::BuildHasher as _;

use axum::http::StatusCode;
use seam_engines::EngineKind;
use seam_router::{ClientSalt, Contact, Request, Route};

use super::caller::Caller;
use super::error::GatewayError;
use super::request_line::RequestLine;
use super::state::Gateway;

/// Clients cannot set this field, because it is reserved.
pub(super) const REQUEST_ID: &str = "request_id";
const PREVIOUS_ID: &str = "previous_response_id";

/// Refuses a request that refers to a response of another client. `client` is `None` if the gateway cannot tell the
/// client from others. `is_verified` says that the gateway has checked who the client is, and not only forwards its key.
pub(super) fn admit(
    gateway: &Gateway,
    client: Option<&ClientSalt>,
    is_verified: bool,
    line: Option<&RequestLine>,
    request: &mut Request,
) -> Result<(), GatewayError> {
    let in_path = line.and_then(|line| Route::stored_response_id(&line.path)).map(str::to_owned);
    let Some(id) = in_path.or_else(|| request.string_field(PREVIOUS_ID)).filter(|id| !id.is_empty()) else {
        return Ok(());
    };
    if let Some(client) = client {
        let key = client.response_key(id.as_bytes());
        request.demand.previous_response = Some(key);
        if client.has_signed(&id) || gateway.cores.router.knows_response(key) {
            return Ok(());
        }
    }
    // An engine has chosen this id, and the gateway knows no owner, as after a restart. If the gateway leaves it to the
    // engine to check keys, it leaves this check to the engine too.
    let has_owner =
        ClientSalt::is_signed_id(&id) || gateway.cores.router.knows_response(ClientSalt::owned_key(id.as_bytes()));
    if !has_owner && !is_verified {
        return Ok(());
    }
    let message = format!("no stored response has the id {id:.80}");
    Err(GatewayError::new(StatusCode::NOT_FOUND, "response_not_found", message))
}

/// A new signed id for the field [`REQUEST_ID`]; `None` if the engine chooses the id. Each leg and each attempt gets its
/// own, so that a prefill leg's single token is never fetched in place of the response.
pub(super) fn signed_id(gateway: &Gateway, caller: &Caller, engine: &Contact) -> Option<String> {
    // A generic server may reject the field.
    let owner = caller.response_owner.as_ref().filter(|_| engine.kind != Some(EngineKind::FALLBACK))?;
    Some(owner.signed_id(gateway.name_key.hash_one(gateway.next_number())))
}
