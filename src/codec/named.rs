//! Values whose fields and variants have names: `MessagePack`, for whatever versions tell each other that
//! are not the same. Fields that a reader does not know are skipped, and `#[serde(default)]` gives those that
//! it lacks.

#[cfg(feature = "agent")]
use erased_serde::Deserializer as Erased;
use rmp_serde::decode::ReadRefReader;
use serde::{Deserialize, Serialize};

use super::CodecError;

/// How deep values may nest, those that are skipped included: more than any does, and no danger to a small stack.
const MAX_DEPTH: usize = 64;

/// Appends the bytes of `value`. Nothing is appended on an error.
///
/// # Errors
/// It holds something that has no form in bytes.
pub fn append_named<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    bytes: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let before = bytes.len();
    value.serialize(&mut rmp_serde::Serializer::new(&mut *bytes).with_struct_map()).map_err(|error| {
        bytes.truncate(before);
        CodecError::Malformed { what, detail: error.to_string() }
    })
}

/// Appends the bytes of `value` without names, for what is only compared with what the same build writes.
///
/// # Errors
/// It holds something that has no form in bytes.
#[cfg(feature = "agent")]
pub fn append_plain<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    bytes: &mut Vec<u8>,
) -> Result<(), CodecError> {
    value
        .serialize(&mut rmp_serde::Serializer::new(bytes))
        .map_err(|error| CodecError::Malformed { what, detail: error.to_string() })
}

/// Appends the bytes of `value` with names, and as people read it: an address as a text, say.
///
/// # Errors
/// It holds something that has no form in bytes.
#[cfg(feature = "agent")]
pub fn append_readable<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    bytes: &mut Vec<u8>,
) -> Result<(), CodecError> {
    value
        .serialize(&mut rmp_serde::Serializer::new(bytes).with_struct_map().with_human_readable())
        .map_err(|error| CodecError::Malformed { what, detail: error.to_string() })
}

/// Writes the bytes of `value` to `out`, some of them even if that fails.
///
/// # Errors
/// Those of `out`; or it holds something that has no form in bytes.
#[cfg(feature = "agent")]
pub fn write_named<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    out: &mut impl std::io::Write,
) -> Result<(), CodecError> {
    value
        .serialize(&mut rmp_serde::Serializer::new(out).with_struct_map())
        .map_err(|error| CodecError::Malformed { what, detail: error.to_string() })
}

/// The value that [`append_named`] wrote in this or another version.
///
/// # Errors
/// The bytes are no such value.
pub fn decode_named<'a, T: Deserialize<'a>>(what: &'static str, bytes: &'a [u8]) -> Result<T, CodecError> {
    T::deserialize(&mut reader(bytes)).map_err(|error| malformed(what, &error))
}

/// As [`decode_named`]; each field that is skipped is told to `skipped`, by its path. Of a value that has a map
/// whose keys are no texts, some may not be told.
///
/// # Errors
/// As there.
#[cfg(feature = "agent")]
pub fn decode_named_telling<'a, T: Deserialize<'a>>(
    what: &'static str,
    bytes: &'a [u8],
    mut skipped: impl FnMut(String),
) -> Result<T, CodecError> {
    let mut tell = |path: serde_ignored::Path<'_>| skipped(path.to_string());
    let mut reader = reader(bytes);
    let telling = serde_ignored::Deserializer::new(&mut reader, &mut tell);
    // It refuses such maps.
    erased_serde::deserialize(&mut <dyn Erased>::erase(telling)).or_else(|_| decode_named_erased(what, bytes))
}

/// As [`decode_named`], in less code and more time. The types of a journal are hundreds, and a reader compiled for each
/// of them, with and without telling, would be a sixth of `seamctl`.
#[cfg(feature = "agent")]
pub(crate) fn decode_named_erased<'a, T: Deserialize<'a>>(
    what: &'static str,
    bytes: &'a [u8],
) -> Result<T, CodecError> {
    erased_serde::deserialize(&mut <dyn Erased>::erase(&mut reader(bytes))).map_err(|error| malformed(what, &error))
}

fn reader(bytes: &[u8]) -> rmp_serde::Deserializer<ReadRefReader<'_, [u8]>> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(bytes);
    reader.set_max_depth(MAX_DEPTH);
    reader
}

fn malformed(what: &'static str, error: &dyn std::error::Error) -> CodecError {
    CodecError::Malformed { what, detail: error.to_string() }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Word {
        Unit,
        New(Option<u64>),
        Named { at: SocketAddr, share: f64 },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Before {
        words: Vec<Word>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Later {
        #[serde(default)]
        since: u64,
        words: Vec<Word>,
    }

    #[test]
    fn a_field_more_is_skipped_and_told_and_one_fewer_takes_its_default() {
        let words = || {
            let at = "[::1]:7".parse().unwrap();
            vec![Word::Unit, Word::New(None), Word::New(Some(3)), Word::Named { at, share: 0.5 }]
        };
        let mut bytes = Vec::new();
        append_named("later", &Later { since: 9, words: words() }, &mut bytes).unwrap();
        assert_eq!(decode_named::<Before>("before", &bytes).unwrap(), Before { words: words() });
        #[cfg(feature = "agent")]
        {
            let mut skipped = Vec::new();
            decode_named_telling::<Before>("before", &bytes, |path| skipped.push(path)).unwrap();
            assert_eq!(skipped, ["since"]);
        }
        bytes.clear();
        append_named("before", &Before { words: words() }, &mut bytes).unwrap();
        assert_eq!(decode_named::<Later>("later", &bytes).unwrap(), Later { since: 0, words: words() });
        // A field that is skipped may hold anything.
        let deep = [&[0x82, 0xa1, b'x'][..], &[0x91; 1_000], &[0, 0xa5], b"words", &[0x90]].concat();
        assert!(decode_named::<Before>("before", &deep).unwrap_err().to_string().contains("depth"));
        let flat = [&[0x82, 0xa1, b'x'][..], &[0x91; 10], &[0, 0xa5], b"words", &[0x90]].concat();
        assert_eq!(decode_named::<Before>("before", &flat).unwrap(), Before { words: Vec::new() });
        let error = decode_named::<Before>("before", &bytes[..bytes.len() - 1]).unwrap_err().to_string();
        assert!(error.starts_with("before: "), "{error}");
    }
}
