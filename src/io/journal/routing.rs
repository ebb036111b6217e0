//! The routing log: the files in which a gateway records its router.
//!
//! They have the header and the framing of a journal segment, but entries of their own, because the released
//! [`Entry`](super::Entry) cannot gain variants. Each file begins with a snapshot and has no gap, so it replays alone.
//!
//! Steps and responses are a stable format. The router's state in a snapshot is not: only the build that wrote it may
//! decode it as a [`Router`].

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Header, Segment, files};
use crate::base::core::Now;
use crate::cores::health::Thresholds;
use crate::cores::routing::{Decision, Input, Router, Rules};

/// The file extension of a routing log.
pub const ROUTING_EXTENSION: &str = "routing";

/// One entry of a routing log. `R` is the form of the router's state.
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
        /// The entries that were dropped since the end of the previous file.
        lost: u64,
    },
    /// One step of the router.
    Step {
        /// The step's time.
        now: Now,
        /// The input, with keyed hashes.
        input: Input,
        /// The result, if the input asked for one.
        decision: Option<Decision>,
    },
    /// What the router does not learn of a response. It precedes the step that ends the request.
    Response {
        /// The request's number in the steps.
        request: u64,
        /// The tokens of the response, including those before a move.
        output_tokens: u64,
        /// The ids that the client has got, as far as they do not follow from the request's name.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ids: Vec<String>,
    },
}

impl RoutingEntry {
    pub(crate) fn snapshot(router: &Router, lost: u64) -> Self {
        let config = Some(Box::new((*router.rules(), router.thresholds().clone())));
        Self::Snapshot { router: Box::new(router.clone()), config, lost }
    }
}

pub(crate) fn file_name(header: &Header) -> String {
    format!("{}-{}-{:06}.{ROUTING_EXTENSION}", header.node, header.generation, header.segment)
}

/// Parses the file name of a routing log, or returns `None` if it is not one.
pub(crate) fn named(path: PathBuf) -> Option<Segment> {
    files::parse_name(path, ROUTING_EXTENSION)
}
