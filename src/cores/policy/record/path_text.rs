//! A record's paths as text: `source>destination/rail/backend`. A path between two engines ends with their connector.

use std::borrow::Cow;

use seam_engines::connector::Connector;
use seam_types::model::{BackendKind, PathId};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(super) struct PathText<'a> {
    pub(super) path: Cow<'a, PathId>,
    /// The connector, if it is not the path's backend.
    connector: Option<Connector>,
}

impl<'a> PathText<'a> {
    pub(super) fn of(path: Option<&'a PathId>, connector: Option<Connector>) -> Option<Self> {
        let connector = connector.filter(|it| !matches!(it, Connector::Nixl | Connector::Unknown));
        Some(Self { path: Cow::Borrowed(path?), connector })
    }

    /// `None` if none of Seam's backends moves the bytes.
    pub(super) fn backend(&self) -> Option<BackendKind> {
        if self.connector.is_some() { None } else { Some(self.path.backend) }
    }
}

impl Serialize for PathText<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.connector {
            Some(connector) => serializer.serialize_str(&self.path.with_connector(&connector.name())),
            None => serializer.collect_str(&self.path),
        }
    }
}

/// Reads only the path's id. The connector has a field of its own.
impl<'de> Deserialize<'de> for PathText<'_> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let path = text.parse().or_else(|error| between_engines(&text).ok_or(error)).map_err(D::Error::custom)?;
        Ok(Self { path: Cow::Owned(path), connector: None })
    }
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathId>, D::Error> {
    Ok(Option::<PathText<'_>>::deserialize(deserializer)?.map(|text| text.path.into_owned()))
}

/// Parses a path that ends with a connector. Two engines have one path whatever their connector, and its id has the
/// backend `nixl`.
fn between_engines(text: &str) -> Option<PathId> {
    let (path, connector) = text.rsplit_once('/')?;
    let connector: Connector = serde_json::from_value(connector.into()).ok()?;
    if connector == Connector::Unknown { None } else { format!("{path}/nixl").parse().ok() }
}
