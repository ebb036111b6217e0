//! Finds the cut of a stream, with the tokenizer of another engine that has the same model.

use std::time::Duration;

use axum::http::Method;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http_body_util::Full;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::super::proxy::Proxy;
use super::super::{headers, identity};
use crate::agent::http::{self, NewConnection};
use crate::cores::routing::{Contact, Cut, CutSearch, Verdict};

const TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const MAX_RESPONSE: usize = 1 << 20;

/// Completes the search for the point from which another engine can continue the stream of `proxy`. Engines that fail
/// are asked again until `patience` has passed.
///
/// # Errors
/// The reason why there is no such point.
pub(super) async fn find_cut(proxy: &Proxy, search: Option<CutSearch>, patience: Duration) -> Result<Cut, String> {
    let Some(mut search) = search else { return Ok(Cut::default()) };
    let (began, mut error) = (Instant::now(), Verdict::NO_ENGINE.to_owned());
    loop {
        for engine in proxy.gateway.cores.router.read_router(|router| router.tokenizers(proxy.id)) {
            error = loop {
                match detokenize(proxy, &engine, search.tokens()).await.map(|text| search.advance(&text)) {
                    Ok(Some(cut)) => return Ok(cut?),
                    Ok(None) => {}
                    Err(error) => break format!("POST /detokenize on {} failed: {error}", engine.name),
                }
            };
        }
        if began.elapsed() >= patience {
            return Err(error);
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn detokenize(proxy: &Proxy, engine: &Contact, tokens: &[u32]) -> Result<String, String> {
    #[derive(Deserialize)]
    struct Detokenized {
        /// vLLM calls it `prompt`.
        #[serde(alias = "prompt")]
        text: String,
    }
    let (gateway, caller) = (&proxy.gateway, &proxy.caller);
    identity::confirm(gateway, engine).await.map_err(|failure| failure.to_string())?;
    let call = async |is_second: bool| {
        let body = serde_json::json!({"tokens": tokens}).to_string().into_bytes();
        let request = http::request(Method::POST, &format!("{}/detokenize", engine.url), None);
        let request = request.body(Full::new(body.into())).map(|mut request| {
            let mut headers = headers::to_engine(&caller.headers, proxy.attempt(), &gateway.node, true);
            headers::authorize(&mut headers, &engine.credentials, caller.name.is_some());
            headers.remove(CONTENT_ENCODING);
            headers.insert(CONTENT_TYPE, axum::http::HeaderValue::from_static("application/json"));
            *request.headers_mut() = headers;
            if is_second {
                request.extensions_mut().insert(NewConnection);
            }
            request
        });
        http::fetch((&gateway.pool, engine.credentials.ca.as_ref()), request, MAX_RESPONSE, TIMEOUT).await
    };
    let response = match call(false).await {
        // A pooled connection may have been closed.
        Err(http::NoResponse::Broken(_)) => call(true).await,
        response => response,
    };
    let (status, body) = response.map_err(|error| error.to_string())?;
    let parsed = status.is_success().then(|| serde_json::from_slice::<Detokenized>(&body).ok()).flatten();
    parsed.map(|parsed| parsed.text).ok_or_else(|| format!("the engine returned {status} and no text"))
}
