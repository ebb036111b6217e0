//! The output check as the gateway performs it: what to send where, and how to report the result. `health/checks.rs`
//! has the decisions.

use std::collections::BTreeMap;

use seam_engines::copy_prompt::PromptKind;
use seam_types::model::{NodeName, coded};
use serde::{Deserialize, Serialize};

use crate::engines::{EndpointId, Target};

/// The values of `gateway.output_check`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckMode {
    /// An endpoint or pair with wrong output gets no requests.
    #[default]
    Enforce,
    /// Wrong output is only reported.
    Observe,
    /// Output is not graded. Only slow and silent endpoints are sent the prompt, to notice their recovery.
    Off,
}

coded!(
    /// The outcome of one prompt. Only the first two say anything about the output.
    Grade {
        /// The output is the expected text.
        Right = "right",
        /// The response is complete, but differs from the expected text.
        Wrong = "wrong",
        /// No complete response arrived in time.
        Timeout = "timeout",
        /// The connection broke, or the engine returned a server error.
        Failed = "failed",
        /// The engine rejected the request, as one without text generation does.
        Rejected = "rejected",
    }
);

/// What one check exercises: an endpoint alone, or with the KV cache of a prefill endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CheckTarget<E = EndpointId> {
    /// The endpoint that computes the prompt of a split check.
    pub prefill: Option<E>,
    /// The endpoint that generates the output.
    pub target: E,
}

/// A [`CheckTarget`] in a form that gateways can exchange. Each endpoint is given as its engine's name and the rank's
/// position in that engine.
pub type NamedCheckTarget = CheckTarget<(NodeName, u16)>;

impl<E> CheckTarget<E> {
    pub fn aggregated(target: E) -> Self {
        Self { prefill: None, target }
    }

    pub fn split(prefill: E, target: E) -> Self {
        Self { prefill: Some(prefill), target }
    }

    pub fn endpoints(&self) -> impl Iterator<Item = &E> {
        self.prefill.iter().chain([&self.target])
    }

    /// Converts each endpoint; `None` if that fails for one.
    pub fn try_map<T>(&self, convert: impl Fn(&E) -> Option<T>) -> Option<CheckTarget<T>> {
        let prefill = match &self.prefill {
            Some(prefill) => Some(convert(prefill)?),
            None => None,
        };
        Some(CheckTarget { prefill, target: convert(&self.target)? })
    }
}

impl CheckTarget<Target> {
    /// The endpoints by id. The ids are valid only in this gateway's router.
    pub fn ids(&self) -> CheckTarget {
        CheckTarget { prefill: self.prefill.as_ref().map(|it| it.endpoint), target: self.target.endpoint }
    }

    /// The endpoints by name. The names are valid in all gateways.
    pub fn names(&self) -> NamedCheckTarget {
        let name = |target: &Target| (target.engine.name.clone(), target.endpoint.rank);
        CheckTarget { prefill: self.prefill.as_ref().map(name), target: name(&self.target) }
    }
}

/// A check that is due.
#[derive(Clone, Debug)]
pub struct Check {
    /// Where to send the prompt.
    pub legs: CheckTarget<Target>,
    /// The model to ask for.
    pub model: String,
    /// The kind of prompt.
    pub kind: PromptKind,
    /// The prompt goes to the chat route, and not to `/v1/completions`.
    pub is_chat: bool,
    /// The prompt is longer by this many tokens than others of its kind.
    pub padding_tokens: u64,
    /// The prompt and its output have to fit into this many tokens.
    pub context_tokens: u64,
    /// A failure is expected, so the control is sent the prompt at the same time instead of after the failure.
    pub is_failure_likely: bool,
}

impl Check {
    /// Builds the result of this check, with `has_broken` and `is_overloaded` unset.
    #[must_use]
    pub fn result(&self, grade: Grade, control: Option<(&CheckTarget<Target>, Grade)>, took_ms: u64) -> CheckResult {
        let targets = self.legs.endpoints().chain(control.into_iter().flat_map(|(legs, _)| legs.endpoints()));
        CheckResult {
            subject: self.legs.names(),
            processes: targets.map(|it| (it.engine.name.clone(), it.engine.process)).collect(),
            kind: self.kind,
            is_chat: self.is_chat,
            grade,
            has_broken: false,
            is_overloaded: false,
            control: control.map(|(legs, grade)| (legs.names(), grade)),
            took_ms,
        }
    }
}

/// The result of a check. It has no text, because an engine that mixes up KV caches may answer with a client's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// What was checked.
    pub subject: NamedCheckTarget,
    /// The [process](crate::Contact::process) of each engine that took part.
    #[serde(default)]
    pub processes: BTreeMap<NodeName, u64>,
    /// See [`Check::is_chat`].
    #[serde(default)]
    pub is_chat: bool,
    /// The prompt failed after an engine had received it, so it may have crashed that engine.
    #[serde(default)]
    pub has_broken: bool,
    /// The engine refused the prompt with 429 or 503.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_overloaded: bool,
    /// The kind of prompt.
    pub kind: PromptKind,
    /// The outcome.
    pub grade: Grade,
    /// The control that was sent the same prompt, and its outcome.
    pub control: Option<(NamedCheckTarget, Grade)>,
    /// The time since the check began, in milliseconds.
    pub took_ms: u64,
}

/// The two texts of a failed check. They are kept in memory only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The words that the prompt asked for.
    pub expected: String,
    /// The engine's output.
    pub received: String,
}

/// A result as gateways send it to each other.
pub type SharedCheck = (CheckResult, Option<Sample>);
