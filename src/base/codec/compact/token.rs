//! Splits `MessagePack` into tokens.

use rmp::{Marker, decode};
use serde::de::value::Error;
use serde::de::{Error as _, Expected, Unexpected};

/// A scalar, or the length of an array or a map whose contents follow.
#[derive(Clone, Copy)]
pub(super) enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    F32(f32),
    F64(f64),
    Str(&'de str),
    Bytes(&'de [u8]),
    Array(usize),
    Map(usize),
}

impl<'de> Token<'de> {
    /// Removes the first token from `input`.
    pub(super) fn read(input: &mut &'de [u8]) -> Result<Self, Error> {
        match input.first().copied().map(Marker::from_u8) {
            None => None,
            Some(Marker::Null) => decode::read_nil(input).ok().map(|()| Self::Nil),
            Some(Marker::True | Marker::False) => decode::read_bool(input).ok().map(Self::Bool),
            Some(Marker::FixPos(_) | Marker::U8 | Marker::U16 | Marker::U32 | Marker::U64) => {
                decode::read_int(input).ok().map(Self::Unsigned)
            }
            Some(Marker::FixNeg(_) | Marker::I8 | Marker::I16 | Marker::I32 | Marker::I64) => {
                decode::read_int(input).ok().map(Self::Signed)
            }
            Some(Marker::F32) => decode::read_f32(input).ok().map(Self::F32),
            Some(Marker::F64) => decode::read_f64(input).ok().map(Self::F64),
            Some(Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32) => {
                let bytes = decode::read_str_len(input).ok().and_then(|len| input.split_off(..len as usize));
                bytes.map(str::from_utf8).transpose().map_err(Error::custom)?.map(Self::Str)
            }
            Some(Marker::Bin8 | Marker::Bin16 | Marker::Bin32) => {
                decode::read_bin_len(input).ok().and_then(|len| input.split_off(..len as usize)).map(Self::Bytes)
            }
            Some(Marker::FixArray(_) | Marker::Array16 | Marker::Array32) => {
                decode::read_array_len(input).ok().map(|len| Self::Array(len as usize))
            }
            Some(Marker::FixMap(_) | Marker::Map16 | Marker::Map32) => {
                decode::read_map_len(input).ok().map(|len| Self::Map(len as usize))
            }
            Some(marker) => return Err(Error::custom(format!("the marker {marker:?} is not supported"))),
        }
        .ok_or_else(|| Error::custom("the data ends inside a value"))
    }

    /// The error for this token where another was expected.
    pub(super) fn mismatch(self, expected: &dyn Expected) -> Error {
        let found = match self {
            Self::Nil => Unexpected::Unit,
            Self::Bool(value) => Unexpected::Bool(value),
            Self::Unsigned(value) => Unexpected::Unsigned(value),
            Self::Signed(value) => Unexpected::Signed(value),
            Self::F32(value) => Unexpected::Float(value.into()),
            Self::F64(value) => Unexpected::Float(value),
            Self::Str(text) => Unexpected::Str(text),
            Self::Bytes(bytes) => Unexpected::Bytes(bytes),
            Self::Array(_) => Unexpected::Seq,
            Self::Map(_) => Unexpected::Map,
        };
        Error::invalid_type(found, expected)
    }
}
