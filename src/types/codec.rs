//! Binary encodings. Messages with a fixed layout use size-limited bincode with a version byte.
//! Everything that may evolve uses MessagePack with field names ([`append_named`]).
//!
//! bincode is unmaintained, so new messages do not use it. A bincode message is one version byte followed by the value.
//! Its type sets its maximum size ([`Wire::LIMIT`]); a longer message is refused before decoding, and trailing bytes
//! are an error. Even a forged length field never causes an allocation of more than eight times the message's size (one
//! MiB for lists of small messages).

mod blob;
mod json;
mod named;
mod packet;
mod whole;

use bincode::BorrowDecode;
use bincode::de::BorrowDecoder;
use bincode::error::DecodeError;
use bincode::serde::BorrowCompat;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use blob::Blob;
pub use json::{named_to_json, skipped_fields};
pub use named::{append_named, append_plain, append_readable, decode_named, write_named};
pub use packet::{PacketCodec, PacketReader};
pub use whole::normalize_integers;
pub use whole::parse_integer;

/// The version of the bincode formats; the first byte of every such message.
pub const VERSION: u8 = 1;

/// A bincode message type.
pub trait Wire: Serialize + DeserializeOwned {
    /// The message's name in errors.
    const NAME: &'static str;
    /// The maximum size in bytes, including the version byte; at most [`MAX_LIMIT`].
    const LIMIT: usize;
}

/// The maximum size of any bincode message, in bytes.
pub const MAX_LIMIT: usize = 2 * 1024 * 1024;

/// An encoding or decoding error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The input is empty.
    #[error("{what}: empty")]
    Empty {
        /// The message's name.
        what: &'static str,
    },
    /// The version byte is not supported.
    #[error("{what}: version {found}, this program supports version {VERSION}")]
    Version {
        /// The message's name.
        what: &'static str,
        /// The version byte.
        found: u8,
    },
    /// The message exceeds its size limit.
    #[error("{what}: {found} bytes, at most {limit} are allowed")]
    TooLong {
        /// The message's name.
        what: &'static str,
        /// The size in bytes.
        found: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// Bytes remain after the value.
    #[error("{what}: {extra} bytes left over")]
    Trailing {
        /// The message's name.
        what: &'static str,
        /// The number of trailing bytes.
        extra: usize,
    },
    /// The bytes are not a valid value, or the value cannot be encoded.
    #[error("{what}: {detail}")]
    Malformed {
        /// The message's name.
        what: &'static str,
        /// The cause.
        detail: String,
    },
}

/// Encodes `value`, with the version byte.
///
/// # Errors
/// The value exceeds its limit or cannot be encoded.
pub fn encode<T: Wire>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = vec![VERSION];
    bincode::serde::encode_into_std_write(value, &mut bytes, CONFIG)
        .map_err(|error| CodecError::Malformed { what: T::NAME, detail: error.to_string() })?;
    if bytes.len() > limit_of::<T>() {
        return Err(CodecError::TooLong { what: T::NAME, found: bytes.len(), limit: limit_of::<T>() });
    }
    Ok(bytes)
}

/// Decodes a message that fills all of `bytes`.
///
/// # Errors
/// The message is too long, has another version, is malformed, or has trailing bytes.
pub fn decode<T: Wire>(bytes: &[u8]) -> Result<T, CodecError> {
    if bytes.len() > limit_of::<T>() {
        return Err(CodecError::TooLong { what: T::NAME, found: bytes.len(), limit: limit_of::<T>() });
    }
    let value = match bytes.split_first() {
        None => return Err(CodecError::Empty { what: T::NAME }),
        Some((&VERSION, value)) => value,
        Some((&found, _)) => return Err(CodecError::Version { what: T::NAME, found }),
    };
    decode_exact(T::NAME, value)
}

fn decode_exact<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    let (value, read) = decode_prefix(bytes).map_err(|detail| CodecError::Malformed { what, detail })?;
    match bytes.len().saturating_sub(read) {
        0 => Ok(value),
        extra => Err(CodecError::Trailing { what, extra }),
    }
}

const CONFIG: bincode::config::Configuration = bincode::config::standard();

fn limit_of<T: Wire>() -> usize {
    T::LIMIT.min(MAX_LIMIT)
}

/// Decodes one value from the front of `bytes`, and returns it with its length.
///
/// The decoder's allocation limit is eight times the input's size. That factor is needed because bincode counts eight
/// bytes against the limit for each number, even for a number that is encoded in one byte. A string counts only its own
/// length.
fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), String> {
    let allowed = bytes.len().saturating_mul(8).max(MIN_ALLOCATION_LIMIT);
    let spent = MAX_ALLOCATION_LIMIT.checked_sub(allowed);
    let spent = spent.ok_or_else(|| format!("{} bytes exceed the maximum message size", bytes.len()))?;
    match bincode::borrow_decode_from_slice_with_context(bytes, CONFIG.with_limit::<MAX_ALLOCATION_LIMIT>(), spent) {
        Ok((Bounded(value), read)) => Ok((value, read)),
        Err(error) => Err(error.to_string()),
    }
}

/// The allocation limit for decoding a message is at least this many bytes.
const MIN_ALLOCATION_LIMIT: usize = 1024;
/// The allocation limit for decoding a message is at most this many bytes.
const MAX_ALLOCATION_LIMIT: usize = 1 << 30;

/// Gives bincode an allocation limit that is chosen at run time. bincode's own limit is a const parameter, so each
/// distinct value would compile all decoders again. The const limit is therefore fixed at a large value. Before
/// decoding, this wrapper uses up enough of it that only the desired amount remains.
struct Bounded<T>(T);

impl<'de, T: DeserializeOwned> BorrowDecode<'de, usize> for Bounded<T> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = usize>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let spent = *decoder.context();
        decoder.claim_bytes_read(spent)?;
        BorrowCompat::borrow_decode(decoder).map(|BorrowCompat(value)| Self(value))
    }
}

#[cfg(test)]
mod tests;
