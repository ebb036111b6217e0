//! The result of an examination, as `seamctl check --json` prints it.

use std::collections::BTreeMap;

use seam_router::{EngineRole, Sample};
use seam_types::model::{NodeName, coded};
use serde::{Deserialize, Serialize};

/// The results of examining a fleet.
#[derive(Debug, Serialize)]
pub struct Examination {
    /// The engines, in the order in which they were given or found.
    pub engines: Vec<EngineResult>,
    /// The results for the compatible pairs of prefill and decode engines.
    pub pairs: Vec<PairResult>,
    /// The faults, and the parts that could not be examined, each with a suggested action. Empty if the fleet has
    /// passed.
    pub problems: Vec<String>,
    /// Observations that are worth knowing, but are not faults.
    pub notes: Vec<String>,
    /// Changes to the engines' flags that would help a gateway, each with the engines that it applies to.
    pub flags: BTreeMap<String, Vec<NodeName>>,
    /// The number of prompts sent. A split request counts once.
    pub prompts: usize,
}

/// The results for one engine.
#[derive(Debug, Serialize)]
pub struct EngineResult {
    /// The name that a gateway would give the engine.
    pub name: NodeName,
    /// The engine's base URL.
    pub url: String,
    /// The legs that the engine serves.
    pub role: EngineRole,
    /// The engine's base model; `None` if it lists none.
    pub model: Option<String>,
    /// The engine's state, as `seamctl engines` shows it.
    pub state: &'static str,
    /// Whether the engine served other clients during the examination.
    pub is_busy: bool,
    /// The result of the output check.
    pub output: Output,
    /// The counts of the engine's answers to aggregated requests, which need no KV transfer.
    pub answers: Answers,
    /// The expected and the received text of one answer, if the engine's output is wrong or doubtful.
    pub sample: Option<Sample>,
    /// The time per output token on the engine's slowest rank.
    pub token: Option<Speed>,
    /// The time to first token for a long prompt, on the engine's slowest rank.
    pub prefill: Option<Speed>,
    /// The settings that the engine reports, such as `version`.
    pub settings: BTreeMap<String, String>,
    /// The settings in which the engine differs from its peers, each with the engine's value and the peers' value.
    pub differences: Vec<String>,
    /// Whether one of the examination's problems is attributed to this engine.
    pub is_at_fault: bool,
}

/// Counts of graded answers.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Answers {
    /// The number of answers that passed.
    pub right: usize,
    /// The number of answers that failed.
    pub wrong: usize,
}

/// The results for one pair of a prefill and a decode engine.
#[derive(Debug, Serialize)]
pub struct PairResult {
    /// The engine that sends the KV cache.
    pub prefill: NodeName,
    /// The engine that receives the KV cache.
    pub decode: NodeName,
    /// The result of the output check.
    pub output: Output,
    /// The estimated KV transfer time: the decode engine's time to first token for a long prompt, minus the time of one
    /// token.
    pub transfer: Option<Speed>,
    /// The transfer rate: the size of the long prompt's KV cache divided by `transfer`. `None` if the KV size of a
    /// token is unknown.
    pub gigabytes_per_s: Option<f64>,
    /// The ratio of `transfer` to the time that the decode engine needs to compute the prompt itself. It is set only if
    /// computing is clearly faster.
    pub times_computing: Option<f64>,
    /// Whether `transfer` includes the prefill. It does if the connector starts the prefill and decode legs at once.
    pub includes_prefill: bool,
}

coded!(
    /// The result of the output check for an engine or pair, ordered from best to worst.
    Output {
        /// The engine or pair passed.
        Right = "right",
        /// No prompt finished.
        Unchecked = "unchecked",
        /// Every prompt was rejected.
        Rejected = "rejected",
        /// The output may be wrong. Either the engine fails most prompts while its peers pass, or it fails all prompts
        /// and no peer proves that the model can pass them.
        Doubtful = "doubtful",
        /// A prompt ended with an error.
        Error = "error",
        /// A prompt got no response in time.
        Timeout = "timeout",
        /// The engine or pair fails prompts that a peer passes.
        Wrong = "wrong",
    }
);

/// A measured time, and how it compares with the times of peers.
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
    /// `ms` divided by the median of the peer group, which includes this measurement; `None` without peers.
    pub ratio: Option<f64>,
    /// Whether the time exceeds the peers' by more than chance or the load from other clients can explain.
    pub is_slow: bool,
}

impl EngineResult {
    /// The key that groups an engine with its peers: its model and its role.
    pub(super) fn group(&self) -> (Option<String>, EngineRole) {
        (self.model.clone(), self.role)
    }
}
