//! Reads a client's request body within the limits on size, memory and time, and decompresses it.

use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, EXPECT};
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use seam_config::{GatewayConfig, format_size};
use tokio::time::{Instant, timeout};

use super::error::GatewayError;
use super::shares::{Claim, Exhausted};
use super::state::Gateway;
use super::uploads::Uploads;

/// How long the gateway keeps reading and discarding the body of a rejected request. It stops sooner if the client
/// sends nothing for `LINGER_PAUSE`.
const LINGER: Duration = Duration::from_secs(30);
const LINGER_PAUSE: Duration = Duration::from_secs(2);
/// Once an upload has taken this long, it must average [`MIN_BYTES_PER_SECOND`], so that a trickle cannot hold its
/// connection and its memory for ever.
const SLOW_UPLOAD_GRACE: Duration = Duration::from_secs(600);
const MIN_BYTES_PER_SECOND: u64 = 500;
/// A body is decompressed in steps of this many bytes.
const UNPACK_STEP: u64 = 256 << 10;
/// The maximum number of bytes that are preallocated for a body based on its `Content-Length`.
const MAX_PREALLOCATED: usize = 1 << 20;

/// Why a body was not read.
#[derive(Debug, PartialEq, Eq)]
enum BodyError {
    TooLarge,
    /// The memory limit for all bodies together is reached.
    NoMemory,
    /// The upload was among the slowest when memory or connections ran short.
    Shed,
    /// The client has sent nothing for `gateway.read_timeout`.
    Stalled,
    /// The upload has fallen below the minimum rate.
    TooSlow,
    Broken(String),
}

/// The memory that is reserved for one body, and the limit on the body's size.
struct Allowance {
    kib: Claim,
    max_bytes: usize,
}

impl Allowance {
    fn grow_to(&mut self, bytes: usize) -> Result<(), BodyError> {
        if bytes > self.max_bytes {
            return Err(BodyError::TooLarge);
        }
        self.kib.grow_to(bytes.div_ceil(1_024)).map_err(|Exhausted| BodyError::NoMemory)
    }
}

#[derive(Clone, Copy, Debug)]
enum Encoding {
    Gzip,
    Deflate,
}

/// Reads a body, and returns it with the claim on its memory. A compressed body is decompressed, and its
/// `Content-Encoding` header is removed.
pub(super) async fn read(
    gateway: &Gateway,
    client: u64,
    headers: &mut HeaderMap,
    body: Body,
) -> Result<(Bytes, Claim), GatewayError> {
    let max_bytes = gateway.configured(GatewayConfig::max_body);
    let max_pause = gateway.configured(GatewayConfig::read_timeout);
    let encoding = take_encoding(headers)?;
    let declared = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let read = async {
        if declared.is_some_and(|bytes| bytes > max_bytes) {
            return Err(BodyError::TooLarge);
        }
        let mut allowance = Allowance { kib: gateway.body_memory.claim(client), max_bytes };
        let body = collect(body, declared, &mut allowance, &gateway.uploads, max_pause).await?;
        if body.is_empty() {
            return Ok((body, allowance.kib));
        }
        let Some(encoding) = encoding else { return Ok((body, allowance.kib)) };
        let unpacked =
            tokio::task::spawn_blocking(move || Ok((unpack(encoding, &body, &mut allowance)?, allowance.kib)));
        unpacked.await.unwrap_or_else(|error| Err(BodyError::Broken(error.to_string())))
    };
    read.await.map_err(|error| explain(gateway, error))
}

/// Reserves memory for a body that the gateway has made itself.
pub(super) fn reserve(gateway: &Gateway, client: u64, bytes: usize) -> Result<Claim, GatewayError> {
    let mut allowance = Allowance { kib: gateway.body_memory.claim(client), max_bytes: usize::MAX };
    allowance.grow_to(bytes).map(|()| allowance.kib).map_err(|error| explain(gateway, error))
}

fn explain(gateway: &Gateway, error: BodyError) -> GatewayError {
    match error {
        BodyError::TooLarge => {
            let max = gateway.configured(GatewayConfig::max_body);
            let size = format_size(max as u64);
            let message =
                format!("the request body is larger than the limit of {max} bytes (gateway.max_body is {size})");
            GatewayError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message)
        }
        BodyError::NoMemory => {
            gateway.cores.metrics.dropped("gateway_bodies");
            let message = "the request bodies in flight exceed the memory limit; retry later, or add a gateway";
            GatewayError::new(StatusCode::SERVICE_UNAVAILABLE, "bodies_full", message).retry_later()
        }
        BodyError::Shed => {
            gateway.cores.metrics.dropped("gateway_uploads");
            let message = "the request body arrived too slowly while the gateway was overloaded; retry later";
            GatewayError::new(StatusCode::SERVICE_UNAVAILABLE, "bodies_full", message).retry_later()
        }
        BodyError::Stalled => {
            let seconds = gateway.configured(GatewayConfig::read_timeout).as_secs();
            let message = format!("no part of the request body arrived for {seconds} s (gateway.read_timeout)");
            GatewayError::new(StatusCode::REQUEST_TIMEOUT, "slow_body", message)
        }
        BodyError::TooSlow => {
            let message = format!("the request body arrived at less than {MIN_BYTES_PER_SECOND} bytes per second");
            GatewayError::new(StatusCode::REQUEST_TIMEOUT, "slow_body", message)
        }
        BodyError::Broken(why) => GatewayError::new(StatusCode::BAD_REQUEST, "broken_body", why),
    }
}

fn take_encoding(headers: &mut HeaderMap) -> Result<Option<Encoding>, GatewayError> {
    if !headers.contains_key(CONTENT_ENCODING) {
        return Ok(None);
    }
    let names = headers.get_all(CONTENT_ENCODING).iter().map(|name| String::from_utf8_lossy(name.as_bytes()));
    let found: String = names.collect::<Vec<_>>().join(", ").trim().to_ascii_lowercase().chars().take(80).collect();
    headers.remove(CONTENT_ENCODING);
    match found.as_str() {
        "" | "identity" => Ok(None),
        "gzip" | "x-gzip" => Ok(Some(Encoding::Gzip)),
        "deflate" => Ok(Some(Encoding::Deflate)),
        _ => {
            let message = format!("content-encoding: found {found:?}, allowed gzip, deflate or none");
            let error = GatewayError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_encoding", message);
            Err(error.in_param(Some("content-encoding")))
        }
    }
}

/// Collects a body into one buffer. Each frame is dropped once it is copied, so that no data is stored twice and the
/// connection can reuse its buffer. Memory is charged as the data arrives, and not for the declared length, because a
/// client could declare a large body and never send it.
async fn collect(
    mut body: Body,
    declared: Option<usize>,
    allowance: &mut Allowance,
    uploads: &Uploads,
    max_pause: Duration,
) -> Result<Bytes, BodyError> {
    let mut all = Vec::new();
    let upload = uploads.begin();
    let began = Instant::now();
    loop {
        let next = upload.unless_shed(timeout(max_pause, body.frame())).await.ok_or(BodyError::Shed)?;
        let Some(frame) = next.map_err(|_| BodyError::Stalled)? else { break };
        let frame = frame.map_err(|error| BodyError::Broken(format!("reading the body failed: {error}")))?;
        let Ok(piece) = frame.into_data() else { continue };
        uploads.shed_if_short(allowance.kib.pool().free());
        allowance.grow_to(all.len() + piece.len())?;
        if all.is_empty() && body.is_end_stream() {
            return Ok(piece);
        }
        upload.record_size(allowance.kib.amount());
        let earned = Duration::from_secs((all.len() + piece.len()) as u64 / MIN_BYTES_PER_SECOND);
        if began.elapsed() > SLOW_UPLOAD_GRACE.max(max_pause).max(earned) {
            return Err(BodyError::TooSlow);
        }
        // If preallocation fails, the buffer grows as data arrives.
        let _ = all.try_reserve_exact(declared.unwrap_or(0).min(MAX_PREALLOCATED).saturating_sub(all.len()));
        all.extend_from_slice(&piece);
    }
    all.shrink_to_fit();
    Ok(all.into())
}

fn unpack(encoding: Encoding, packed: &[u8], allowance: &mut Allowance) -> Result<Bytes, BodyError> {
    let (name, mut reader): (_, Box<dyn Read>) = match encoding {
        Encoding::Gzip => ("gzip", Box::new(MultiGzDecoder::new(packed))),
        Encoding::Deflate => ("deflate", Box::new(ZlibDecoder::new(packed))),
    };
    let broken = |error| BodyError::Broken(format!("content-encoding is {name}, but decompression failed: {error}"));
    let mut all = Vec::new();
    while reader.by_ref().take(UNPACK_STEP).read_to_end(&mut all).map_err(broken)? > 0 {
        allowance.grow_to(all.len())?;
    }
    all.shrink_to_fit();
    Ok(all.into())
}

/// Wraps a request so that its body is drained even if the request is rejected (lingering close). Most clients read the
/// response only after they have sent everything; closing earlier would reset the connection and lose the response.
pub(super) fn lingering(request: Request<Incoming>) -> Request {
    let is_sending = !request.headers().contains_key(EXPECT);
    request.map(|body| Body::new(Lingering { body: Some(body), is_sending }))
}

struct Lingering {
    body: Option<Incoming>,
    /// Whether the client is sending the body. False while it waits for `100 Continue`, and after the body has ended.
    is_sending: bool,
}

impl hyper::body::Body for Lingering {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let polled = self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(context));
        self.is_sending = !matches!(polled, Poll::Ready(None | Some(Err(_))));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

impl Drop for Lingering {
    fn drop(&mut self) {
        if let Some(mut body) = self.body.take().filter(|body| self.is_sending && !body.is_end_stream())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(timeout(LINGER, async move {
                while let Ok(Some(Ok(_))) = timeout(LINGER_PAUSE, body.frame()).await {}
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::pin;

    use flate2::Compression;
    use flate2::read::{GzEncoder, ZlibEncoder};
    use futures_util::{FutureExt as _, StreamExt as _, stream};

    use super::*;
    use crate::gateway::shares::Pool;

    const MAX: usize = 1 << 20;
    const PAUSE: Duration = Duration::from_secs(60);

    fn in_pieces(pieces: Vec<Bytes>) -> Body {
        Body::from_stream(stream::iter(pieces.into_iter().map(Ok::<_, Infallible>)))
    }

    fn allowance(kib: usize) -> Allowance {
        Allowance { kib: Pool::new(kib).claim(0), max_bytes: MAX }
    }

    #[tokio::test]
    async fn a_stalled_upload_is_charged_what_it_sent_and_is_shed_for_a_new_request() {
        let memory = Pool::new(1_024);
        let uploads = Uploads::new(1_024, 100);
        let [mut first, mut second] = [(); 2].map(|()| Allowance { kib: memory.claim(0), max_bytes: MAX });
        let sent = stream::iter([Ok::<_, Infallible>(Bytes::from(vec![0; 800 << 10]))]);
        let mut stalled =
            pin!(collect(Body::from_stream(sent.chain(stream::pending())), Some(MAX), &mut first, &uploads, PAUSE));
        assert_eq!((stalled.as_mut().now_or_never(), memory.free()), (None, 224));
        assert_eq!(collect("new".into(), Some(3), &mut second, &uploads, PAUSE).await.unwrap(), "new");
        assert_eq!(stalled.await, Err(BodyError::Shed));
    }

    #[tokio::test]
    async fn a_body_is_collected_whatever_length_was_declared() {
        let uploads = Uploads::new(0, 100);
        for declared in [None, Some(2), Some(5), Some(100)] {
            let body = in_pieces(["", "ab", "c", "de"].map(Bytes::from).into());
            assert_eq!(
                collect(body, declared, &mut allowance(8), &uploads, PAUSE).await.unwrap(),
                "abcde",
                "{declared:?}"
            );
        }
        let one = Bytes::from(vec![7; 100]);
        let collected = collect(one.clone().into(), Some(100), &mut allowance(1), &uploads, PAUSE).await.unwrap();
        assert_eq!(collected.as_ptr(), one.as_ptr(), "a single frame must not be copied");
        for (kib, error) in [(2_048, BodyError::TooLarge), (1_023, BodyError::NoMemory)] {
            let long = in_pieces(vec![vec![0; MAX].into(), "x".into()]);
            assert_eq!(collect(long, None, &mut allowance(kib), &uploads, PAUSE).await, Err(error));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_may_take_long_unless_it_stalls_or_trickles() {
        let uploads = Uploads::new(0, 100);
        for (pieces, bytes, pause_s, expected) in [
            (65, 10_000, 1, Ok(650_000)),
            (20, 30_000, 59, Ok(600_000)),
            (10, 1, 59, Ok(10)),
            (2, 100_000, 61, Err(BodyError::Stalled)),
            (20, 1, 59, Err(BodyError::TooSlow)),
            (20, 0, 59, Err(BodyError::TooSlow)),
        ] {
            let body = Body::from_stream(stream::iter(0..pieces).then(move |_| async move {
                tokio::time::sleep(Duration::from_secs(pause_s)).await;
                Ok::<_, Infallible>(vec![0; bytes])
            }));
            let collected = collect(body, None, &mut allowance(2_048), &uploads, PAUSE).await;
            assert_eq!(collected.map(|body| body.len()), expected, "{bytes} bytes every {pause_s} s");
        }
    }

    #[test]
    fn a_body_is_unpacked_up_to_the_limit() {
        let pack = |encoding, plain: &[u8]| {
            let mut packed = Vec::new();
            match encoding {
                Encoding::Gzip => GzEncoder::new(plain, Compression::fast()).read_to_end(&mut packed).unwrap(),
                Encoding::Deflate => ZlibEncoder::new(plain, Compression::fast()).read_to_end(&mut packed).unwrap(),
            };
            packed
        };
        for encoding in [Encoding::Gzip, Encoding::Deflate] {
            let unpacked = |packed: &[u8]| unpack(encoding, packed, &mut allowance(2_048)).map(|body| body.len());
            assert_eq!(unpacked(&pack(encoding, &vec![7; MAX])), Ok(MAX));
            assert_eq!(unpacked(&pack(encoding, &vec![7; MAX + 1])), Err(BodyError::TooLarge));
            assert!(matches!(unpacked(b"{\"not\": \"packed at all\"}"), Err(BodyError::Broken(_))));
        }
    }
}
