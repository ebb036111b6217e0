//! Serialises an optional path id as `source>destination/rail/backend`.

use seam_engines::connector::Connector;
use seam_types::model::PathId;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[allow(clippy::ref_option, reason = "the signature that serde calls")]
pub(super) fn serialize<S: Serializer>(path: &Option<PathId>, serializer: S) -> Result<S::Ok, S::Error> {
    match path {
        Some(path) => serializer.serialize_some(&Text(path)),
        None => serializer.serialize_none(),
    }
}

struct Text<'a>(&'a PathId);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self.0)
    }
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathId>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| text.parse().or_else(|error| with_backend(&text).ok_or(error)).map_err(D::Error::custom))
        .transpose()
}

/// Parses a path that ends with the engines' connector, as `seamctl explain --json` prints it. The released type has no
/// backend for such a connector, so it is read as `nixl`.
fn with_backend(text: &str) -> Option<PathId> {
    let (path, connector) = text.rsplit_once('/')?;
    let connector: Connector = serde_json::from_value(connector.into()).ok()?;
    if connector == Connector::Unknown { None } else { format!("{path}/nixl").parse().ok() }
}
