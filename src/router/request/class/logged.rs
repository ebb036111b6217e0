//! A [`Class`] as the routing log has it: the field `class`, and the field `terms` if any of them is set.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Class, Targets};

#[derive(Serialize, Deserialize)]
struct Fields {
    class: Priority,
    #[serde(default, skip_serializing_if = "Terms::is_empty")]
    terms: Terms,
}

#[derive(Serialize, Deserialize)]
struct Priority {
    urgency: u8,
    leaves: f64,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Terms {
    #[serde(skip_serializing_if = "Option::is_none")]
    wait_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    share: Option<f64>,
    #[serde(skip_serializing_if = "Targets::is_none")]
    targets: Targets,
    #[serde(skip_serializing_if = "Targets::is_none")]
    client_targets: Targets,
}

impl Terms {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

pub(crate) fn serialize<S: Serializer>(class: &Class, serializer: S) -> Result<S::Ok, S::Error> {
    let Class { urgency, leaves, share, wait_ms, ttl_ms, targets, client_targets } = *class;
    Fields { class: Priority { urgency, leaves }, terms: Terms { wait_ms, ttl_ms, share, targets, client_targets } }
        .serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Class, D::Error> {
    let Fields {
        class: Priority { urgency, leaves },
        terms: Terms { wait_ms, ttl_ms, share, targets, client_targets },
    } = Fields::deserialize(deserializer)?;
    Ok(Class { urgency, leaves, share, wait_ms, ttl_ms, targets, client_targets })
}
