//! Samples that engines report of transfers that they made themselves.

use std::collections::BTreeMap;

use super::{Agency, Service, ServiceError};
use crate::agent::serve::gateway::ask;
use crate::agent::serve::questions::Question;
use crate::api::{ReportedOutcome, SampleReport, SampleVerdict};
use crate::core::Mono;
use crate::health::{Discard, Handover, Input, Output, Sample, SampleKind, SampleOutcome};
use crate::model::{NodeName, PathSpec};

/// Fetches in one message to another agent at most, well within the bytes of a question.
const AT_ONCE: usize = 200;

impl Service {
    /// Takes each sample that counts, the oldest first; says of each whether health has used it. Those of what
    /// this host's engine fetched go to the hosts whose paths they took.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn samples(&self, samples: Vec<SampleReport>) -> Result<Vec<SampleVerdict>, ServiceError> {
        let agency = self.agency()?;
        let now = agency.links.clock.now().mono;
        let mut verdicts: Vec<Result<(), String>> = Vec::with_capacity(samples.len());
        let mut found = Vec::new();
        for (at, report) in samples.iter().enumerate() {
            let sample = agency.sample(now, report);
            verdicts.push(sample.as_ref().map(|_| ()).map_err(Clone::clone));
            found.extend(sample.ok().map(|(path, sample)| (at, path, sample)));
        }
        // Those that ended just now come last.
        found.sort_by_key(|(_, _, sample)| sample.taken.unwrap_or(Mono(u64::MAX)));
        for (at, path, sample) in found {
            if let Some(verdict) = verdicts.get_mut(at) {
                *verdict = agency.take(&path, sample).await;
            }
        }
        let mut verdicts: Vec<SampleVerdict> = verdicts.into_iter().map(verdict).collect();
        agency.pass_on(&samples, &mut verdicts).await;
        Ok(verdicts)
    }

    /// Takes what another host's engine fetched from this one's. Engines never come near the wire, so that what worked
    /// counts as a handover, less the steps in which that engine looks whether it is done.
    pub(crate) async fn pulls(
        &self,
        reports: &[SampleReport],
        step_ms: f64,
    ) -> Result<Vec<SampleVerdict>, ServiceError> {
        let agency = self.agency()?;
        let take = async |report: &SampleReport| {
            let (path, sample) = agency.sample(agency.links.clock.now().mono, report)?;
            let Sample { outcome: SampleOutcome::Ok, elapsed_ms, bytes, inflight_bytes, .. } = sample else {
                return agency.take(&path, sample).await;
            };
            let least_ms = (elapsed_ms - 2.0 * step_ms).max(0.0);
            let handover =
                Handover { least_ms, most_ms: elapsed_ms, bytes, new_bytes: bytes, beside_bytes: inflight_bytes };
            agency.offer(&path, Input::Handover { path: path.id.clone(), handover }, elapsed_ms, bytes).await
        };
        let mut verdicts = Vec::with_capacity(reports.len());
        for report in reports {
            verdicts.push(verdict(take(report).await));
        }
        Ok(verdicts)
    }
}

fn verdict(taken: Result<(), String>) -> SampleVerdict {
    SampleVerdict { accepted: taken.is_ok(), reason: taken.err() }
}

impl Agency {
    /// Tells prefill hosts what this host's engine fetched from them, and puts their word in `verdicts`.
    async fn pass_on(&self, reports: &[SampleReport], verdicts: &mut [SampleVerdict]) {
        let Some(hosted) = self.links.hosted.get() else { return };
        let step_ms = hosted.summary().load.token_time_ms.unwrap_or(0.0);
        let mut by_source = BTreeMap::<&NodeName, Vec<_>>::new();
        for (report, verdict) in reports.iter().zip(verdicts).filter(|(report, _)| report.destination == self.node) {
            if let Some(source) = &report.source {
                by_source.entry(source).or_default().push((report, verdict));
            }
        }
        for (source, mut all) in by_source {
            for some in all.chunks_mut(AT_ONCE) {
                let reports = some.iter().map(|(report, _)| (*report).clone()).collect();
                let said: Option<Vec<_>> =
                    ask(&self.links, &self.node, source, &Question::Pulls { reports, step_ms }).await;
                let mut said = said.into_iter().flatten();
                let silent = || verdict(Err(format!("source: found {source}, allowed a member that answers")));
                some.iter_mut().for_each(|(_, verdict)| **verdict = said.next().unwrap_or_else(silent));
            }
        }
    }

    /// What a report says, and of which path.
    fn sample(&self, now: Mono, report: &SampleReport) -> Result<(PathSpec, Sample), String> {
        if let Some(source) = report.source.as_ref().filter(|source| **source != self.node) {
            return Err(format!(
                "source: found {source}, allowed {}: a node takes samples of its own paths",
                self.node
            ));
        }
        let meets = |path: &&PathSpec| {
            path.id.destination == report.destination && report.rail.as_ref().is_none_or(|rail| path.id.rail == *rail)
        };
        let path =
            self.links.known(|directory| directory.paths().find(meets).cloned()).ok_or_else(|| match &report.rail {
                Some(rail) => format!("rail: no path to {} on rail {rail}", report.destination),
                None => format!("destination: no path to {}", report.destination),
            })?;
        let outcome = match report.outcome {
            ReportedOutcome::Ok => SampleOutcome::Ok,
            ReportedOutcome::Timeout => SampleOutcome::Lost,
            ReportedOutcome::Error => SampleOutcome::Failed,
            ReportedOutcome::Cancelled => {
                return Err("outcome: a cancelled request says nothing about its path".to_owned());
            }
        };
        let age_ns = |age_ms: u64| age_ms.saturating_mul(1_000_000);
        let sample = Sample {
            path: path.id.clone(),
            kind: SampleKind::Reported,
            outcome,
            elapsed_ms: report.duration_ms,
            // What never arrived explains no time on the wire.
            bytes: if outcome == SampleOutcome::Ok { report.bytes } else { 0 },
            attempted_bytes: report.bytes,
            inflight_bytes: report.inflight_bytes.unwrap_or(0),
            // Not known; health asks only its own samples whether this host is late.
            late_ms: 0.0,
            // What ended just now is as new as the turn that takes it, and no probe comes between.
            taken: report.age_ms.filter(|age_ms| *age_ms > 0).map(|age_ms| Mono(now.0.saturating_sub(age_ns(age_ms)))),
        };
        Ok((path, sample))
    }

    /// Health's word on one sample.
    async fn take(&self, path: &PathSpec, sample: Sample) -> Result<(), String> {
        let (duration_ms, bytes) = (sample.elapsed_ms, sample.attempted_bytes);
        self.offer(path, Input::Sample(sample), duration_ms, bytes).await
    }

    async fn offer(&self, path: &PathSpec, input: Input, duration_ms: f64, bytes: u64) -> Result<(), String> {
        let health = self.links.health.get().ok_or("the agent is shutting down")?;
        let discard = |said: &[Output]| {
            said.iter().find_map(|output| match output {
                Output::Discarded { reason, .. } => Some(*reason),
                Output::Report(_)
                | Output::Transition { .. }
                | Output::Gone(_)
                | Output::Refused(_)
                | Output::Canary(_)
                | Output::Frozen(_) => None,
            })
        };
        let heard = health.hear(input, discard).await.map_err(|full| {
            self.links.metrics.dropped("health");
            format!("{} samples are waiting already", full.limit)
        })?;
        match heard.ok_or("the agent is shutting down")? {
            None => {
                self.links.path_used(&path.id);
                Ok(())
            }
            Some(discard) => Err(why(discard, duration_ms, bytes, path.bandwidth_gbps)),
        }
    }
}

/// Which field of a report health did not take, and why.
fn why(discard: Discard, duration_ms: f64, bytes: u64, gbps: f64) -> String {
    match discard {
        Discard::Invalid => format!("duration_ms: found {duration_ms}, allowed a finite number of at least 0"),
        Discard::Implausible => format!(
            "duration_ms: {discard}: found {duration_ms} for {bytes} bytes on a rail of {gbps} Gb/s, allowed at \
             least half of what the wire takes and at most a day"
        ),
        Discard::Reordered => {
            format!("age_ms: {discard}: older than what is known of its path already, or than a minute")
        }
        Discard::EarlierLife => format!("age_ms: {discard}: it began before its path was there"),
        Discard::Late | Discard::Frozen => {
            format!("{discard}: this host itself is late most of the time, send it again later")
        }
        Discard::UnknownPath | Discard::TooManyPaths => format!("destination: {discard}"),
    }
}
