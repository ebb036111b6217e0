//! The routing log: the files in which a gateway records its router's inputs and decisions.
//!
//! These files have the same header and framing as a journal segment. They have their own entry type, because
//! [`Entry`](super::Entry) cannot gain variants without breaking the public API. Each file begins with a snapshot and
//! has no gaps, so it can be replayed on its own.
//!
//! Steps and responses have a stable format, but the router's state in a snapshot does not. Only the build that wrote a
//! snapshot may decode it as a [`Router`].

use std::path::PathBuf;

use seam_cores::health::Thresholds;
use seam_router::{Decision, Input, Router, Rules};
use seam_types::core::Now;
use serde::{Deserialize, Serialize};

use super::{Header, Segment, files};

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
        /// The router's configuration, for builds that cannot decode its state. Seam 0.3 did not write it.
        #[serde(default)]
        config: Option<Box<(Rules, Thresholds)>>,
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
}

impl RoutingEntry {
    pub fn snapshot(router: &Router, lost: u64) -> Self {
        let config = Some(Box::new((*router.rules(), router.thresholds().clone())));
        Self::Snapshot { router: Box::new(router.clone()), config, lost }
    }
}

pub fn file_name(header: &Header) -> String {
    format!("{}-{}-{:06}.{ROUTING_EXTENSION}", header.node, header.generation, header.segment)
}

/// Parses the file name of a routing log, or returns `None` if it is not one.
pub fn named(path: PathBuf) -> Option<Segment> {
    files::parse_name(path, ROUTING_EXTENSION)
}
