//! Length-prefixed messages on a stream, with a size limit that the reader sets.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Maximum bytes allocated for a frame before its data arrives.
const MAX_PREALLOCATED: usize = 2_048;

/// A failure to read a frame.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The stream ended where a frame would start.
    #[error("the stream ended")]
    Ended,
    /// The announced length is above the reader's bound.
    #[error("frame size: found {found} bytes, allowed at most {limit}")]
    TooLong {
        /// The announced length.
        found: usize,
        /// The bound.
        limit: usize,
    },
    /// The stream broke, or ended inside a frame.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Writes `payload` with its length before it.
pub async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), payload: &[u8]) -> io::Result<()> {
    let mut framed = Vec::with_capacity(payload.len() + 4);
    put_frame(&mut framed, payload)?;
    stream.write_all(&framed).await
}

/// Appends `payload` to `bytes`, with its length before it.
pub fn put_frame(bytes: &mut Vec<u8>, payload: &[u8]) -> io::Result<()> {
    let length = u32::try_from(payload.len()).map_err(|_| io::Error::other("the frame exceeds 4 GiB"))?;
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(payload);
    Ok(())
}

/// Reads one frame of at most `limit` bytes. The buffer grows as data arrives, so a false length prefix cannot force a
/// large allocation.
pub async fn read_frame(stream: &mut (impl AsyncRead + Unpin), limit: usize) -> Result<Vec<u8>, FrameError> {
    let mut header = [0_u8; 4];
    if stream.read(&mut header[..1]).await? == 0 {
        return Err(FrameError::Ended);
    }
    stream.read_exact(&mut header[1..]).await?;
    let length = u32::from_le_bytes(header);
    let found = usize::try_from(length).unwrap_or(usize::MAX);
    if found > limit {
        return Err(FrameError::TooLong { found, limit });
    }
    let mut payload = Vec::with_capacity(found.min(MAX_PREALLOCATED));
    let mut rest = stream.take(u64::from(length));
    while payload.len() < found {
        if rest.read_buf(&mut payload).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_round_trip_and_the_end_is_reported() {
        let (mut a, mut b) = tokio::io::duplex(16);
        let sender = tokio::spawn(async move {
            for size in [0_usize, 1, 100] {
                write_frame(&mut a, &vec![7; size]).await.unwrap();
            }
        });
        for size in [0_usize, 1, 100] {
            assert_eq!(read_frame(&mut b, 100).await.unwrap(), vec![7; size]);
        }
        sender.await.unwrap();
        assert!(matches!(read_frame(&mut b, 100).await, Err(FrameError::Ended)));
    }

    #[tokio::test]
    async fn a_frame_above_the_bound_or_cut_short_is_refused() {
        let mut long: &[u8] = &[0xff, 0xff, 0xff, 0xff, 1, 2];
        assert!(matches!(read_frame(&mut long, 64).await, Err(FrameError::TooLong { limit: 64, .. })));
        for mut cut in [&[3, 0, 0][..], &[3, 0, 0, 0, 1, 2][..]] {
            assert!(matches!(read_frame(&mut cut, 64).await, Err(FrameError::Io(_))));
        }
    }
}
