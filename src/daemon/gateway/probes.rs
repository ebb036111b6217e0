//! What the prompts of the output check have shown about each endpoint and pair. Only a survey keeps this.

use std::collections::BTreeMap;

use seam_engines::copy_prompt::PromptKind;
use seam_router::{Check, Grade, NamedCheckTarget, Sample};

/// The limit on recorded endpoints and pairs. Further ones count as not checked.
const MAX_SUBJECTS: usize = 65_536;

/// The times of one response, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Timing {
    /// The time from sending the leg that generates the output until its first token.
    pub first_token_ms: f64,
    /// The time per output token, or `None` if the tokens arrived together.
    pub token_ms: Option<f64>,
}

/// The results of the prompts that were sent to one endpoint or pair.
#[derive(Clone, Debug, Default)]
pub struct Probes {
    /// The number of prompts with each grade. `None` stands for a 429 or 503.
    pub grades: BTreeMap<Option<Grade>, usize>,
    /// The texts of the last wrong answer.
    pub sample: Option<Sample>,
    /// The longest check that the endpoint or pair has answered, which is therefore safe to repeat.
    pub repeatable: Option<Check>,
    /// The response times from repeating that check.
    pub timings: Vec<Timing>,
}

#[derive(Clone, Debug, Default)]
pub struct ProbeLog {
    /// The number of prompts that were sent. A split request counts once.
    pub prompts: usize,
    pub subjects: BTreeMap<NamedCheckTarget, Probes>,
}

impl Probes {
    pub fn repeats_long_prompt(&self) -> bool {
        self.repeatable.as_ref().is_some_and(|check| check.kind == PromptKind::Long)
    }
}

impl ProbeLog {
    pub(super) fn record(&mut self, check: Check, grade: Option<Grade>, sample: Option<Sample>) {
        let subject = check.legs.names();
        if self.subjects.len() >= MAX_SUBJECTS && !self.subjects.contains_key(&subject) {
            return;
        }
        let probes = self.subjects.entry(subject).or_default();
        *probes.grades.entry(grade).or_default() += 1;
        probes.sample = sample.or(probes.sample.take());
        let is_answered = matches!(grade, Some(Grade::Right | Grade::Wrong));
        if is_answered && check.kind != PromptKind::Cached && !probes.repeats_long_prompt() {
            // Drop the padding, because it depends on the engine's settings, and times are comparable only for similar
            // prompts.
            probes.repeatable = Some(Check { padding_tokens: 0, ..check });
        }
    }
}
