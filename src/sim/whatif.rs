//! Offline what-if decisions: takes one JSON line that describes pools and their samples, and returns a decision
//! record.

mod fields;
mod read;

use std::sync::Arc;

use seam_cores::health::window::Point;
use seam_cores::health::{Thresholds, health_of};
use seam_cores::policy::decide::{Candidate, MAX_EXCLUDED_FRACTION, Target, Terms, decide};
use seam_cores::policy::record::DecisionRecord;
use seam_types::model::{Capacity, DecisionId, Evidence, NodeName, Profile, RiskGroup, Workload};

/// The maximum number of bytes in a line.
pub const MAX_LINE_BYTES: usize = 16 * 1024 * 1024;
/// The maximum number of pools in a line.
pub const MAX_POOLS: usize = 4096;
/// The maximum number of samples in a line, over all pools.
pub const MAX_SAMPLES: usize = 100_000;

/// An error in a what-if line.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum WhatIfError {
    /// The line is longer than [`MAX_LINE_BYTES`].
    #[error("line: found {found} bytes, allowed at most {MAX_LINE_BYTES}")]
    TooLong {
        /// The line's length in bytes.
        found: usize,
    },
    /// The line is not valid JSON.
    #[error("line: not JSON: {0}")]
    NotJson(String),
    /// A field is invalid.
    #[error("{field}: found {found}, allowed {allowed}")]
    Field {
        /// The field's path, such as `pools[1].samples[3][0]`.
        field: String,
        /// The value found, truncated for printing.
        found: String,
        /// The allowed values.
        allowed: String,
    },
}

/// Makes the routing decision for one input line. The resulting record has the id `what-if.0.NUMBER`, where `NUMBER` is
/// `number`.
///
/// In the line, `workload` gives the request's class (by name or by its fields), `pools` lists the candidates, and
/// `thresholds` may override any of the thresholds. Each pool's samples are fed to the health model in order, and then
/// one request is routed. Fields that a line cannot supply (time, node, request, lease) are null in the record.
///
/// # Errors
/// Names the field at fault, what was found and what is allowed.
pub fn decide_line(line: &str, profile: Profile, number: u64) -> Result<DecisionRecord, WhatIfError> {
    let query = read::line(line, profile)?;
    let candidates: Vec<Candidate> =
        query.pools.into_iter().map(|pool| pool.candidate(profile, &query.thresholds)).collect();
    let terms = Terms {
        max_excluded_fraction: MAX_EXCLUDED_FRACTION,
        ..Terms::new(profile, &query.thresholds, &query.workload)
    };
    let decision = decide(&terms, &candidates);
    let node = NodeName::new("what-if").map_err(|error| fields::invalid("id", &error))?;
    let id = DecisionId { node, generation: 0, input: number };
    let undecided = DecisionRecord::undecided(id, Arc::new(query.workload), profile);
    Ok(undecided.with_decision(&candidates, &decision))
}

/// A parsed line.
struct Query {
    thresholds: Thresholds,
    workload: Workload,
    pools: Vec<Pool>,
}

/// One pool of a parsed line.
struct Pool {
    target: Target,
    risk_group: Option<RiskGroup>,
    capacity: Capacity,
    samples: Vec<Point>,
    /// The age of each sample in whole milliseconds, oldest first.
    ages_ms: Option<Vec<u64>>,
}

impl Pool {
    fn candidate(self, profile: Profile, thresholds: &Thresholds) -> Candidate {
        let evidence = if self.samples.is_empty() { Evidence::None } else { Evidence::Own };
        let health = health_of(profile, thresholds, &self.samples, self.ages_ms.as_deref());
        Candidate {
            risk_group: self.risk_group,
            health_age_ms: self.ages_ms.and_then(|ages| ages.last().copied()),
            evidence,
            ..Candidate::new(Arc::new(self.target), health, self.capacity)
        }
    }
}
