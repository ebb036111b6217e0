//! Converts between a request's tokens and their text, with the tokenizer of an engine that has the same model.

use std::time::Duration;

use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::{HeaderValue, Method};
use http_body_util::Full;
use seam_router::{Contact, Pieces, Request, Verdict};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::caller::Caller;
use super::state::Gateway;
use super::{headers, identity};
use crate::http::{self, NewConnection};

const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE: usize = 16 << 20;

/// Calls the engines' tokenizer routes on behalf of one request.
pub(super) struct Tokenizer<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) caller: &'a Caller,
    /// The request's id in the router, and the id of its attempt.
    pub(super) request: u64,
    pub(super) attempt: &'a str,
}

impl Tokenizer<'_> {
    /// Calls `ask` with a few engines in turn, until one call succeeds.
    pub(super) async fn with_any_engine<T, F: Future<Output = Result<T, String>>>(
        &self,
        mut ask: impl FnMut(Contact) -> F,
    ) -> Result<T, String> {
        let mut result = Err(Verdict::NO_ENGINE.to_owned());
        for engine in self.gateway.cores.router.read_router(|router| router.tokenizers(self.request)) {
            result = ask(Contact::clone(&engine)).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    pub(super) async fn text_of(&self, engine: &Contact, tokens: &[u32]) -> Result<String, String> {
        #[derive(Deserialize)]
        struct Detokenized {
            /// The detokenized text. vLLM calls this field `prompt`.
            #[serde(alias = "prompt")]
            text: String,
        }
        Ok(self.post::<Detokenized>(engine, "/detokenize", to_body(&json!({"tokens": tokens})), TIMEOUT).await?.text)
    }

    /// The number of tokens of each text.
    pub(super) async fn counts(&self, engine: &Contact, texts: &[String]) -> Result<Vec<usize>, String> {
        #[derive(Deserialize)]
        struct Tokenized {
            count: Vec<usize>,
        }
        let body = json!({"prompt": texts, "add_special_tokens": false});
        Ok(self.post::<Tokenized>(engine, "/tokenize", to_body(&body), TIMEOUT).await?.count)
    }

    /// The token ids of a request's prompt, after its chat template.
    pub(super) async fn prompt_ids(
        &self,
        engine: &Contact,
        request: &Request,
        limit: Duration,
    ) -> Result<Vec<u32>, String> {
        #[derive(Deserialize)]
        struct Tokenized {
            tokens: Vec<u32>,
        }
        match request.token_ids() {
            Some(ids) => Ok(ids),
            None => Ok(self.post::<Tokenized>(engine, "/tokenize", request.tokenize_body(), limit).await?.tokens),
        }
    }

    async fn post<T: DeserializeOwned>(
        &self,
        engine: &Contact,
        path: &str,
        body: Pieces,
        limit: Duration,
    ) -> Result<T, String> {
        let gateway = self.gateway;
        let caller = self.caller;
        let failed = |why: &dyn std::fmt::Display| format!("POST {path} on {} failed: {why}", engine.name);
        identity::confirm(gateway, engine).await.map_err(|failure| failed(&failure))?;
        let call = async |is_second: bool| {
            let request = http::request(Method::POST, &format!("{}{path}", engine.url), None);
            let request = request.body(Full::new(body.clone())).map(|mut request| {
                let mut headers = headers::to_engine(&caller.headers, self.attempt, &gateway.node, true);
                headers::authorize(&mut headers, &engine.credentials, caller.name.is_some());
                headers.remove(CONTENT_ENCODING);
                headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
                *request.headers_mut() = headers;
                if is_second {
                    request.extensions_mut().insert(NewConnection);
                }
                request
            });
            http::fetch((&gateway.pool, &engine.credentials), request, MAX_RESPONSE, limit).await
        };
        let response = match call(false).await {
            // Retry on a new connection, because the pooled one may have been closed.
            Err(http::NoResponse::Broken(_)) => call(true).await,
            response => response,
        };
        let (status, body) = response.map_err(|error| failed(&error))?;
        let parsed = status.is_success().then(|| serde_json::from_slice(&body).ok()).flatten();
        parsed.ok_or_else(|| failed(&format_args!("the engine returned {status} and no result")))
    }
}

fn to_body(value: &Value) -> Pieces {
    value.to_string().into_bytes().into()
}
