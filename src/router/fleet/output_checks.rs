//! Connects the output check to health and placement.

use std::collections::BTreeSet;

use seam_types::model::NodeName;

use super::Fleet;
use crate::engines::{EndpointId, Engine, EngineId};
use crate::health::{CheckResult, Checker, Checks, Culprit, Grade};

impl Fleet {
    /// A read-only view of the output check.
    pub fn checker(&self) -> Checker<'_, &Checks> {
        Checker { now: self.now, engines: &self.engines, checks: &self.checks }
    }

    /// Gives the output check an input, and passes its verdicts on to health and placement.
    pub(crate) fn update_checks(&mut self, input: impl FnOnce(&mut Checker<'_, &mut Checks>)) {
        input(&mut Checker { now: self.now, engines: &self.engines, checks: &mut self.checks });
        if self.checks.verdicts != self.health.output {
            for culprit in &self.checks.verdicts.excluded - &self.health.output.excluded {
                self.checks.exclusions += 1;
                self.forget_caches(culprit);
            }
            self.health.output = self.checks.verdicts.clone();
        }
    }

    /// Records a check, which also shows whether its endpoints respond.
    pub fn record_check(&mut self, result: &CheckResult, is_own: bool) {
        if !is_own && !self.checker().is_about_own_engines(result) {
            return;
        }
        self.update_checks(|checker| checker.record_check(result, is_own));
        let Some(subject) = self.checker().resolve(&result.subject) else { return };
        let polled_at = self.engines.by_id(subject.target.engine).map_or(self.now, |engine| engine.polled_at);
        if self.now.ms_since(polled_at) < result.took_ms
            && let Some(rank) = self.engines.endpoint_mut(subject.target)
        {
            rank.ended_checks += 1;
        }
        if !matches!(result.grade, Grade::Failed | Grade::Rejected) {
            subject.endpoints().for_each(|id| self.record_trial(self.now, *id, result.grade != Grade::Timeout));
        }
    }

    /// The decode hosts to which a prefill host must send no request, because the output may be wrong. A host counts if
    /// any of its ranks does, since advice to another router names no rank.
    pub fn wrong_destinations(&self, source: &NodeName) -> BTreeSet<NodeName> {
        let mut hosts = BTreeSet::new();
        for culprit in &self.checks.verdicts.excluded {
            match *culprit {
                Culprit::Endpoint(id) | Culprit::Sender(id) if self.host_of(id.engine) == Some(source) => {
                    hosts.extend(self.engines.decode_hosts().iter().cloned());
                }
                Culprit::Endpoint(id) | Culprit::Receiver(id) => hosts.extend(self.host_of(id.engine).cloned()),
                Culprit::Pair(from, to) if self.host_of(from) == Some(source) => {
                    hosts.extend(self.host_of(to).cloned())
                }
                Culprit::Sender(_) | Culprit::Pair(..) => {}
            }
        }
        &hosts & self.engines.decode_hosts()
    }

    fn host_of(&self, engine: EngineId) -> Option<&NodeName> {
        Some(&self.engines.by_id(engine)?.agent.as_ref()?.host)
    }

    /// Abandons the caches that the faulty endpoint or pair may have corrupted, with their sessions.
    fn forget_caches(&mut self, culprit: Culprit) {
        let mut spoilt = BTreeSet::new();
        match culprit {
            Culprit::Endpoint(own) | Culprit::Sender(own) | Culprit::Receiver(own) => {
                spoilt.insert(own.engine);
                if !matches!(culprit, Culprit::Receiver(_)) {
                    spoilt.extend(self.engines.receivers_of(own.engine));
                }
            }
            Culprit::Pair(_, decode) => _ = spoilt.insert(decode),
        }
        for id in &spoilt {
            self.engines.by_id_mut(*id).into_iter().for_each(Engine::abandon_cache);
        }
        let is_spoilt = |id: EndpointId| spoilt.contains(&id.engine);
        self.placement.affinity.forget_sessions(is_spoilt);
    }
}
