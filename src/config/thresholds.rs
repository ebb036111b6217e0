//! Parses `[policy.thresholds]` in a configuration, where an unknown threshold name is an error. Journals do not use
//! this parser: they skip unknown names, which a later version may have written.

use std::fmt;
use std::sync::LazyLock;

use seam_cores::health::Thresholds;
use seam_cores::health::score::ThresholdField;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, Deserializer, Error, IntoDeserializer, MapAccess, Visitor};

/// The names of all thresholds.
static NAMES: LazyLock<Vec<&'static str>> =
    LazyLock::new(|| ThresholdField::ALL.iter().map(|field| field.name).collect());

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Thresholds, D::Error> {
    deserializer.deserialize_map(Table)
}

struct Table;

impl<'de> Visitor<'de> for Table {
    type Value = Thresholds;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table of thresholds")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Thresholds, A::Error> {
        Thresholds::deserialize(MapAccessDeserializer::new(Known(map)))
    }
}

/// A map wrapper that rejects keys that are not thresholds.
struct Known<A>(A);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Known<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        self.0.next_key_seed(Key(seed))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}

struct Key<K>(K);

impl<'de, K: DeserializeSeed<'de>> DeserializeSeed<'de> for Key<K> {
    type Value = K::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<K::Value, D::Error> {
        let name = String::deserialize(deserializer)?;
        match ThresholdField::named(&name) {
            Some(_) => self.0.deserialize(name.into_deserializer()),
            None => Err(D::Error::unknown_field(&name, NAMES.as_slice())),
        }
    }
}
