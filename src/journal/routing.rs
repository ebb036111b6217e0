//! The routing log: the files in which a gateway records its router's inputs and decisions.
//!
//! These files have the same header and framing as a journal segment, but their own entry type. Each file begins with a
//! snapshot and has no gaps, so it can be replayed on its own.
//!
//! Steps and responses have a stable format, but the router's state in a snapshot does not. Only the build that wrote a
//! snapshot may decode it as a [`Router`].

use std::path::PathBuf;

use seam_cores::health::Thresholds;
use seam_router::{Decision, Input, RequestRecord, Router, Rules};
use seam_types::codec::{self, CodecError};
use seam_types::core::Now;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::model_lists::ModelLists;
use super::{Header, Segment, files, older};

/// The file extension of a routing log.
pub const ROUTING_EXTENSION: &str = "routing";

/// One entry of a routing log. `R` is the type that holds the router's state in a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "nearly every entry is a step")]
pub enum RoutingEntry<R = Box<Router>> {
    /// The first entry of a file.
    Snapshot {
        /// The state before the file's first step.
        router: R,
        /// The router's configuration, for builds that cannot decode its state.
        config: Box<(Rules, Thresholds)>,
        /// The number of entries that were dropped since the end of the previous file.
        lost: u64,
    },
    /// One step of the router.
    Step {
        /// The step's time.
        now: Now,
        /// The router's input. The hashes in it are scrambled with a random key.
        input: Input,
        /// The router's decision, if the input asked for one.
        decision: Option<Decision>,
    },
    /// The details of a response that are not among the router's inputs. This entry precedes the step that ends the
    /// request.
    Response {
        /// The number that identifies the request in `Step` entries.
        request: u64,
        /// The number of tokens in the response, including those generated before the stream was resumed on another
        /// engine.
        output_tokens: u64,
        /// The ids that the client received, except those that can be derived from the request's name.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ids: Vec<String>,
    },
    /// A client's request has ended.
    Request {
        /// See [`RequestRecord::for_journal`].
        record: Box<RequestRecord>,
        /// The share of its class's requests that should meet their targets; `None` if the class has no target.
        target_share: Option<f64>,
    },
    /// An event of the console's history, such as an order or a gray path.
    Event {
        /// The time, in milliseconds since the Unix epoch.
        ts: u64,
        /// The event as text.
        text: String,
    },
}

/// The router's state at the start of a file that is being read.
#[derive(Clone, Debug)]
pub enum Snapshot {
    /// A snapshot written by this build.
    Own(Box<Router>),
    /// A snapshot written by another build, whose router may have different fields. It can be displayed, but not
    /// restored.
    Foreign(Value),
}

/// An entry that was read from a file.
#[derive(Debug)]
pub struct StoredEntry {
    /// The entry, in today's types.
    pub entry: RoutingEntry<Snapshot>,
    /// A step's input as it was stored, if today's types cannot hold all of it.
    pub original_input: Option<Value>,
}

impl RoutingEntry {
    pub fn snapshot(router: &Router, lost: u64) -> Self {
        let config = Box::new((*router.rules(), router.thresholds().clone()));
        Self::Snapshot { router: Box::new(router.clone()), config, lost }
    }
}

impl Snapshot {
    /// Decodes the state in a snapshot's entry.
    fn decode(entry: &[u8], is_of_this_build: bool) -> Result<Self, CodecError> {
        if is_of_this_build {
            return seam_snapshots::decode_router(entry).map(Self::Own);
        }
        let mut stored = codec::named_to_json(entry)?;
        Ok(Self::Foreign(stored.pointer_mut("/snapshot/router").map(Value::take).unwrap_or_default()))
    }

    /// Returns the router that a replay starts from. For another build's snapshot, this is an empty router with the
    /// recorded configuration, which learns about the engines from the steps that follow.
    #[must_use]
    pub fn into_router(self, config: Box<(Rules, Thresholds)>) -> Box<Router> {
        match self {
            Self::Own(router) => router,
            Self::Foreign(_) => {
                let (rules, thresholds) = *config;
                let mut router = Box::<Router>::default();
                router.configure(rules, thresholds);
                router
            }
        }
    }
}

/// Decodes an entry of the file that has this header.
pub(super) fn decode(bytes: &[u8], header: &Header, lists: &mut ModelLists) -> Result<StoredEntry, CodecError> {
    if let Some(entry) = lists.restore(bytes) {
        return Ok(StoredEntry { entry, original_input: None });
    }
    let is_own = header.is_of_this_build();
    let entry: RoutingEntry<IgnoredAny> = match codec::decode_named("routing entry", bytes) {
        Ok(entry) => entry,
        Err(error) if is_own => return Err(error),
        Err(error) => return older::routing::convert(bytes).ok_or(error),
    };
    let mut entry = match entry {
        RoutingEntry::Snapshot { config, lost, .. } => {
            RoutingEntry::Snapshot { router: Snapshot::decode(bytes, is_own)?, config, lost }
        }
        RoutingEntry::Step { now, input, decision } => RoutingEntry::Step { now, input, decision },
        RoutingEntry::Response { request, output_tokens, ids } => {
            RoutingEntry::Response { request, output_tokens, ids }
        }
        RoutingEntry::Request { record, target_share } => RoutingEntry::Request { record, target_share },
        RoutingEntry::Event { ts, text } => RoutingEntry::Event { ts, text },
    };
    lists.remember(&entry);
    let original_input = if is_own { None } else { older::routing::convert_peer_update(&mut entry, bytes) };
    Ok(StoredEntry { entry, original_input })
}

pub fn file_name(header: &Header) -> String {
    format!("{}-{}-{:06}.{ROUTING_EXTENSION}", header.node, header.generation, header.segment)
}

/// Parses the file name of a routing log, or returns `None` if it is not one.
pub fn named(path: PathBuf) -> Option<Segment> {
    files::parse_name(path, ROUTING_EXTENSION)
}
