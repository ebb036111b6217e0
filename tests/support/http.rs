//! An HTTP client that opens one connection per request and closes it after the response.

use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// A complete response.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Reply {
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    /// The text of one choice, whether or not the response is streamed.
    pub(crate) fn choice(&self, index: usize) -> String {
        let parts = if self.text().starts_with(['d', ':']) { self.events() } else { vec![self.json()] };
        let choices = parts.iter().filter_map(|part| part["choices"].as_array()).flatten();
        let texts = choices.filter(|choice| choice["index"] == index).filter_map(|choice| {
            let text = [&choice["text"], &choice["message"]["content"], &choice["delta"]["content"]];
            text.into_iter().find_map(Value::as_str)
        });
        texts.collect()
    }

    /// The events of a stream. Panics unless it ends with `[DONE]`.
    pub(crate) fn events(&self) -> Vec<Value> {
        let events = self.text().strip_suffix("data: [DONE]\n\n").unwrap_or_else(|| panic!("{}", self.text()));
        let events = events.split_terminator("\n\n").map(|event| event.trim_start_matches(": keep-alive\n"));
        let events = events.map(|event| event.strip_prefix("data: ").unwrap());
        events.map(|event| serde_json::from_str(event).unwrap()).collect()
    }
}

/// A response in flight. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct StreamingResponse {
    response: Response<Incoming>,
    _connection: JoinSet<()>,
}

impl StreamingResponse {
    pub(crate) fn status(&self) -> StatusCode {
        self.response.status()
    }

    pub(crate) fn headers(&self) -> &HeaderMap {
        self.response.headers()
    }

    /// The next chunk of the body, or `None` at its end.
    pub(crate) async fn part(&mut self) -> io::Result<Option<Bytes>> {
        while let Some(frame) = self.response.body_mut().frame().await {
            if let Ok(data) = frame.map_err(io::Error::other)?.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    pub(crate) async fn read_to_end(mut self) -> io::Result<Reply> {
        let mut body = Vec::new();
        while let Some(part) = self.part().await? {
            body.extend_from_slice(&part);
        }
        let (status, headers) = (self.response.status().as_u16(), self.response.headers().clone());
        Ok(Reply { status, headers, body: body.into() })
    }
}

/// Sends a request and returns when the response head arrives.
pub(crate) async fn open(url: &str, request: Request<Full<Bytes>>) -> io::Result<StreamingResponse> {
    let authority = url.strip_prefix("http://").unwrap();
    let stream = TcpStream::connect(authority).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    let mut task = JoinSet::new();
    // Connection errors surface through the request.
    task.spawn(async { _ = connection.await });
    let (mut head, body) = request.into_parts();
    head.headers.insert(HOST, authority.parse().unwrap());
    let response = sender.send_request(Request::from_parts(head, body)).await.map_err(io::Error::other)?;
    Ok(StreamingResponse { response, _connection: task })
}

/// A POST request with a JSON body.
pub(crate) fn json_request(route: &str, body: &Value) -> Request<Full<Bytes>> {
    let request = Request::builder().method(Method::POST).uri(route).header(CONTENT_TYPE, "application/json");
    request.body(Full::from(body.to_string())).unwrap()
}

pub(crate) async fn post(url: &str, route: &str, body: &Value) -> io::Result<Reply> {
    open(url, json_request(route, body)).await?.read_to_end().await
}

pub(crate) async fn get(url: &str, route: &str) -> io::Result<Reply> {
    open(url, Request::get(route).body(Full::default()).unwrap()).await?.read_to_end().await
}

/// A request without a body, with `key` as its bearer token unless that is empty.
pub(crate) async fn call_with_key(url: &str, method: Method, route: &str, key: &str) -> io::Result<Reply> {
    let request = Request::builder().method(method).uri(route);
    let request = if key.is_empty() { request } else { request.header("authorization", format!("Bearer {key}")) };
    open(url, request.body(Full::default()).unwrap()).await?.read_to_end().await
}
