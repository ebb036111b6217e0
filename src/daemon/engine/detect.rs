//! Finds out what a server is: its kind of engine, and its models.

use hyper::StatusCode;
use seam_engines::adapter::{MODELS_ROUTE, Mode};
use seam_engines::{EngineKind, Health, ModelList, parse_models};

use super::client::{StatusClient, StatusError};
use crate::clock::wall_ms;
use crate::http::NoResponse;

/// The health check route for a server that has no model list, such as a trainer's wrapper around its engine.
const HEALTH_ROUTE: &str = "/health";

/// Finds out which kind of engine a server is, and its mode.
pub async fn detect(client: &StatusClient<'_>) -> Result<(EngineKind, Mode), Health> {
    let mut responses = client.responses(&[], Vec::new());
    let mut errors = Vec::new();
    let mut is_late = false;
    let mut needs_key = false;
    let mut lacks_list = false;
    for kind in EngineKind::ALL {
        // Do not settle for the fallback kind after a timeout. The engine may only be busy, and the route that timed
        // out might have shown its real kind.
        if *kind == EngineKind::FALLBACK && is_late {
            break;
        }
        let is_new = |route: &&str| responses.by_route.iter().all(|(known, _)| known != route);
        let routes = Vec::from_iter(kind.adapter().detect_routes.iter().copied().filter(is_new));
        let results = client.get_all(&routes).await;
        let mut is_unresponsive = false;
        for (route, error) in routes.iter().zip(&results).filter_map(|(route, it)| Some((*route, it.as_ref().err()?))) {
            is_late |= error.is_late();
            // Ignore a timeout of `/metrics`, which may always be slow on an engine with many ranks.
            is_unresponsive |= route != "/metrics" && error.is_late();
            needs_key |= route == MODELS_ROUTE && matches!(error, StatusError::Unauthorized(_));
            lacks_list |= route == MODELS_ROUTE && is_missing(error);
            errors.push(error.clone());
        }
        // Stop if the server is a Seam gateway. It forwards some of these routes, and would be mistaken for one of its
        // engines.
        if errors.iter().any(|error| matches!(error, StatusError::IsGateway)) {
            break;
        }
        responses.by_route.extend(client.responses(&routes, results).by_route);
        match (kind.adapter().detect)(&responses) {
            Some(mode) => return Ok((*kind, mode)),
            None if *kind == EngineKind::FALLBACK && needs_key => return Ok((*kind, Mode::Aggregated)),
            None if *kind == EngineKind::FALLBACK && lacks_list => match client.get(HEALTH_ROUTE).await {
                Ok(_) => return Ok((*kind, Mode::Aggregated)),
                Err(error) => errors.push(error),
            },
            // After a timeout, the server may still be of this kind, so do not try the other kinds.
            None if is_unresponsive => break,
            None => {}
        }
    }
    Err(why_undetected(&errors))
}

/// Explains why detection failed, using the most informative of the errors.
fn why_undetected(errors: &[StatusError]) -> Health {
    let find = |is_it: fn(&StatusError) -> bool| errors.iter().find(|error| is_it(error));
    if let Some(error) =
        find(|error| matches!(error, StatusError::IsGateway | StatusError::Unauthorized(_) | StatusError::WrongKey(_)))
    {
        error.health("")
    } else if find(|error| matches!(error, StatusError::Status(_, StatusCode::SERVICE_UNAVAILABLE))).is_some() {
        Health::Broken("the engine responds with 503 Service Unavailable; it is probably still loading".to_owned())
    } else if let Some(StatusError::NoResponse(url, cause)) = find(|error| matches!(error, StatusError::NoResponse(..)))
    {
        let message = format!("{cause}; {}", hint(url, &cause.to_string()));
        if matches!(cause, NoResponse::Late(_)) { Health::Late(message) } else { Health::Broken(message) }
    } else {
        Health::Broken(format!("wrong URL: the server there is no known engine, and lists no models on {MODELS_ROUTE}"))
    }
}

/// The likely reason why a request to `url` got no response.
fn hint(url: &str, cause: &str) -> &'static str {
    // The error texts which suggest that a server has refused the client certificate. Such a server sends a TLS alert,
    // or just closes the connection, as uvicorn does.
    const REFUSALS: [&str; 7] =
        ["fatal alert", "closed", "canceled", "reset by peer", "Broken pipe", "handshake eof", "not ready"];
    if cause.contains("InvalidContentType") {
        "it does not speak TLS, so use http://"
    } else if url.starts_with("https:") && REFUSALS.iter().any(|text| cause.contains(text)) {
        "the engine ended the TLS connection; if it asks for a client certificate, check engine_tls.cert"
    } else {
        "the engine is still loading, or the URL is wrong"
    }
}

/// Whether the server has no such route.
pub(super) fn is_missing(error: &StatusError) -> bool {
    matches!(error, StatusError::Status(_, status) if matches!(status.as_u16(), 404 | 405 | 501))
}

/// Lists the models. All kinds serve this route in OpenAI's form.
pub async fn list_models(client: &StatusClient<'_>) -> Result<ModelList, StatusError> {
    let body = client.get(MODELS_ROUTE).await?;
    let malformed = |why| StatusError::Malformed(format!("{}{MODELS_ROUTE}", client.base_url), why);
    parse_models(&body, wall_ms() / 1_000).map_err(malformed)
}

/// Derives an engine's health from the request for its model list, for engines that have no other usable health check.
pub(super) async fn health_by_models(client: &StatusClient<'_>, models: &Result<ModelList, StatusError>) -> Health {
    match models {
        // Treat 401 and 429 as healthy, because a server that asks for a key or limits the rate of polls is running.
        Ok(_) | Err(StatusError::Unauthorized(_) | StatusError::Status(_, StatusCode::TOO_MANY_REQUESTS)) => {
            Health::Well
        }
        Err(error) if is_missing(error) => match client.get(HEALTH_ROUTE).await {
            Ok(_) => Health::Well,
            Err(second) if is_missing(&second) => error.health(""),
            Err(second) => second.health(""),
        },
        Err(error) => error.health(""),
    }
}
