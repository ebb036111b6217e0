//! The result of an examination, as `seamctl check --json` prints it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::model::{NodeName, coded};
use crate::cores::routing::{EngineRole, Sample};

/// What was found in a fleet.
#[derive(Debug, Serialize)]
pub struct Examination {
    /// The engines, in the order in which they were given or found.
    pub engines: Vec<EngineResult>,
    /// The prefill and decode engines that fit each other.
    pub pairs: Vec<PairResult>,
    /// What is at fault or could not be examined, each with what to do. Empty if the fleet has passed.
    pub problems: Vec<String>,
    /// What is worth knowing, and is no fault.
    pub notes: Vec<String>,
    /// Changes to the engines' flags that would help a gateway, each with its engines.
    pub flags: BTreeMap<String, Vec<NodeName>>,
    /// The prompts that were sent. A split one counts once.
    pub prompts: usize,
}

/// One engine.
#[derive(Debug, Serialize)]
pub struct EngineResult {
    /// The name that a gateway would give it.
    pub name: NodeName,
    /// Its base URL.
    pub url: String,
    /// The legs that it serves.
    pub role: EngineRole,
    /// Its base model; `None` if it lists none.
    pub model: Option<String>,
    /// Its state, as `seamctl engines` shows it.
    pub state: &'static str,
    /// It served other clients meanwhile.
    pub is_busy: bool,
    /// The result of the output check.
    pub output: Output,
    /// Its answers without a KV transfer.
    pub answers: Answers,
    /// The texts of an answer, if its output is wrong or doubtful.
    pub sample: Option<Sample>,
    /// The time per output token of its slowest rank.
    pub token: Option<Speed>,
    /// The time of its slowest rank until the first token of a long prompt.
    pub prefill: Option<Speed>,
    /// The settings that it reports, such as `version`.
    pub settings: BTreeMap<String, String>,
    /// The settings in which it differs from its peers, with both values.
    pub differences: Vec<String>,
    /// One of the problems is this engine's.
    pub is_at_fault: bool,
}

/// Counts of graded answers.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Answers {
    /// Those that have passed.
    pub right: usize,
    /// Those that have not.
    pub wrong: usize,
}

/// A prefill and a decode engine.
#[derive(Debug, Serialize)]
pub struct PairResult {
    /// The engine that sends the KV cache.
    pub prefill: NodeName,
    /// The engine that receives it.
    pub decode: NodeName,
    /// The result of the output check.
    pub output: Output,
    /// The decode engine's time until the first token of a long prompt, less the time of one token.
    pub transfer: Option<Speed>,
    /// The size of that prompt's KV cache divided by `transfer`; `None` if the size of a token is unknown.
    pub gigabytes_per_s: Option<f64>,
    /// `transfer` divided by the time in which the decode engine computes such a prompt, if that is clearly shorter.
    pub times_computing: Option<f64>,
    /// The connector starts both legs at once, so `transfer` includes the prefill.
    pub includes_prefill: bool,
}

coded!(
    /// What an engine or pair has answered, from best to worst.
    Output {
        /// It has passed.
        Right = "right",
        /// No prompt has ended.
        Unchecked = "unchecked",
        /// It has rejected every prompt.
        Rejected = "rejected",
        /// It fails most prompts, unlike its peers; or all, and no peer proves that its model can pass.
        Doubtful = "doubtful",
        /// A prompt ended with an error.
        Error = "error",
        /// A prompt got no response in time.
        Timeout = "timeout",
        /// It fails prompts that a peer passes.
        Wrong = "wrong",
    }
);

/// A time, and how it compares.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Speed {
    /// The median, in milliseconds.
    pub ms: f64,
    /// The fastest sample.
    pub min_ms: f64,
    /// The number of samples.
    pub samples: usize,
    /// The rank that was timed, if the engine has several.
    pub rank: Option<u32>,
    /// `ms` divided by the median of its peers and itself; `None` without peers.
    pub ratio: Option<f64>,
    /// Neither chance nor other clients explain the difference.
    pub is_slow: bool,
}

impl EngineResult {
    /// Equal among peers.
    pub(super) fn group(&self) -> (Option<String>, EngineRole) {
        (self.model.clone(), self.role)
    }
}
