//! Reads `MessagePack` without knowing its type, to show it or to find what a typed decoder has skipped.

use std::{fmt, iter};

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::{CodecError, decode_named};

/// Converts bytes that [`append_named`](super::append_named) wrote to JSON. A map whose keys are neither strings nor
/// numbers becomes a list of pairs, and a non-finite number becomes null.
///
/// # Errors
/// The bytes are not a valid value.
pub fn named_to_json(bytes: &[u8]) -> Result<Value, CodecError> {
    decode_named::<Json>("value", bytes).map(Value::from)
}

/// Returns the paths of the fields that a decoder has skipped. `stored` is the decoder's input, and `kept` is its
/// result, encoded again.
#[must_use]
pub fn skipped_fields(stored: &[u8], kept: &[u8]) -> Vec<String> {
    let mut paths = Vec::new();
    if stored != kept
        && let (Ok(stored), Ok(kept)) = (named_to_json(stored), named_to_json(kept))
    {
        add_skipped_fields("", &stored, &kept, &mut paths);
    }
    paths
}

fn add_skipped_fields(prefix: &str, stored: &Value, kept: &Value, paths: &mut Vec<String>) {
    match (stored, kept) {
        (Value::Object(stored), Value::Object(kept)) => {
            for (key, value) in stored {
                match kept.get(key) {
                    Some(kept) => add_skipped_fields(&format!("{prefix}{key}."), value, kept, paths),
                    None => paths.push(format!("{prefix}{key}")),
                }
            }
        }
        (Value::Array(stored), Value::Array(kept)) => {
            for (index, (stored, kept)) in iter::zip(stored, kept).enumerate() {
                add_skipped_fields(&format!("{prefix}{index}."), stored, kept, paths);
            }
        }
        _ => {}
    }
}

/// Any value, decoded without knowing its type.
struct Json(Value);

impl From<Json> for Value {
    fn from(Json(value): Json) -> Self {
        value
    }
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Any).map(Self)
    }
}

struct Any;

macro_rules! plain {
    ($($method:ident $ty:ty),+) => {
        $(fn $method<E>(self, value: $ty) -> Result<Value, E> {
            Ok(value.into())
        })+
    };
}

impl<'de> Visitor<'de> for Any {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    plain!(visit_bool bool, visit_i64 i64, visit_u64 u64, visit_f64 f64, visit_str &str, visit_bytes &[u8]);

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        iter::from_fn(|| items.next_element::<Json>().transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<Value, A::Error> {
        let pairs: Vec<(Json, Json)> = iter::from_fn(|| pairs.next_entry().transpose()).collect::<Result<_, _>>()?;
        if !pairs.iter().all(|(Json(key), _)| key.is_string() || key.is_number()) {
            return Ok(pairs.into_iter().map(|(key, value)| [key, value]).collect());
        }
        let named = |(key, value): (Json, Json)| match key.0 {
            Value::String(key) => (key, value),
            key => (key.to_string(), value),
        };
        Ok(pairs.into_iter().map(named).collect())
    }
}
