//! Feeds the health core with samples that engines report for their own KV transfers.

use std::collections::BTreeMap;

use seam_cores::health::{Discard, Handover, Input, Output, Sample, SampleKind, SampleOutcome};
use seam_types::api::{ReportedOutcome, SampleReport, SampleVerdict};
use seam_types::core::Mono;
use seam_types::model::{NodeName, PathSpec};

use super::{Service, ServiceError, ServiceInner};
use crate::rpc::Rpc;
use crate::rpc::client::call_one;

/// Maximum number of fetches per RPC, well within the RPC size limit.
const MAX_BATCH: usize = 200;

impl Service {
    /// Submits the valid samples, oldest first, and returns whether the health core accepted each. Samples of fetches
    /// by this host's engine are forwarded to the source hosts, which own those paths.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub async fn samples(&self, samples: Vec<SampleReport>) -> Result<Vec<SampleVerdict>, ServiceError> {
        let inner = self.inner()?;
        let now = inner.cores.clock.now().mono;
        let mut verdicts: Vec<Result<(), String>> = Vec::with_capacity(samples.len());
        let mut found = Vec::new();
        for (at, report) in samples.iter().enumerate() {
            let sample = inner.sample(now, report);
            verdicts.push(sample.as_ref().map(|_| ()).map_err(Clone::clone));
            found.extend(sample.ok().map(|(path, sample)| (at, path, sample)));
        }
        // Samples without an age have just ended, so they sort last.
        found.sort_by_key(|(_, _, sample)| sample.taken.unwrap_or(Mono(u64::MAX)));
        for (at, path, sample) in found {
            if let Some(verdict) = verdicts.get_mut(at) {
                *verdict = inner.take(&path, sample).await;
            }
        }
        let mut verdicts: Vec<SampleVerdict> = verdicts.into_iter().map(verdict).collect();
        inner.forward_fetches(&samples, &mut verdicts).await;
        Ok(verdicts)
    }

    /// Accepts samples of the KV fetches that another host's engine has made from this host. Engines never approach
    /// line rate, so a successful fetch is submitted as a [`Handover`], not as a sample. The engine may have spent up
    /// to two steps (of `step_ms` each) polling for completion, so the handover's shortest possible duration is the
    /// reported one minus two steps.
    pub(crate) async fn pulls(
        &self,
        reports: &[SampleReport],
        step_ms: f64,
    ) -> Result<Vec<SampleVerdict>, ServiceError> {
        let inner = self.inner()?;
        let take = async |report: &SampleReport| {
            let (path, sample) = inner.sample(inner.cores.clock.now().mono, report)?;
            let Sample { outcome: SampleOutcome::Ok, elapsed_ms, bytes, inflight_bytes, .. } = sample else {
                return inner.take(&path, sample).await;
            };
            let least_ms = (elapsed_ms - 2.0 * step_ms).max(0.0);
            let handover =
                Handover { least_ms, most_ms: elapsed_ms, bytes, new_bytes: bytes, beside_bytes: inflight_bytes };
            inner.offer(&path, Input::Handover { path: path.id.clone(), handover }, elapsed_ms, bytes).await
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

impl ServiceInner {
    /// Forwards samples of this engine's fetches to their prefill hosts, and stores the results in `verdicts`.
    async fn forward_fetches(&self, reports: &[SampleReport], verdicts: &mut [SampleVerdict]) {
        let Some(hosted) = self.parts.hosted.get() else { return };
        let step_ms = hosted.summary().load.token_time_ms.unwrap_or(0.0);
        let mut by_source = BTreeMap::<&NodeName, Vec<_>>::new();
        for (report, verdict) in reports.iter().zip(verdicts).filter(|(report, _)| report.destination == self.node) {
            if let Some(source) = &report.source {
                by_source.entry(source).or_default().push((report, verdict));
            }
        }
        for (source, mut all) in by_source {
            for some in all.chunks_mut(MAX_BATCH) {
                let reports = some.iter().map(|(report, _)| (*report).clone()).collect();
                let responses: Option<Vec<_>> =
                    call_one(&self.cores, &self.node, source, &Rpc::Pulls { reports, step_ms }).await;
                let mut responses = responses.into_iter().flatten();
                let no_response = || verdict(Err(format!("source: found {source}, allowed a reachable mesh member")));
                some.iter_mut().for_each(|(_, verdict)| **verdict = responses.next().unwrap_or_else(no_response));
            }
        }
    }

    /// Converts a report to a sample, and finds its path.
    fn sample(&self, now: Mono, report: &SampleReport) -> Result<(PathSpec, Sample), String> {
        if let Some(source) = report.source.as_ref().filter(|source| **source != self.node) {
            return Err(format!(
                "source: found {source}, allowed {}: a node accepts samples only for its own paths",
                self.node
            ));
        }
        let is_match = |path: &&PathSpec| {
            path.id.destination == report.destination && report.rail.as_ref().is_none_or(|rail| path.id.rail == *rail)
        };
        let path =
            self.cores.read_directory(|directory| directory.paths().find(is_match).cloned()).ok_or_else(|| {
                match &report.rail {
                    Some(rail) => format!("rail: no path to {} on rail {rail}", report.destination),
                    None => format!("destination: no path to {}", report.destination),
                }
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
            // Count bytes only on success: a failed transfer did not spend its time sending them.
            bytes: if outcome == SampleOutcome::Ok { report.bytes } else { 0 },
            attempted_bytes: report.bytes,
            inflight_bytes: report.inflight_bytes.unwrap_or(0),
            // Report no scheduling delay, because the delay during this sample is unknown. This is harmless: the health
            // core judges this host's delay only from the samples that the agent has measured itself.
            late_ms: 0.0,
            // Leave the time unset if the report has no age. The health core then timestamps the sample when it
            // processes it, so the sample is never discarded for being older than a probe.
            taken: report.age_ms.filter(|age_ms| *age_ms > 0).map(|age_ms| Mono(now.0.saturating_sub(age_ns(age_ms)))),
        };
        Ok((path, sample))
    }

    /// Submits one sample to the health core; the error is the reason it was discarded.
    async fn take(&self, path: &PathSpec, sample: Sample) -> Result<(), String> {
        let duration_ms = sample.elapsed_ms;
        let bytes = sample.attempted_bytes;
        self.offer(path, Input::Sample(sample), duration_ms, bytes).await
    }

    async fn offer(&self, path: &PathSpec, input: Input, duration_ms: f64, bytes: u64) -> Result<(), String> {
        let health = self.cores.health.get().ok_or("the agent is shutting down")?;
        let discard = |outputs: &[Output]| {
            outputs.iter().find_map(|output| match output {
                Output::Discarded { reason, .. } => Some(*reason),
                Output::Report(_)
                | Output::Transition { .. }
                | Output::Gone(_)
                | Output::Refused(_)
                | Output::Canary(_)
                | Output::Frozen(_) => None,
            })
        };
        let discarded = health.observe(input, discard).await.map_err(|full| {
            self.cores.metrics.dropped("health");
            format!("the sample queue is full: {} waiting", full.limit)
        })?;
        match discarded.ok_or("the agent is shutting down")? {
            None => {
                self.parts.traffic.path_used(&path.id);
                Ok(())
            }
            Some(discard) => Err(explain_discard(discard, duration_ms, bytes, path.bandwidth_gbps)),
        }
    }
}

/// Describes why the health core discarded a sample, naming the field at fault.
fn explain_discard(discard: Discard, duration_ms: f64, bytes: u64, gbps: f64) -> String {
    match discard {
        Discard::Invalid => format!("duration_ms: found {duration_ms}, allowed a finite number of at least 0"),
        Discard::Implausible => format!(
            "duration_ms: {discard}: found {duration_ms} for {bytes} bytes on a rail of {gbps} Gb/s, allowed a \
             time that such a rail can achieve, and at most a day"
        ),
        Discard::Reordered => {
            format!("age_ms: {discard}: older than the path's newest sample, or older than a minute")
        }
        Discard::EarlierLife => format!("age_ms: {discard}: the transfer started before its path existed"),
        Discard::Late | Discard::Frozen => {
            format!("{discard}: this agent is being scheduled late; retry later")
        }
        Discard::UnknownPath | Discard::TooManyPaths => format!("destination: {discard}"),
    }
}
