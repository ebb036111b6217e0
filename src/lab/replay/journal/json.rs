//! Converts journal values to JSON, including maps with non-string keys.

use std::{fmt, iter};

use seam_types::codec::{self, CodecError};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Error, Value};

/// Converts a value to JSON. A map whose keys are neither strings nor numbers becomes a list of pairs, and a non-finite
/// number becomes null.
///
/// # Errors
/// The value fails to serialise.
pub fn to_json<T: Serialize + ?Sized>(value: &T) -> Result<Value, Error> {
    let mut bytes = Vec::new();
    codec::append_readable("value", value, &mut bytes).and_then(|()| from_named(&bytes)).map_err(Error::custom)
}

/// Converts bytes written by [`codec::append_named`] to JSON.
pub(super) fn from_named(bytes: &[u8]) -> Result<Value, CodecError> {
    codec::decode_named("value", bytes).map(|Json(value)| value)
}

/// Any value of a journal, decoded without knowing its type.
pub(crate) struct Json(Value);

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

#[cfg(test)]
mod tests {
    use seam_journal::{Gap, Part};
    use seam_types::codec::Blob;

    use super::*;
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    #[test]
    fn output_matches_serde_json() {
        #[derive(Serialize)]
        enum Mixed {
            Unit,
            New(u8),
            Tuple(i64, Option<f64>),
            Named { map: BTreeMap<u64, char>, list: Vec<()>, bytes: Blob, at: SocketAddr },
        }
        let now = seam_types::core::Now::default();
        let gap = Gap { part: Part::Mesh, lost: 3, since: now, until: now };
        assert_eq!(to_json(&gap).unwrap(), serde_json::to_value(&gap).unwrap());
        let map = BTreeMap::from([(7, 'x')]);
        let bytes = Blob(vec![0, 255]);
        let at = "[::1]:7".parse().unwrap();
        let named = Mixed::Named { map, list: vec![()], bytes, at };
        let all = [Mixed::Unit, Mixed::New(1), Mixed::Tuple(-2, Some(f64::NAN)), named];
        assert_eq!(to_json(&all).unwrap(), serde_json::to_value(&all).unwrap());
    }

    #[test]
    fn a_map_with_compound_keys_becomes_a_list_of_pairs() {
        let map = BTreeMap::from([((1, "a"), true)]);
        assert!(serde_json::to_value(&map).is_err());
        assert_eq!(to_json(&map).unwrap(), serde_json::json!([[[1, "a"], true]]));
    }
}
