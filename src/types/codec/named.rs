//! `MessagePack` with named fields and variants, for data that different versions exchange. A reader skips unknown
//! fields, and `#[serde(default)]` supplies missing ones.

use rmp_serde::decode::ReadRefReader;
use serde::{Deserialize, Serialize};

use super::CodecError;

/// The maximum nesting depth, which also applies to skipped values. It is deeper than any real message, but still safe
/// on a small stack.
const MAX_DEPTH: usize = 64;

/// Appends `value` with field names. Nothing is appended on an error.
///
/// # Errors
/// The value cannot be encoded.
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

/// Appends `value` without field names. Use this only for bytes that are compared with other output of the same build.
///
/// # Errors
/// The value cannot be encoded.
pub fn append_plain<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    bytes: &mut Vec<u8>,
) -> Result<(), CodecError> {
    value
        .serialize(&mut rmp_serde::Serializer::new(bytes))
        .map_err(|error| CodecError::Malformed { what, detail: error.to_string() })
}

/// Appends `value` with field names, in serde's human-readable form. For example, an address is written as a string.
///
/// # Errors
/// The value cannot be encoded.
pub fn append_readable<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    bytes: &mut Vec<u8>,
) -> Result<(), CodecError> {
    value
        .serialize(&mut rmp_serde::Serializer::new(bytes).with_struct_map().with_human_readable())
        .map_err(|error| CodecError::Malformed { what, detail: error.to_string() })
}

/// Writes `value` to `out`, with field names. A failure may leave a partial write.
///
/// # Errors
/// `out` fails, or the value cannot be encoded.
pub fn write_named<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    out: &mut dyn std::io::Write,
) -> Result<(), CodecError> {
    value
        .serialize(&mut rmp_serde::Serializer::new(out).with_struct_map())
        .map_err(|error| CodecError::Malformed { what, detail: error.to_string() })
}

/// Decodes a value that [`append_named`] wrote in this or another version.
///
/// # Errors
/// The bytes are not a valid value.
pub fn decode_named<'a, T: Deserialize<'a>>(what: &'static str, bytes: &'a [u8]) -> Result<T, CodecError> {
    T::deserialize(&mut reader(bytes)).map_err(|error| malformed(what, &error))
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
    use std::collections::BTreeMap;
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

    fn skipped_by<'a, T: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Vec<String> {
        let mut kept = Vec::new();
        append_named("kept", &decode_named::<T>("stored", bytes).unwrap(), &mut kept).unwrap();
        crate::codec::skipped_fields(bytes, &kept)
    }

    #[test]
    fn unknown_field_is_skipped_and_reported_and_missing_field_defaults() {
        let words = || {
            let at = "[::1]:7".parse().unwrap();
            vec![Word::Unit, Word::New(None), Word::New(Some(3)), Word::Named { at, share: 0.5 }]
        };
        let mut bytes = Vec::new();
        append_named("later", &Later { since: 9, words: words() }, &mut bytes).unwrap();
        assert_eq!(decode_named::<Before>("before", &bytes).unwrap(), Before { words: words() });
        assert_eq!(skipped_by::<Before>(&bytes), ["since"]);
        assert_eq!(skipped_by::<Later>(&bytes), [""; 0]);
        bytes.clear();
        append_named("before", &Before { words: words() }, &mut bytes).unwrap();
        assert_eq!(skipped_by::<Later>(&bytes), [""; 0], "a default is not a skipped field");
        assert_eq!(decode_named::<Later>("later", &bytes).unwrap(), Later { since: 0, words: words() });
        // The depth limit also applies to skipped fields.
        let deep = [&[0x82, 0xa1, b'x'][..], &[0x91; 1_000], &[0, 0xa5], b"words", &[0x90]].concat();
        assert!(decode_named::<Before>("before", &deep).unwrap_err().to_string().contains("depth"));
        let flat = [&[0x82, 0xa1, b'x'][..], &[0x91; 10], &[0, 0xa5], b"words", &[0x90]].concat();
        assert_eq!(decode_named::<Before>("before", &flat).unwrap(), Before { words: Vec::new() });
        let error = decode_named::<Before>("before", &bytes[..bytes.len() - 1]).unwrap_err().to_string();
        assert!(error.starts_with("before: "), "{error}");
    }

    #[test]
    fn a_skipped_field_is_reported_below_a_compound_key() {
        let mut bytes = Vec::new();
        append_named("later", &BTreeMap::from([((1, 2), Later { since: 9, words: Vec::new() })]), &mut bytes).unwrap();
        let read: BTreeMap<(u8, u8), Before> = decode_named("before", &bytes).unwrap();
        assert_eq!(skipped_by::<BTreeMap<(u8, u8), Before>>(&bytes), ["0.1.since"]);
        assert_eq!(read, BTreeMap::from([((1, 2), Before { words: Vec::new() })]));
    }
}
