//! Turns blame into findings for operators, and reports the state of the output check.

use std::ops::{Deref, DerefMut};

use seam_engines::copy_prompt::PromptKind;
use seam_types::core::Mono;
use seam_types::model::NodeName;

use super::check::Grade;
use super::results::{CheckReport, Finding, LastResult, ModelResults, NotExcluded, Part};
use super::state::{Blame, Checker, Checks, Conviction, Culprit, FAILURES_TO_CONVICT, ModelRecord};
use crate::engines::{EndpointId, Engine, EngineId};

/// The limit on remembered findings that have ended.
const MAX_PAST_FINDINGS: usize = 256;
/// A model that has never passed counts as impossible to check after this many failures.
const FAILURES_TO_SAY_SO: u32 = 2;

impl<C: Deref<Target = Checks>> Checker<'_, C> {
    pub(super) fn update_findings(&mut self, blames: &[Blame])
    where
        C: DerefMut,
    {
        let mut findings = Vec::<Finding>::new();
        for finding in blames.iter().filter_map(|blame| self.finding(blame)) {
            match findings.iter_mut().find(|it| it.is_like(&finding) && it.not_excluded == finding.not_excluded) {
                Some(first) => first.ranks.extend(finding.ranks),
                None => findings.push(finding),
            }
        }
        for finding in &mut findings {
            let count = self.engines.named(&finding.engine).map_or(0, |engine| engine.endpoints.len());
            finding.ranks.sort_unstable();
            finding.ranks.truncate(if finding.ranks.len() == count { 0 } else { count });
        }
        findings.extend(self.checks.models.iter().filter_map(|(model, record)| self.model_finding(model, record)));
        let checks = &mut *self.checks;
        for old in std::mem::take(&mut checks.findings) {
            match findings.iter_mut().find(|new| new.is_like(&old)) {
                Some(new) => (new.since_ms, new.last_pass_ms) = (old.since_ms, old.last_pass_ms.min(new.last_pass_ms)),
                None => checks.past_findings.push(Finding { ended_ms: Some(checks.wall_ms), ..old }),
            }
        }
        let excess = checks.past_findings.len().saturating_sub(MAX_PAST_FINDINGS);
        checks.dropped += checks.past_findings.drain(..excess).count() as u64;
        checks.findings = findings;
    }

    fn finding(&self, &Blame { conviction, culprit, not_excluded }: &Blame) -> Option<Finding> {
        let (part, id, decode) = match culprit {
            Culprit::Endpoint(id) => (Part::Engine, id, None),
            Culprit::Sender(id) => (Part::Sending, id, None),
            Culprit::Receiver(id) => (Part::Receiving, id, None),
            Culprit::Pair(_, decode) => (Part::Pair, conviction.subject.prefill?, self.engines.by_id(decode)),
        };
        let engine = self.engines.by_id(id.engine)?;
        let is_drained = [engine].into_iter().chain(decode).any(|engine| engine.status.draining);
        let not_excluded = not_excluded.map(|why| if is_drained { NotExcluded::Drained } else { why });
        let wall_ms = |time: Mono| self.checks.wall_ms.saturating_sub(self.now.ms_since(time));
        Some(Finding {
            // If an engine serves only in pairs, bad weights cannot be distinguished from a fault in its side of the KV
            // transfer, so the whole engine is reported.
            part: if decode.is_none() && !engine.status.serves_aggregated() { Part::Engine } else { part },
            engine: engine.contact.name.clone(),
            ranks: Vec::from_iter(decode.is_none().then(|| self.global_rank(id))),
            decode: decode.map(|decode| decode.contact.name.clone()),
            model: engine.base_model().unwrap_or_default().to_owned(),
            prompt: conviction.kind,
            not_excluded,
            last_pass_ms: (conviction.last_pass > Mono(0)).then(|| wall_ms(conviction.last_pass)),
            since_ms: wall_ms(conviction.at),
            ended_ms: None,
            subject: self.name(conviction.subject)?,
            sample: None,
            requests: None,
        })
    }

    fn global_rank(&self, id: EndpointId) -> u32 {
        self.engines.endpoint(id).and_then(|rank| rank.global_rank).unwrap_or(0)
    }

    /// The finding for a model whose endpoints all fail, so that there is no control.
    fn model_finding(&self, model: &str, record: &ModelRecord) -> Option<Finding> {
        let is_reliable = record.rates[PromptKind::Short].is_reliable();
        if !is_reliable || record.failures < FAILURES_TO_CONVICT {
            return None;
        }
        let subject = record.last_failure?;
        let engines = self.engines.iter().filter(|engine| self.model_to_check(engine) == Some(model));
        if engines.flat_map(Engine::ranks_up).any(|(id, _)| self.checks.of(id).grade() == Some(Grade::Right)) {
            return None;
        }
        let conviction = Conviction { at: self.now, last_pass: record.passed_at, subject, kind: PromptKind::Short };
        let culprit = Culprit::Endpoint(subject.target);
        let not_excluded = Some(NotExcluded::TooMany);
        Some(Finding {
            part: Part::Model,
            ranks: Vec::new(),
            ..self.finding(&Blame { conviction, culprit, not_excluded })?
        })
    }

    /// The current findings of wrong output, without their sample texts.
    pub fn findings(&self) -> &[Finding] {
        &self.checks.findings
    }

    pub fn model_results(&self) -> Vec<ModelResults> {
        let results = |(model, record): (&String, &ModelRecord)| {
            let rate = record.rates[PromptKind::Short];
            let why = match rate.passed {
                0 if record.failures >= FAILURES_TO_SAY_SO && self.has_checked_all(model) => {
                    Some("no endpoint has copied the words; the model may be unable to, or all of them may be broken")
                }
                0 if record.is_rejected && self.has_checked_all(model) => Some("its engines reject the request"),
                _ => rate.is_hopeless().then_some("healthy endpoints fail too many prompts"),
            };
            let warning = self.warning(model);
            let model = model.clone();
            let cannot_be_checked = why.map(str::to_owned);
            ModelResults { model, prompts: rate.prompts, passed: rate.passed, cannot_be_checked, warning }
        };
        self.checks
            .models
            .iter()
            .filter(|(model, _)| self.engines.iter().any(|it| it.has_model(Some(model))))
            .map(results)
            .collect()
    }

    fn has_checked_all(&self, model: &str) -> bool {
        let engines = self.engines.iter().filter(|engine| self.model_to_check(engine) == Some(model));
        engines.flat_map(Engine::ranks_up).all(|(id, _)| self.checks.of(id).last.is_some())
    }
}

impl Checker<'_, &Checks> {
    /// Builds the report of the output check around the engines' [`last_results`](Self::last_results), leaving out
    /// response texts and request ids. If `engine` is given, only that engine's checks count as pending.
    pub fn check_report(&self, now: Mono, engine: Option<&NodeName>, results: Vec<LastResult>) -> CheckReport {
        let mut models = self.model_results();
        for (model, kind) in self.failing_kinds().into_keys() {
            if let Some(results) = models.iter_mut().find(|it| it.model == model) {
                results.warning.get_or_insert_with(|| format!("no engine passes {kind} prompts"));
            }
        }
        CheckReport {
            mode: self.checks.mode,
            is_pending: self.has_pending_checks(now, engine.and_then(|name| self.engines.id_of(name))),
            findings: self.findings().iter().chain(self.checks.past_findings.iter().rev()).cloned().collect(),
            results,
            models,
        }
    }

    /// The engines that have [`last_results`](Self::last_results).
    pub fn listed_engines(&self) -> Vec<EngineId> {
        self.engines.iter().filter(|engine| engine.is_listed()).map(|engine| engine.id).collect()
    }

    /// The last results of an engine's ranks, and of the pairs in which it is the prefill engine. With `about`, only
    /// those that involve the engine of that name.
    pub fn last_results(&self, id: EngineId, about: Option<&NodeName>) -> Vec<LastResult> {
        let Some(engine) = self.engines.by_id(id) else { return Vec::new() };
        let name = &engine.contact.name;
        let is_wanted = about.is_none_or(|about| about == name);
        let is_checked = self.model_to_check(engine).is_some();
        let mut results = Vec::new();
        if is_wanted {
            results.extend(engine.ranks().map(|(id, _)| LastResult {
                engine: name.clone(),
                rank: (engine.endpoints.len() > 1).then(|| self.global_rank(id)),
                decode: None,
                grade: if is_checked && engine.has_one_model() { self.checks.of(id).grade() } else { None },
            }));
        }
        if !is_checked {
            return results;
        }
        let partners = self.check_partners(engine, true).filter(|it| is_wanted || about == Some(&it.contact.name));
        results.extend(partners.map(|decode| LastResult {
            engine: name.clone(),
            rank: None,
            decode: Some(decode.contact.name.clone()),
            grade: self.checks.pairs.get(&(engine.id, decode.id)).and_then(|pair| {
                // Hide the pair's grade if a newer check has been requested. The grade could stay stale for a long
                // time, because a pair is not checked while one of its engines gives wrong output.
                let asked_at =
                    self.checks.latest(engine, |it| it.asked_at).max(self.checks.latest(decode, |it| it.asked_at));
                if pair.began_at[PromptKind::Short] >= asked_at { pair.grade } else { None }
            }),
        }));
        results
    }
}
