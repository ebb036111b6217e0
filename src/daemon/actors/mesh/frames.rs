//! Framing of mesh requests on QUIC streams: one kind byte, then length-prefixed messages, each with a size limit and a
//! timeout.

use std::net::SocketAddr;
use std::time::Duration;

use seam_cores::mesh::{MAX_NAMED_SYNC, MAX_SYNC, first};
use seam_io::net::frame::{FrameError, put_frame, read_frame, write_frame};
use seam_types::codec::{self, Wire};
use seam_types::model::{Generation, LeaseCall, LeaseCallReply, LeaseReply, NodeName};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Timeout for one message.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A stream's purpose, sent as its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Hello = 1,
    /// An exchange in the positional form, which the last release opens after a named one has failed.
    Sync = 2,
    Lease = 3,
    /// See [`super::requests`].
    Json = 4,
    /// Like [`Sync`](Self::Sync), but the messages are encoded with field names.
    Named = 5,
    /// See [`super::shared_stream`].
    SharedStream = 6,
}

impl Kind {
    pub(super) fn from_byte(byte: u8) -> Option<Self> {
        let all = [Self::Hello, Self::Sync, Self::Lease, Self::Json, Self::Named, Self::SharedStream];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// The request that a starting node sends to its seeds, and to any process that has its name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Hello {
    /// The node name to look up.
    pub(super) name: NodeName,
}

/// The response to [`Hello`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct HelloReply {
    /// The latest known generation of that name, and its address.
    pub(super) known: Option<(Generation, SocketAddr)>,
    /// The responder's clock, in milliseconds since the Unix epoch.
    pub(super) wall_ms: u64,
    /// The responder's uptime, in milliseconds.
    pub(super) age_ms: u64,
}

impl Wire for Hello {
    const NAME: &'static str = "hello";
    const LIMIT: usize = 128;
}

impl Wire for HelloReply {
    const NAME: &'static str = "hello answer";
    const LIMIT: usize = 128;
}

/// The size limit of an exchange message, in bytes.
pub(super) fn sync_limit(kind: Kind) -> usize {
    if kind == Kind::Named { MAX_NAMED_SYNC } else { MAX_SYNC }
}

/// Writes a request's kind and first message in one write.
pub(super) async fn write_request(
    stream: &mut (impl AsyncWrite + Unpin),
    kind: Kind,
    message: &[u8],
) -> Result<(), StreamError> {
    stream.write_all(&encode_request(kind, message)?).await.map_err(StreamError::broken)
}

/// Encodes a request's kind and first message.
pub(super) fn encode_request(kind: Kind, message: &[u8]) -> Result<Vec<u8>, StreamError> {
    let mut bytes = Vec::with_capacity(message.len() + 5);
    bytes.push(kind as u8);
    put_frame(&mut bytes, message).map_err(StreamError::broken)?;
    Ok(bytes)
}

pub(super) async fn read_kind(stream: &mut (impl AsyncRead + Unpin)) -> Result<Kind, StreamError> {
    let byte = with_timeout(async { stream.read_u8().await.map_err(StreamError::broken) }).await?;
    Kind::from_byte(byte).ok_or_else(|| StreamError(format!("request of unknown kind {byte}")))
}

pub(super) async fn write_message(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), StreamError> {
    with_timeout(async { write_frame(stream, bytes).await.map_err(StreamError::broken) }).await
}

pub(super) async fn read_bytes(stream: &mut (impl AsyncRead + Unpin), limit: usize) -> Result<Vec<u8>, StreamError> {
    with_timeout(async { read_frame(stream, limit).await.map_err(StreamError::broken) }).await
}

/// As [`read_bytes`], but returns `None` at the end of the stream.
pub(super) async fn read_bytes_or_end(
    stream: &mut (impl AsyncRead + Unpin),
    limit: usize,
) -> Result<Option<Vec<u8>>, StreamError> {
    with_timeout(async {
        match read_frame(stream, limit).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(FrameError::Ended) => Ok(None),
            Err(error) => Err(StreamError::broken(error)),
        }
    })
    .await
}

pub(super) async fn read_message<T: Wire>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T, StreamError> {
    codec::decode(&read_bytes(stream, T::LIMIT).await?).map_err(StreamError::broken)
}

/// Encodes a lease call as a request, and returns it with the call's size. An overlong request ID is shortened in the
/// first frame and sent in full in a second one.
pub(super) fn lease_call(call: &LeaseCall) -> Result<(Vec<u8>, usize), StreamError> {
    let message = codec::encode(&first::Call::from(call.clone())).map_err(StreamError::broken)?;
    let mut bytes = encode_request(Kind::Lease, &message)?;
    if let LeaseCall::Ask(ask) = call
        && ask.request_id.as_str().len() > first::MAX_REQUEST
    {
        put_frame(&mut bytes, ask.request_id.as_str().as_bytes()).map_err(StreamError::broken)?;
    }
    Ok((bytes, message.len()))
}

/// Reads a [`lease_call`] whose kind byte has already been read. Returns it with its size.
pub(super) async fn read_call(stream: &mut (impl AsyncRead + Unpin)) -> Result<(LeaseCall, usize), StreamError> {
    let bytes = read_bytes(stream, first::Call::LIMIT).await?;
    let mut call = LeaseCall::from(codec::decode::<first::Call>(&bytes).map_err(StreamError::broken)?);
    if let LeaseCall::Ask(ask) = &mut call
        && ask.request_id.as_str().len() == first::MAX_REQUEST
        && let Some(name) = read_bytes_or_end(stream, first::Call::LIMIT).await?
    {
        let name = String::from_utf8(name).map_err(StreamError::broken)?;
        ask.request_id = name.parse().map_err(StreamError::broken)?;
    }
    Ok((call, bytes.len()))
}

/// Validates a reply from `node`. A granted lease must belong to that node and have the requested size. If the reply
/// quotes a time per token, that time must be finite and not negative.
pub(super) fn check_reply(node: &NodeName, call: &LeaseCall, reply: &LeaseCallReply) -> Result<(), StreamError> {
    let (LeaseCall::Ask(ask), LeaseCallReply::Lease(reply)) = (call, reply) else { return Ok(()) };
    let quote = match reply {
        LeaseReply::Granted { lease, .. } if lease.id.node != *node => {
            return Err(StreamError(format!("lease.id: found {}, allowed only a lease of {node}", lease.id)));
        }
        LeaseReply::Granted { lease, .. } if lease.kv_bytes != ask.kv_bytes => {
            let found = lease.kv_bytes;
            let allowed = ask.kv_bytes;
            return Err(StreamError(format!("lease.kv_bytes: found {found}, allowed {allowed}, as requested")));
        }
        LeaseReply::Granted { quote, .. } => Some(quote),
        LeaseReply::Refused { quote, .. } => quote.as_ref(),
    };
    match quote.and_then(|quote| quote.token_time_ms).filter(|ms| !(ms.is_finite() && *ms >= 0.0)) {
        Some(found) => Err(StreamError(format!("quote.token_time_ms: found {found}, allowed a finite number >= 0"))),
        None => Ok(()),
    }
}

/// A failed request on a stream.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct StreamError(pub(super) String);

impl StreamError {
    pub(super) fn broken(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

/// Fails `future` after [`MESSAGE_TIMEOUT`].
pub(super) async fn with_timeout<T>(future: impl Future<Output = Result<T, StreamError>>) -> Result<T, StreamError> {
    tokio::time::timeout(MESSAGE_TIMEOUT, future).await.unwrap_or_else(|_| Err(StreamError("timeout".to_owned())))
}

#[cfg(test)]
mod tests {
    use seam_cores::mesh::first::{Call, CallReply};
    use seam_types::model::{Extent, Lease, LeaseAsk, LeaseId, LeaseRefusal, Quote};

    use super::*;

    fn lease_id() -> LeaseId {
        "d0.5.7".parse().unwrap()
    }

    #[test]
    fn wire_format_of_every_message_is_stable() {
        let node = |text: &str| NodeName::new(text).unwrap();
        let golden = |bytes: Result<Vec<u8>, codec::CodecError>, expected: &[&[u8]]| {
            assert_eq!(bytes.unwrap(), expected.concat());
        };
        golden(codec::encode(&Hello { name: node("d0") }), &[&[1, 2], b"d0"]);
        let known = Some((5, SocketAddr::from(([10, 0, 0, 1], 7))));
        golden(
            codec::encode(&HelloReply { known, wall_ms: 300, age_ms: 8 }),
            &[&[1, 1, 5, 0, 10, 0, 0, 1, 7, 251, 44, 1, 8]],
        );
        golden(codec::encode(&HelloReply { known: None, wall_ms: 9, age_ms: 0 }), &[&[1, 0, 9, 0]]);

        let ask = LeaseAsk {
            holder: node("p0"),
            holder_generation: 4,
            ask: 3,
            request_id: "r".parse().unwrap(),
            kv_bytes: 300,
            ttl_ms: 250,
            model: None,
        };
        golden(
            codec::encode(&Call::from(LeaseCall::Ask(ask))),
            &[&[1, 0, 2], b"p0", &[4, 3, 1], b"r", &[251, 44, 1, 250, 0]],
        );
        golden(codec::encode(&Call::Release(lease_id())), &[&[1, 1, 6], b"d0.5.7"]);
        let renew = LeaseCall::Renew { lease: lease_id(), ttl_ms: 1 };
        golden(codec::encode(&Call::from(renew)), &[&[1, 2, 6], b"d0.5.7", &[1]]);
        golden(codec::encode(&Call::GiveUp(lease_id())), &[&[1, 3, 6], b"d0.5.7"]);

        golden(codec::encode(&CallReply::Changed(true)), &[&[1, 1, 1]]);
        let refused = LeaseReply::Refused { refusal: LeaseRefusal::KvBytes, quote: None };
        golden(codec::encode(&CallReply::from(LeaseCallReply::Lease(refused))), &[&[1, 0, 1, 1, 0]]);
        let quote = Quote {
            revision: 9,
            active_sessions: 1,
            max_sessions: 2,
            kv_bytes_free: 3,
            inbound_bytes: 4,
            token_time_ms: None,
        };
        let extents = vec![Extent { offset: 0, bytes: 9 }];
        let lease = Lease { id: lease_id(), kv_bytes: 8, extents, ttl_ms: 7 };
        golden(
            codec::encode(&CallReply::from(LeaseCallReply::Lease(LeaseReply::Granted { lease, quote }))),
            &[&[1, 0, 0, 6], b"d0.5.7", &[8, 1, 0, 9, 7, 9, 1, 2, 3, 4, 0]],
        );
    }

    #[test]
    fn invalid_lease_reply_is_refused_with_the_offending_value() {
        let node = NodeName::new("d0").unwrap();
        let ask = LeaseCall::Ask(LeaseAsk {
            holder: NodeName::new("p0").unwrap(),
            holder_generation: 4,
            ask: 3,
            request_id: "r".parse().unwrap(),
            kv_bytes: 8,
            ttl_ms: 250,
            model: None,
        });
        let quote = |token_time_ms| Quote {
            revision: 9,
            active_sessions: 1,
            max_sessions: 2,
            kv_bytes_free: 3,
            inbound_bytes: 4,
            token_time_ms,
        };
        let granted = |id: &str, kv_bytes, token_time_ms| {
            let lease = Lease { id: id.parse().unwrap(), kv_bytes, extents: Vec::new(), ttl_ms: 7 };
            LeaseCallReply::Lease(LeaseReply::Granted { lease, quote: quote(token_time_ms) })
        };
        let refused = |quote| LeaseCallReply::Lease(LeaseReply::Refused { refusal: LeaseRefusal::Sessions, quote });
        let fine = [
            granted("d0.5.7", 8, None),
            granted("d0.5.7", 8, Some(0.0)),
            refused(None),
            refused(Some(quote(Some(3.5)))),
            LeaseCallReply::Changed(true),
        ];
        for reply in fine {
            check_reply(&node, &ask, &reply).unwrap();
        }
        let wrong = [
            (granted("d0.5.7", 8, Some(f64::NAN)), "quote.token_time_ms: found NaN"),
            (granted("d0.5.7", 8, Some(f64::INFINITY)), "quote.token_time_ms: found inf"),
            (refused(Some(quote(Some(-1.0)))), "quote.token_time_ms: found -1"),
            (granted("d1.5.7", 8, None), "lease.id: found d1.5.7"),
            (granted("d0.5.7", 9, None), "lease.kv_bytes: found 9, allowed 8"),
        ];
        for (reply, expected) in wrong {
            let error = check_reply(&node, &ask, &reply).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn a_long_request_id_follows_in_a_second_frame() {
        let ask = |name: &str| {
            LeaseCall::Ask(LeaseAsk {
                holder: NodeName::new("p0").unwrap(),
                holder_generation: 4,
                ask: 3,
                request_id: name.parse().unwrap(),
                kv_bytes: 8,
                ttl_ms: 250,
                model: None,
            })
        };
        for length in [1, 127, 128, 129, 256] {
            let call = ask(&"[".repeat(length));
            let (sent, _) = lease_call(&call).unwrap();
            let mut stream = &sent[..];
            assert_eq!(read_kind(&mut stream).await.unwrap(), Kind::Lease);

            let mut rest = stream;
            let LeaseCall::Ask(read) = read_message::<Call>(&mut rest).await.unwrap().into() else { panic!() };
            assert_eq!(read.request_id.as_str().len(), length.min(128));
            assert_eq!(rest.is_empty(), length <= 128);

            assert_eq!(read_call(&mut stream).await.unwrap().0, call);
        }
        let encoded = |name: &str| codec::encode(&Call::from(ask(name))).unwrap();
        assert_ne!(encoded(&format!("{}a", "[".repeat(200))), encoded(&format!("{}b", "[".repeat(200))));
    }

    #[tokio::test]
    async fn unknown_kind_or_oversized_message_is_refused() {
        let mut unknown: &[u8] = &[9];
        assert!(read_kind(&mut unknown).await.unwrap_err().to_string().contains("unknown kind 9"));
        let mut request = Vec::new();
        write_request(&mut request, Kind::Hello, &[0; 200]).await.unwrap();
        let mut stream = &request[..];
        assert_eq!(read_kind(&mut stream).await.unwrap(), Kind::Hello);
        assert!(read_message::<Hello>(&mut stream).await.is_err());
    }
}
