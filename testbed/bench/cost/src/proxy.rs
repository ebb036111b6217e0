//! The baseline: a proxy that forwards both legs of a request to vLLM, and parses and chooses nothing.

use std::net::Ipv4Addr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::net::TcpListener;

use crate::Result;
use crate::pool::{Connection, Pool};

/// Replaces the closing brace of the client's body. Engines take the last value of a repeated field.
const PREFILL_FIELDS: &[u8] = br#","stream":false,"max_tokens":1,"kv_transfer_params":{"do_remote_decode":true}}"#;
const KV_FIELD: &[u8] = br#""kv_transfer_params":"#;

/// The ports of the proxy and of its engines.
#[derive(Deserialize)]
pub struct Options {
    port: u16,
    /// Without it, the decode engine gets the request as it is.
    prefill: Option<u16>,
    decode: u16,
}

pub async fn run(options: Options) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await?;
    let prefill = options.prefill.map(Pool::new);
    let decode = Pool::new(options.decode);
    let service = service_fn(move |request| forward(request, prefill.clone(), decode.clone()));
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        // An error closes the connection, which the load generator reports.
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
    }
}

async fn forward(request: Request<Incoming>, prefill: Option<Pool>, decode: Pool) -> Result<Response<Relay>> {
    let mut body = request.into_body().collect().await?.to_bytes();
    if let Some(prefill) = prefill {
        body = send_prefill_leg(&body, &prefill).await?;
    }
    let (response, connection) = decode.post(body).await?;
    Ok(response.map(|body| Relay { body, pool: decode, connection: Some(connection) }))
}

/// Returns the body of the decode leg.
async fn send_prefill_leg(body: &[u8], prefill: &Pool) -> Result<Bytes> {
    let fields = body.strip_suffix(b"}").ok_or("the body is not a JSON object")?;

    let (response, connection) = prefill.post([fields, PREFILL_FIELDS].concat().into()).await?;
    let response = response.into_body().collect().await?.to_bytes();
    prefill.release(connection);
    // This is the response's last field, so the response's closing brace also closes the new body.
    let start = response.windows(KV_FIELD.len()).rposition(|window| window == KV_FIELD);
    let kv = start.and_then(|start| response.get(start..)).ok_or("the prefill engine returned no KV")?;
    Ok([fields, b",", kv].concat().into())
}

/// The decode engine's response, which releases its connection when it ends.
struct Relay {
    body: Incoming,
    pool: Pool,
    connection: Option<Connection>,
}

impl Body for Relay {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if (frame.is_none() || self.body.is_end_stream())
            && let Some(connection) = self.connection.take()
        {
            self.pool.release(connection);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
