//! Names and ids. Each name is validated on construction, so the rest of the crate never sees an empty, overlong or
//! unprintable one.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The maximum length of a node name. Peers reject longer names.
const MAX_NODE_NAME: usize = 64;
/// Maximum length of a host name, as in DNS.
const MAX_HOST_NAME: usize = 253;

/// The placeholder rail name for a path between two engines. Engines choose their NICs themselves.
pub const ENGINE_RAIL: &str = "engine";

/// A name that failed validation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind} {found:?} is not allowed: {allowed}")]
pub struct InvalidName {
    /// The kind of name.
    pub kind: &'static str,
    /// The rejected text, truncated to 80 characters.
    pub found: String,
    /// A description of the valid names.
    pub allowed: &'static str,
}

impl InvalidName {
    fn new(kind: &'static str, found: &str, allowed: &'static str) -> Self {
        Self { kind, found: found.chars().take(80).collect(), allowed }
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $ty:ident, $kind:literal, $max:expr, $allowed:literal, $ok:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $ty(Arc<str>);

        impl $ty {
            /// Validates `text` and creates the name.
            ///
            /// # Errors
            /// Gives the rejected text and the allowed form.
            pub fn new(text: &str) -> Result<Self, InvalidName> {
                let ok: fn(u8) -> bool = $ok;
                if text.is_empty() || text.len() > $max || !text.bytes().all(ok) {
                    return Err(InvalidName::new($kind, text, $allowed));
                }
                Ok(Self(text.into()))
            }

            /// The name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $ty {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $ty {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl Serialize for $ty {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }
    };
}

/// Implements parsing and deserialisation for names that are never shortened.
macro_rules! plain {
    ($($ty:ident),+) => {$(
        impl FromStr for $ty {
            type Err = InvalidName;
            fn from_str(text: &str) -> Result<Self, InvalidName> {
                Self::new(text)
            }
        }

        impl<'de> Deserialize<'de> for $ty {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::new(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
            }
        }
    )+};
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.')
}

name!(
    /// The name of one agent, unique in its cluster.
    NodeName,
    "node name",
    MAX_NODE_NAME,
    "1 to 64 letters, digits, '-', '_' or '.'",
    is_name_byte
);
name!(
    /// The name of a pool of decode hosts.
    PoolName,
    "pool",
    64,
    "1 to 64 letters, digits, '-', '_' or '.'",
    is_name_byte
);
name!(
    /// The name of one network attachment of a host.
    RailName,
    "rail",
    32,
    "1 to 32 letters, digits, '-', '_' or '.'",
    is_name_byte
);
name!(
    /// The name of a workload class.
    WorkloadName,
    "workload",
    64,
    "1 to 64 letters, digits, '-', '_' or '.'",
    is_name_byte
);
name!(
    /// The name of a group of hosts that can fail together, because they share a rack, a switch or a power feed.
    RiskGroup,
    "risk_group",
    64,
    "1 to 64 letters, digits, '-', '_' or '.'",
    is_name_byte
);
name!(
    /// The model that an engine serves, as its operator names it.
    ModelName,
    "model",
    128,
    "1 to 128 printable ASCII characters without space",
    |b| b.is_ascii_graphic()
);
name!(
    /// The caller's id for one request.
    RequestId,
    "request_id",
    256,
    "1 to 256 printable ASCII characters without space",
    |b| b.is_ascii_graphic()
);
plain!(PoolName, RailName, WorkloadName, RiskGroup, ModelName, RequestId);

/// Parses a name from a user, a file or the API. A host name may have 253 characters and a node name only 64, so a
/// longer one is shortened with a hash, in the same way everywhere.
impl FromStr for NodeName {
    type Err = InvalidName;
    fn from_str(text: &str) -> Result<Self, InvalidName> {
        if text.is_empty() || text.len() > MAX_HOST_NAME || !text.bytes().all(is_name_byte) {
            return Err(InvalidName::new("node name", text, "1 to 253 letters, digits, '-', '_' or '.'"));
        }
        Self::new(&shorten_with_hash(text, MAX_NODE_NAME))
    }
}

impl NodeName {
    /// Makes a valid name from any text. Invalid characters become `-`, and a text that is too long is shortened.
    pub fn sanitized(text: &str) -> Self {
        let name: String = text.bytes().map(|byte| if is_name_byte(byte) { byte.into() } else { '-' }).collect();
        Self(shorten_with_hash(if name.is_empty() { "-" } else { &name }, MAX_NODE_NAME).into())
    }
}

/// In a text format, an overlong name is shortened. In a binary format it is rejected, because Seam always shortens a
/// name before writing it in such a format.
impl<'de> Deserialize<'de> for NodeName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let is_text = deserializer.is_human_readable();
        let text = String::deserialize(deserializer)?;
        if is_text { text.parse() } else { Self::new(&text) }.map_err(serde::de::Error::custom)
    }
}

/// Returns `text` if it fits in `max_bytes` bytes. Otherwise returns a prefix of it, followed by `-` and 16 hexadecimal
/// digits of its SHA-256.
pub fn shorten_with_hash(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return text.into();
    }
    let full_digest = digest(&SHA256, text.as_bytes());
    let hash: String = full_digest.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    let head = text.get(..max_bytes.saturating_sub(hash.len() + 1)).unwrap_or_default();
    format!("{head}-{hash}").into()
}

/// The number of an agent's incarnation: larger than that of any earlier one with the same name.
pub type Generation = u64;

/// The library that moves the bytes of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendKind {
    /// QUIC over UDP sockets.
    Quic,
    /// QUIC with optional fault injection.
    Mock,
    /// NVIDIA's NIXL.
    Nixl,
    /// RDMA verbs.
    Verbs,
    /// UCX.
    Ucx,
}

impl BackendKind {
    /// All kinds, in the order of their wire numbers.
    pub const ALL: [Self; 5] = [Self::Quic, Self::Mock, Self::Nixl, Self::Verbs, Self::Ucx];

    /// The name in configuration, metrics and records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Quic => "quic",
            Self::Mock => "mock",
            Self::Nixl => "nixl",
            Self::Verbs => "verbs",
            Self::Ucx => "ucx",
        }
    }
}

impl fmt::Display for BackendKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for BackendKind {
    type Err = InvalidName;
    fn from_str(text: &str) -> Result<Self, InvalidName> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.as_str() == text)
            .ok_or_else(|| InvalidName::new("backend", text, "one of quic, mock, nixl, verbs, ucx"))
    }
}

/// A directed path: source node, destination node, rail (by the source's name for it) and backend. Written
/// `source>destination/rail/backend`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PathId {
    /// The sending node.
    pub source: NodeName,
    /// The receiving node.
    pub destination: NodeName,
    /// The source's rail.
    pub rail: RailName,
    /// The transport backend.
    pub backend: BackendKind,
}

impl PathId {
    /// Whether the engines move this path's bytes themselves. Such a path always has the backend `nixl`, whichever
    /// connector the engines use.
    pub fn is_between_engines(&self) -> bool {
        self.backend == BackendKind::Nixl && self.rail.is_of_engines()
    }

    /// The name of a path between engines, with their connector in place of the backend.
    pub fn with_connector(&self, connector: &str) -> String {
        format!("{}>{}/{}/{connector}", self.source, self.destination, self.rail)
    }
}

impl fmt::Display for PathId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}>{}/{}/{}", self.source, self.destination, self.rail, self.backend)
    }
}

impl fmt::Debug for PathId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for PathId {
    type Err = InvalidName;
    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let bad = || InvalidName::new("path", text, "source>destination/rail/backend");
        let (source, rest) = text.split_once('>').ok_or_else(bad)?;
        let mut parts = rest.split('/');
        let (Some(destination), Some(rail), Some(backend), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(bad());
        };
        Ok(Self {
            source: source.parse()?,
            destination: destination.parse()?,
            rail: rail.parse()?,
            backend: backend.parse()?,
        })
    }
}

macro_rules! numbered_id {
    ($(#[$doc:meta])* $ty:ident, $kind:literal, $field:ident, $(#[$fdoc:meta])*) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $ty {
            /// The node that issued the id.
            pub node: NodeName,
            /// That node's incarnation.
            pub generation: Generation,
            $(#[$fdoc])*
            pub $field: u64,
        }

        impl fmt::Display for $ty {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}.{}.{}", self.node, self.generation, self.$field)
            }
        }

        impl fmt::Debug for $ty {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $ty {
            type Err = InvalidName;
            fn from_str(text: &str) -> Result<Self, InvalidName> {
                let bad = || InvalidName::new($kind, text, "NODE.GENERATION.NUMBER");
                let mut parts = text.rsplitn(3, '.');
                let (Some(number), Some(generation), Some(node)) = (parts.next(), parts.next(), parts.next()) else {
                    return Err(bad());
                };
                Ok(Self {
                    node: NodeName::new(node)?,
                    generation: generation.parse().map_err(|_| bad())?,
                    $field: number.parse().map_err(|_| bad())?,
                })
            }
        }

        impl TryFrom<String> for $ty {
            type Error = InvalidName;
            fn try_from(text: String) -> Result<Self, InvalidName> {
                text.parse()
            }
        }

        impl Serialize for $ty {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
    };
}

numbered_id!(
    /// The id of a lease that a decode host has granted. Written `node.generation.number`.
    LeaseId, "lease", number,
    /// The grant's sequence number within that incarnation.
);
numbered_id!(
    /// One routing decision. Written `node.generation.input`.
    DecisionId, "decision id", input,
    /// The sequence number of the policy input that led to the decision.
);

impl DecisionId {
    /// The number at which a gateway's decision ids start. It is large, so that those ids do not collide with the ids
    /// that the policy core on the same host assigns.
    pub const FIRST_OF_GATEWAY: u64 = 1_000_000_000_000;

    /// Returns the id of a gateway's decision number `index` for a request. The id is derived from the request's
    /// number, so a replay produces the same id. Each request gets a range of ten ids, because the router keeps fewer
    /// than ten decisions per request.
    pub fn of_gateway(node: NodeName, generation: Generation, request: u64, index: usize) -> Self {
        let number = request.saturating_mul(10).saturating_add(index as u64);
        Self { node, generation, input: Self::FIRST_OF_GATEWAY.saturating_add(number) }
    }

    pub fn is_of_gateway(&self) -> bool {
        self.input >= Self::FIRST_OF_GATEWAY
    }
}

impl PoolName {
    pub fn unnamed() -> Self {
        Self("default".into())
    }
}

impl RailName {
    fn is_of_engines(&self) -> bool {
        self.as_str() == ENGINE_RAIL || self.as_str().starts_with("rank") && self.as_str().contains("-rank")
    }

    /// Returns the rail name for a path between two engines. The name includes their ranks if either is given.
    pub fn between_ranks(from: Option<u32>, to: Option<u32>) -> Self {
        match from.or(to) {
            Some(_) => Self(format!("rank{}-rank{}", from.unwrap_or(0), to.unwrap_or(0)).into()),
            None => Self(ENGINE_RAIL.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_rejected_with_the_allowed_form() {
        for bad in ["", "a b", "a/b", "ä", &"x".repeat(65)] {
            let error = NodeName::new(bad).unwrap_err();
            assert!(error.to_string().contains("1 to 64"), "{error}");
        }
        assert_eq!(NodeName::new("p-0.rack_1").unwrap().as_str(), "p-0.rack_1");
    }

    /// Certificates contain these names, so all versions must shorten a host name alike.
    #[test]
    fn long_host_name_is_shortened_to_prefix_and_hash_everywhere() {
        let host = "gpu-decode-worker-01a346cae00e2fcda.inference.region-2.cloud.example.org";
        let short = "gpu-decode-worker-01a346cae00e2fcda.inference.r-39257cd482b9a616";
        let node: NodeName = host.parse().unwrap();
        assert_eq!((node.as_str(), node.as_str().len()), (short, 64));
        assert_eq!(short.parse::<NodeName>().unwrap(), node, "its own name means the same node");
        assert_eq!(serde_json::from_value::<NodeName>(host.into()).unwrap(), node);
        assert_eq!(format!("p0>{host}/r0/quic").parse::<PathId>().unwrap().destination, node);
        let neighbour = host.replace(".org", ".com").parse::<NodeName>().unwrap();
        assert_ne!(neighbour, node);
        assert_eq!("x".repeat(253).parse::<NodeName>().unwrap().as_str().len(), 64);

        for bad in ["", "a b", &"x".repeat(254), &format!("{host} ")] {
            let error = bad.parse::<NodeName>().unwrap_err().to_string();
            assert!(error.contains("1 to 253"), "{error}");
        }
        let mut bytes = Vec::new();
        crate::codec::append_named("name", &host, &mut bytes).unwrap();
        let decoded = crate::codec::decode_named::<NodeName>("name", &bytes);
        assert!(decoded.unwrap_err().to_string().contains("1 to 64"), "binary formats must not shorten names");
    }

    #[test]
    fn compound_ids_survive_their_text_form() {
        let path: PathId = "p0>d.1/r0/quic".parse().unwrap();
        assert_eq!(path.to_string(), "p0>d.1/r0/quic");
        let lease: LeaseId = "d.1.17.3".parse().unwrap();
        assert_eq!((lease.node.as_str(), lease.generation, lease.number), ("d.1", 17, 3));
        assert_eq!(serde_json::to_string(&lease).unwrap(), "\"d.1.17.3\"");
        for bad in ["", "p0", "p0>d0/r0", "p0>d0/r0/tcp", "p0>d0/r0/quic/x"] {
            assert!(bad.parse::<PathId>().is_err(), "{bad}");
        }
        for bad in ["d", "d.1", "d.x.1", "d.1.-2", ".1.2"] {
            assert!(bad.parse::<LeaseId>().is_err(), "{bad}");
        }
    }
}
