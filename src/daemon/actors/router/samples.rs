//! The texts of failed output checks. They stay out of the router, so that no journal stores them: an engine that mixes
//! up KV caches may answer a check with a client's text.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use seam_router::{Finding, NamedCheckTarget, Sample};

/// The maximum number of endpoints and pairs whose samples are kept. Beyond it, the sample of the oldest failure is
/// dropped. If that endpoint or pair still gives wrong output, it fails another check within a minute.
const MAX_SAMPLES: usize = 1_024;

/// The latest sample of each endpoint or pair, oldest first.
#[derive(Default)]
pub(super) struct Samples(Mutex<VecDeque<(NamedCheckTarget, Sample)>>);

impl Samples {
    pub(super) fn add(&self, subject: &NamedCheckTarget, sample: &Sample) {
        let mut samples = self.lock();
        samples.retain(|(known, _)| known != subject);
        samples.push_back((subject.clone(), sample.clone()));
        if samples.len() > MAX_SAMPLES {
            samples.pop_front();
        }
    }

    pub(super) fn attach(&self, findings: &mut [Finding]) {
        let samples = self.lock();
        for finding in findings {
            finding.sample = samples.iter().find(|(subject, _)| *subject == finding.subject).map(|(_, it)| it.clone());
        }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(NamedCheckTarget, Sample)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
