//! Helpers for request/response exchanges on QUIC streams, and the mapping of stream errors to path errors.

use std::ops::{Deref, DerefMut};

use seam_types::codec::{self, Wire};
use seam_types::model::NodeName;

use super::PathError;
use crate::net::frame::{FrameError, read_frame, write_frame};
use crate::net::{Connection, ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};

/// Reset code: the operation was cancelled, and none of its bytes can still land.
pub(super) const CODE_CANCELLED: VarInt = VarInt::from_u32(1);
/// Reset code: the stream did not carry a valid request.
pub(super) const CODE_MALFORMED: VarInt = VarInt::from_u32(2);
/// Reset code: no more data is wanted; the response says why.
pub(super) const CODE_RESPONDED: VarInt = VarInt::from_u32(3);
/// Reset code: the operation was aborted while a library was still writing its bytes.
pub(super) const CODE_UNFINISHED: VarInt = VarInt::from_u32(4);

/// A send stream that is reset if dropped before the peer's final response, so that the peer never mistakes a truncated
/// stream for a complete one.
pub(super) struct Outgoing {
    stream: SendStream,
    /// The peer's final response has arrived.
    pub(super) has_response: bool,
    /// The error code with which the stream is reset.
    pub(super) code: VarInt,
}

impl Outgoing {
    /// Finishes the stream.
    pub(super) fn done(&mut self) {
        // Fails only if the peer has stopped the stream; its response says why.
        let _ = self.stream.finish();
    }
}

impl Deref for Outgoing {
    type Target = SendStream;
    fn deref(&self) -> &SendStream {
        &self.stream
    }
}

impl DerefMut for Outgoing {
    fn deref_mut(&mut self) -> &mut SendStream {
        &mut self.stream
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        if !self.has_response {
            // Fails only if there is nothing left to reset.
            let _ = self.stream.reset(self.code);
        }
    }
}

/// Opens a bidirectional stream.
pub(super) async fn open(peer: &NodeName, connection: &Connection) -> Result<(Outgoing, RecvStream), PathError> {
    let (out, incoming) = connection.quinn().open_bi().await.map_err(|error| connection_error(peer, error))?;
    Ok((Outgoing { stream: out, has_response: false, code: CODE_CANCELLED }, incoming))
}

/// Sends one message.
pub(super) async fn send_message(peer: &NodeName, out: &mut SendStream, message: &impl Wire) -> Result<(), PathError> {
    let message = codec::encode(message).map_err(|error| PathError::Local(error.to_string()))?;
    write_frame(out, &message).await.map_err(|error| gone(peer, error.to_string()))
}

/// Receives one message.
pub(super) async fn read_message<M: Wire>(peer: &NodeName, incoming: &mut RecvStream) -> Result<M, PathError> {
    let frame = read_frame(incoming, M::LIMIT).await.map_err(|error| match error {
        FrameError::Ended => gone(peer, "the peer ended the stream without a response".to_owned()),
        other => gone(peer, other.to_string()),
    })?;
    codec::decode(&frame).map_err(|error| gone(peer, format!("invalid response: {error}")))
}

pub(super) fn gone(peer: &NodeName, detail: String) -> PathError {
    PathError::PeerGone { peer: peer.clone(), detail }
}

pub(super) fn connection_error(peer: &NodeName, error: ConnectionError) -> PathError {
    match error {
        ConnectionError::LocallyClosed => PathError::Local("the rail is closed".to_owned()),
        other => gone(peer, other.to_string()),
    }
}

pub(super) fn write_error(peer: &NodeName, error: WriteError) -> PathError {
    match error {
        WriteError::ConnectionLost(error) => connection_error(peer, error),
        other => gone(peer, other.to_string()),
    }
}

pub(super) fn read_error(peer: &NodeName, error: ReadError) -> PathError {
    match error {
        ReadError::ConnectionLost(error) => connection_error(peer, error),
        other => gone(peer, other.to_string()),
    }
}
