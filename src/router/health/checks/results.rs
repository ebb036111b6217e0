//! The results of the output check as operators see them: `GET /v1/checks`, `seamctl check` and the console.

use std::fmt;

use seam_engines::copy_prompt::PromptKind;
use seam_types::model::{NodeName, coded};
use serde::{Deserialize, Serialize};

use super::check::{CheckMode, Grade, NamedCheckTarget, Sample};

/// The response to `GET /v1/checks`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CheckReport {
    /// The gateway's `gateway.output_check`.
    pub mode: CheckMode,
    /// Whether checks that were asked for, or that follow up a failure, are still to be made.
    pub is_pending: bool,
    /// The findings of wrong output: first the current ones, then those that have ended, newest first.
    pub findings: Vec<Finding>,
    /// The last result of each endpoint and pair.
    pub results: Vec<LastResult>,
    /// The pass rate of each model.
    pub models: Vec<ModelResults>,
}

coded!(
    /// The narrowest part of the fleet that explains wrong output.
    Part {
        /// An engine, or some of its ranks.
        Engine = "engine",
        /// The KV caches that an engine or rank sends, to any decode engine.
        Sending = "sending",
        /// The KV caches that an engine or rank receives, from any prefill engine.
        Receiving = "receiving",
        /// The KV transfer between two engines.
        Pair = "pair",
        /// All endpoints of a model that once passed.
        Model = "model",
    }
);

coded!(
    /// The reason why the check does not exclude something with wrong output.
    NotExcluded {
        /// `gateway.output_check` is `observe`.
        Observing = "observing",
        /// The engine's URL is a balancer.
        Balancer = "balancer",
        /// The model's healthy endpoints pass fewer than four prompts in five.
        WeakModel = "weak_model",
        /// All endpoints of the model fail, so no control can confirm the verdict.
        TooMany = "too_many",
        /// One of the other reasons applies, but the engine is drained and so gets no requests anyway.
        Drained = "drained",
    }
);

/// One verdict of wrong output.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// What is at fault.
    pub part: Part,
    /// The engine at fault, or the prefill engine of a pair. For a model, the engine that failed last.
    pub engine: NodeName,
    /// The ranks at fault; empty if all are.
    pub ranks: Vec<u32>,
    /// The decode engine of a pair.
    pub decode: Option<NodeName>,
    /// The model that was asked for.
    pub model: String,
    /// The kind of prompt that failed.
    pub prompt: PromptKind,
    /// Why the faulty part is not excluded from routing; `None` if it is excluded.
    pub not_excluded: Option<NotExcluded>,
    /// The time at which the faulty part last passed a check, in milliseconds since the Unix epoch; `None` if it never
    /// passed.
    pub last_pass_ms: Option<u64>,
    /// The time of the verdict.
    pub since_ms: u64,
    /// The time at which the faulty part passed again, was removed, or was explained by another finding.
    pub ended_ms: Option<u64>,
    /// The endpoints of the failed checks.
    pub subject: NamedCheckTarget,
    /// The texts of the last failed check.
    pub sample: Option<Sample>,
    /// The ids of the requests that the faulty part has served since its last pass, newest first. Set only with
    /// `?requests=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<Vec<String>>,
}

/// The last short check of an endpoint or a pair.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastResult {
    /// The engine, or the prefill engine of a pair.
    pub engine: NodeName,
    /// The rank, if the engine has several.
    pub rank: Option<u32>,
    /// The decode engine of a pair.
    pub decode: Option<NodeName>,
    /// The outcome of the check; `None` if the endpoint or pair is down or drained, or has not been checked.
    pub grade: Option<Grade>,
}

/// The short checks of one model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelResults {
    /// The model's name.
    pub model: String,
    /// The number of prompts recently sent to the model's healthy endpoints.
    pub prompts: u32,
    /// The part of `prompts` that passed.
    pub passed: u32,
    /// The reason why the model's output cannot be checked; `None` if it can be.
    pub cannot_be_checked: Option<String>,
    /// Set if checks have crashed its engines, or if some of its engines have other weights that have never passed.
    #[serde(default)]
    pub warning: Option<String>,
}

impl Finding {
    /// Whether the engine with this name is involved.
    #[must_use]
    pub fn concerns(&self, engine: &NodeName) -> bool {
        self.engine == *engine || self.decode.as_ref() == Some(engine)
    }

    /// Whether both findings are about the same part, perhaps at different times.
    pub fn is_like(&self, other: &Self) -> bool {
        let is_same_engine = (&self.engine, &self.decode) == (&other.engine, &other.decode);
        (self.part, &self.model) == (other.part, &other.model) && (is_same_engine || self.part == Part::Model)
    }

    /// Whether the finding affects an attempt on these engines.
    pub fn covers(&self, prefill: Option<&NodeName>, decode: Option<&NodeName>) -> bool {
        let is_prefill = prefill == Some(&self.engine);
        let is_decode = decode == Some(&self.engine);
        match self.part {
            Part::Engine => is_prefill || is_decode,
            Part::Sending => is_prefill,
            // A fault in receiving also affects aggregated requests, because the engine caches the KV data that it has
            // received and may reuse it for them.
            Part::Receiving => is_decode,
            Part::Pair => is_prefill && decode == self.decode.as_ref(),
            Part::Model => true,
        }
    }

    /// What is wrong, as a sentence without its full stop.
    #[must_use]
    pub fn headline(&self) -> String {
        self.fault().line()
    }

    /// Describes what the gateway does about the finding.
    #[must_use]
    pub fn action(&self) -> &'static str {
        match self.not_excluded {
            None => "requests avoid it until it passes again",
            Some(NotExcluded::Observing) => "it still gets requests, because gateway.output_check is observe",
            Some(NotExcluded::Balancer) => "it still gets requests, because its URL is a balancer",
            Some(NotExcluded::WeakModel) => {
                "it still gets requests, because healthy endpoints often fail the check too"
            }
            Some(NotExcluded::Drained) => "it is drained",
            Some(NotExcluded::TooMany) => {
                "it still gets requests, because no endpoint passes the check and confirms it"
            }
        }
    }
}

/// One line with the texts quoted and escaped.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.headline())?;
        if let Some(Sample { expected, received }) = &self.sample {
            write!(f, " (expected {expected:?}, received {received:?})")?;
        }
        write!(f, "; {}", self.action())
    }
}
