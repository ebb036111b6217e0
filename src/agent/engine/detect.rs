//! Finds out what a server is: its kind of engine, and its models.

use hyper::StatusCode;

use super::client::{StatusClient, StatusError};
use crate::agent::clock::wall_ms;
use crate::agent::http::NoResponse;
use crate::engines::adapter::Mode;
use crate::engines::{EngineKind, Health, Model, parse_models};

/// Finds out which kind of engine a server is, and its mode.
pub(crate) async fn detect(client: &StatusClient<'_>) -> Result<(EngineKind, Mode), Health> {
    let routes: Vec<_> = EngineKind::ALL.iter().flat_map(|kind| kind.adapter().detect_routes).copied().collect();
    let results = client.get_all(&routes).await;
    let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    let problem = why_undetected(&errors);
    let responses = client.responses(&routes, results);
    let detected = EngineKind::ALL.iter().find_map(|kind| Some((*kind, (kind.adapter().detect)(&responses)?)));
    detected.ok_or(problem)
}

/// Explains why detection failed, using the most informative of the errors.
fn why_undetected(errors: &[&StatusError]) -> Health {
    let find = |is_it: fn(&StatusError) -> bool| errors.iter().find(|error| is_it(error));
    if let Some(error) =
        find(|error| matches!(error, StatusError::IsGateway | StatusError::Unauthorized(_) | StatusError::WrongKey(_)))
    {
        error.health("")
    } else if find(|error| matches!(error, StatusError::Status(_, StatusCode::SERVICE_UNAVAILABLE))).is_some() {
        Health::Broken("the engine responds with 503 Service Unavailable; it is probably still loading".to_owned())
    } else if let Some(StatusError::NoResponse(_, cause)) = find(|error| matches!(error, StatusError::NoResponse(..))) {
        let is_plain_http = cause.to_string().contains("InvalidContentType");
        let hint = if is_plain_http {
            "it does not speak TLS, so use http://"
        } else {
            "the engine is still loading, or the URL is wrong"
        };
        let message = format!("{cause}; {hint}");
        if matches!(cause, NoResponse::Late(_)) { Health::Late(message) } else { Health::Broken(message) }
    } else {
        let kinds: Vec<_> = EngineKind::ALL.iter().map(|kind| kind.as_str()).collect();
        Health::Broken(format!("wrong URL: the server there is not an engine of a known kind ({})", kinds.join(", ")))
    }
}

/// Lists the models. All kinds serve this route in OpenAI's form.
pub(crate) async fn list_models(client: &StatusClient<'_>) -> Result<Vec<Model>, String> {
    let body = client.get("/v1/models").await.map_err(|error| error.to_string())?;
    parse_models(&body, wall_ms() / 1_000).map_err(|why| format!("GET {}/v1/models: {why}", client.base_url))
}
