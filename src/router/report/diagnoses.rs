//! Says what is wrong with a gateway's engines and pairs. An engine has one fault, that of its worst symptom, and a
//! pair has one only if neither of its engines explains it.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use seam_engines::State;
use seam_engines::copy_prompt::PromptKind;
use seam_types::core::Mono;
use seam_types::diagnosis::{Ends, Fault, Sensor, Site, Symptom, Topic, Trouble};
use seam_types::model::NodeName;

use super::coverage::Coverage;
use super::path_findings::PathFinding;
use super::view::{CacheView, EngineView, RankView};
use crate::engines::{Endpoint, EndpointId, Engine, EngineId};
use crate::fleet::Fleet;
use crate::health::{CheckMode, Finding, Grade, NotExcluded, Part};

/// The maximum number of faults that one gateway reports. The least harmful are left out.
const MAX_FAULTS: usize = 50;
/// If at least this share of tokens is recomputed, KV memory is reported as the bottleneck even when no request is
/// waiting for it.
const NOTABLE_RECOMPUTED_SHARE: f64 = 0.5;

impl Fleet {
    /// All problems that the router knows of, the most harmful first. The router stores no response texts, so the
    /// caller supplies them: `wrong` are the output check's findings, and `last_error` gives an engine's last error
    /// response. `of_path` completes the fault of a path finding.
    pub fn faults(
        &self,
        gateway: &NodeName,
        wrong: &[Finding],
        last_error: impl Fn(EngineId) -> Option<String>,
        of_path: impl Fn(&PathFinding) -> Fault,
    ) -> Vec<Fault> {
        let is_watching = self.is_watching();
        let mut all = Vec::from_iter(wrong.iter().map(|finding| wrong_output(finding, is_watching)));
        let mut faulty = BTreeSet::new();
        for engine in self.engines.iter().filter(|engine| engine.is_listed()) {
            let view = self.view(self.now, engine);
            if view.state == State::Up && view.agent.is_none() && !view.detail.is_empty() {
                let site = Site::Node(view.name.clone());
                all.push(Fault::new(Topic::Other, site, Symptom::Impaired).with_figures(&view.detail));
            }
            // Report the faults of an engine that an operator has drained, because the operator may be repairing it.
            // Skip a pod that is stopping, which needs no repair.
            let is_leaving = view.draining && !self.engines.restrictions.drains(engine);
            let found = match view.state {
                State::Up if is_leaving && !is_watching || view.ranks.iter().all(|rank| rank.wrong) => None,
                State::Up => {
                    self.rejected_key(engine).or_else(|| self.worst_trouble(engine, &view, last_error(engine.id)))
                }
                _ => self.outage(gateway, engine, &view),
            };
            if !engine.is_up() || is_leaving || found.as_ref().is_some_and(|it| it.topic != Topic::Speed) {
                faulty.insert(&engine.contact.name);
            }
            all.extend(found);
        }
        let is_unexplained = |it: &Fault| it.parts.iter().all(|name| !faulty.contains(name));
        let gray = Vec::from_iter(self.path_findings().iter().map(of_path).filter(is_unexplained));
        all.extend(self.slow_links().into_iter().chain(self.pausing_engines()).filter(is_unexplained));
        all.extend(self.failing_pairs(&faulty, &gray));
        all.extend(gray);
        all.extend(self.path_notices(gateway));
        if is_watching {
            all.extend(self.untimed_pairs());
        }
        all.extend(self.unsplit_runs.faults(self.now, &self.engines));
        all.extend(self.unused_connectors());
        all.extend(self.model_outages());
        all.extend(self.model_doubts());
        all.extend(self.engines.mismatches().into_iter().map(|text| Fault::note(Topic::Other, text, "")));
        all.extend(self.cache_views().into_iter().filter_map(memory_limit));
        all.sort_by_key(|it| (!it.is_critical, it.topic));
        all.truncate(MAX_FAULTS);
        all
    }

    fn outage(&self, gateway: &NodeName, engine: &Engine, view: &EngineView) -> Option<Fault> {
        let EngineView { name, url, .. } = view;
        if let Some(error) = self.health.connect_error(engine) {
            let found = Fault::of_engine(Topic::Errors, name, Symptom::Unreachable { gateway: gateway.clone() })
                .with_figures(format!("{url}: {error}; its agent reaches it"));
            return Some(Fault { is_critical: !self.can_serve(self.checks.may_aggregate), ..found });
        }
        if !view.state.is_down() || engine.orphan().is_some_and(|orphan| orphan.has_left) {
            return None;
        }
        let found = Fault::of_engine(Topic::Host, name, Symptom::Down { state: view.state_text().to_owned() });
        Some(found.with_figures(&view.detail).with_alert("SeamEngineDown"))
    }

    /// A rejected API key is separate from other errors, because neither a drain nor a restart would help.
    fn rejected_key(&self, engine: &Engine) -> Option<Fault> {
        let rejected_at = *self.health.key_rejections.get(&engine.id)?;
        if !self.is_recent(rejected_at) || self.checker().passed_at(engine) > Some(rejected_at) {
            return None;
        }
        Some(Fault::of_engine(Topic::Errors, &engine.contact.name, Symptom::RejectsKey).with_figures("it returns 401"))
    }

    /// The worst trouble of an engine that passes its health check.
    fn worst_trouble(&self, engine: &Engine, view: &EngineView, last_error: Option<String>) -> Option<Fault> {
        let error = last_error.map(|error| format!("; last error: {error}")).unwrap_or_default();
        let mut troubles = BTreeMap::<Trouble, (String, Vec<u32>)>::new();
        for ((id, rank), shown) in engine.ranks().zip(&view.ranks).filter(|(_, shown)| !shown.wrong) {
            if let Some((trouble, figures)) = self.trouble(id, rank, shown, &error) {
                troubles.entry(trouble).or_insert((figures, Vec::new())).1.push(shown.rank);
            }
        }
        let (trouble, (figures, mut ranks)) = troubles.pop_first()?;
        if ranks.len() == view.ranks.len() {
            ranks.clear();
        }
        let topic = match trouble {
            Trouble::WrongAtTimes => Topic::Output,
            Trouble::Hangs | Trouble::Fails => Topic::Errors,
            Trouble::Stuck => Topic::Host,
            Trouble::Slow => Topic::Speed,
        };
        let found = Fault::of_engine(topic, &view.name, Symptom::Troubled { trouble, ranks });
        let found = Fault { wants_drain: true, figures, ..found };
        Some(if trouble == Trouble::Slow { found.with_alert("SeamEngineSlow") } else { found })
    }

    /// What is wrong with one rank, and the figures that show it.
    fn trouble(&self, id: EndpointId, rank: &Endpoint, shown: &RankView, error: &str) -> Option<(Trouble, String)> {
        let checker = self.checker();
        let unanswered = checker.unanswered(id);
        Some(if rank.state.is_down() {
            (Trouble::Stuck, String::new())
        } else if let Some(figures) = checker.frequent_failures(id) {
            (Trouble::WrongAtTimes, figures)
        } else if rank.silence.is_silent() {
            (Trouble::Hangs, "requests get no response, while its peers respond".to_owned())
        } else if let Some((count, Grade::Timeout)) = unanswered {
            (Trouble::Hangs, format!("its health check passes, but {count} prompts in a row got no response"))
        } else if let Some(figures) = self.outlier_figures(id) {
            (Trouble::Fails, format!("it {figures}{error}"))
        } else if let Some((count, _)) = unanswered {
            (Trouble::Fails, format!("its health check passes, but {count} prompts in a row failed{error}"))
        } else if shown.ejected {
            (Trouble::Fails, format!("its circuit breaker is open{error}"))
        } else {
            (Trouble::Slow, format!("a token takes {:.1} times as long as on its peers", shown.slow?))
        })
    }

    /// Describes the error rates of an endpoint and its peers, if the endpoint is an outlier.
    fn outlier_figures(&self, id: EndpointId) -> Option<String> {
        let own = Some(self.engines.endpoint(id)?.error_rate).filter(|own| !own.has_recovered())?;
        let peers = self.engines.outlier_against(id).filter(|peers| peers.attempts - peers.errors >= 1.0)?;
        let [own, usual] = [own, peers].map(|rate| 100.0 * rate.share());
        Some(format!("has failed {own:.0} % of its recent requests, and its peers {usual:.0} %"))
    }

    /// The pairs that fail requests or checks. If an engine is in several such pairs, they are one fault.
    fn failing_pairs(&self, faulty: &BTreeSet<&NodeName>, gray: &[Fault]) -> Vec<Fault> {
        let checker = self.checker();
        let ejected = self
            .health
            .ejected_pairs(self.now)
            .filter_map(|(from, to)| self.engines.by_id(from).zip(self.engines.by_id(to)));
        let failing = ejected.chain(checker.unanswered_pairs());
        let mut pairs = BTreeMap::new();
        for (from, to) in failing {
            let ends = [&from.contact.name, &to.contact.name];
            // A finding about a rack or the fabric names no engine, and does not explain a single pair.
            let is_explained = gray
                .iter()
                .any(|it| it.is_lost && !it.parts.is_empty() && it.parts.iter().all(|name| ends.contains(&name)));
            if !is_explained && ends.iter().all(|name| !faulty.contains(name)) {
                pairs.insert(ends, [from.host_name(), to.host_name()]);
            }
        }
        let mut counts = BTreeMap::<&NodeName, usize>::new();
        for name in pairs.keys().flatten() {
            *counts.entry(name).or_default() += 1;
        }
        let mut all = Vec::<Fault>::new();
        for ([from, to], [sender, receiver]) in pairs {
            let (from, to, site) = match counts.get(from).cmp(&counts.get(to)) {
                Ordering::Greater => (Some(from), None, Site::From(sender.clone())),
                Ordering::Less => (None, Some(to), Site::To(receiver.clone())),
                Ordering::Equal => (Some(from), Some(to), Site::Pair { from: sender.clone(), to: receiver.clone() }),
            };
            let ends = Ends { from: from.map(NodeName::to_string), to: to.map(NodeName::to_string) };
            if all.iter().all(|known| known.ends != ends) {
                let found = Fault::of_network(Sensor::Transfers, site, Symptom::FailingSplits)
                    .with_figures("several in a row ended with an error or a timeout");
                all.push(Fault { ends, is_lost: true, ..found.blaming(from.into_iter().chain(to)) });
            }
        }
        all
    }

    /// Reports the kinds of check prompt that all engines of a model fail. Such a failure cannot be confirmed as one
    /// engine's fault, because no engine passes for comparison.
    fn model_doubts(&self) -> Vec<Fault> {
        let checker = self.checker();
        let mut all = Vec::new();
        for ((model, kind), failures) in checker.failing_kinds() {
            let topic = if kind == PromptKind::Cached { Topic::Output } else { Topic::Unmeasured };
            let symptom = Symptom::FailsCheck { prompts: kind.to_string() };
            let found = Fault::new(topic, Site::Model(model.to_owned()), symptom);
            all.push(found.with_figures(format!("{failures} have failed, while short prompts pass")));
        }
        for model in checker.models_without_tests() {
            let found = Fault::new(Topic::Unmeasured, Site::Model(model.to_owned()), Symptom::TestsPaused);
            all.push(found.with_figures("its engines crashed during them"));
        }
        for results in checker.model_results() {
            if let Some(why) = results.warning.or(results.cannot_be_checked) {
                all.push(
                    Fault::new(Topic::Unmeasured, Site::Model(results.model), Symptom::Unchecked).with_figures(why),
                );
            }
        }
        all
    }

    /// Reports the pairs that another router uses, and whose transfer speed has not been measured. The gateway cannot
    /// see that router's transfers, so it can measure these pairs only with long check prompts of its own.
    fn untimed_pairs(&self) -> Option<Fault> {
        let checker = self.checker();
        let views = self.pair_views();
        let timed = BTreeSet::from_iter(views.iter().map(|view| (&view.prefill, &view.decode)));
        let is_in_use = |it: &&Engine| {
            it.is_serving() && it.endpoints.iter().any(|rank| self.is_recent(rank.outside_traffic.seen_at))
        };
        let mut untimed = 0;
        let mut all = 0;
        for decode in self.engines.iter().filter(is_in_use).filter(|it| !it.status.aggregated_only) {
            for prefill in checker.check_partners(decode, false) {
                all += 1;
                untimed += usize::from(!timed.contains(&(&prefill.contact.name, &decode.contact.name)));
            }
        }
        if untimed == 0 {
            return None;
        }
        Some(Fault::new(Topic::Unmeasured, Site::Mesh, Symptom::UntimedPairs { untimed, all }))
    }

    /// Reports aggregated engines that seem to have a KV connector. This is only a hint, because some frontends export
    /// a connector's metrics without having one.
    fn unused_connectors(&self) -> Option<Fault> {
        let pooled = self.engines.iter().filter(|it| it.is_serving() && it.status.is_pooled);
        let count = pooled.filter(|engine| engine.status.transfer_failures.is_some()).count();
        if count < 2 {
            return None;
        }
        Some(Fault::new(Topic::Hint, Site::Mesh, Symptom::UnusedConnectors { engines: count }))
    }

    fn is_recent(&self, time: Mono) -> bool {
        time > Mono(0) && self.now.ms_since(time) < Coverage::VALID_MINUTES * 60_000
    }

    pub(super) fn is_watching(&self) -> bool {
        let ranks = || self.engines.iter().flat_map(|engine| &engine.endpoints);
        let has_other_router = ranks().any(|rank| self.is_recent(rank.outside_traffic.seen_at));
        (has_other_router || self.checks.mode == CheckMode::Observe)
            && !ranks().any(|rank| self.is_recent(rank.served_at))
    }

    pub fn coverage(&self) -> Coverage {
        let serving = || self.engines.iter().filter(|engine| engine.is_listed() && engine.is_serving());
        let passed_at = |engine: &Engine| self.checker().passed_at(engine).filter(|at| self.is_recent(*at));
        let has_traffic =
            |rank: &Endpoint| rank.responses > 0 || self.is_recent(rank.served_at.max(rank.outside_traffic.seen_at));
        // Serving traffic normally counts as a measurement of an engine. It does not if a check of the engine has timed
        // out, because one rank may serve requests while another hangs.
        let is_in_use = |it: &Engine| it.endpoints.iter().any(has_traffic) && !self.checker().has_timed_out(it);
        let unmeasured = serving().filter(|it| passed_at(it).is_none() && !is_in_use(it));
        Coverage {
            engines: serving().count() as u64,
            unmeasured: unmeasured.map(|engine| engine.contact.name.clone()).collect(),
            passed_within_ms: serving().map(passed_at).min().flatten().map(|at| self.now.ms_since(at)),
            is_watching: self.is_watching(),
            serving_without_agent: serving()
                .filter(|it| it.live_agent().is_none())
                .filter_map(|it| it.last_host.clone())
                .collect(),
        }
    }
}

impl Finding {
    /// The site and the symptom of the wrong output.
    pub fn fault(&self) -> Fault {
        let engine = self.engine.clone();
        let site = match (self.part, self.decode.clone()) {
            (Part::Model, _) => Site::Model(self.model.clone()),
            (_, Some(to)) => Site::Pair { from: engine, to },
            (Part::Sending, _) => Site::From(engine),
            (Part::Receiving, _) => Site::To(engine),
            (Part::Engine | Part::Pair, _) => Site::Node(engine),
        };
        let prompts = if self.prompt == PromptKind::Short { None } else { Some(self.prompt.to_string()) };
        Fault::new(Topic::Output, site, Symptom::WrongOutput { ranks: self.ranks.clone(), prompts })
            .with_alert("SeamWrongOutput")
            .blaming([&self.engine].into_iter().chain(&self.decode))
    }
}

fn wrong_output(finding: &Finding, is_watching: bool) -> Fault {
    let sample = finding.sample.iter().map(|it| format!("expected {:?}, received {:?}", it.expected, it.received));
    let mut figures = Vec::from_iter(sample);
    if !is_watching {
        figures.push(finding.action().to_owned());
    }
    let is_drained = finding.not_excluded == Some(NotExcluded::Drained) && !is_watching;
    let is_in_service = is_watching || finding.not_excluded.is_some() && !is_drained;
    let found = finding.fault().with_figures(figures.join("; "));
    Fault { is_critical: !is_drained, wants_drain: is_in_service && finding.part != Part::Model, ..found }
}

fn memory_limit(CacheView { model, lifetime_s, recomputed_share, waiting }: CacheView) -> Option<Fault> {
    if waiting == 0 && (lifetime_s.is_none() || recomputed_share < NOTABLE_RECOMPUTED_SHARE) {
        return None;
    }
    let lifetime = lifetime_s.map(|seconds| format!("cached prompts survive for {seconds:.0} s, ")).unwrap_or_default();
    let requests = if waiting == 1 { "request waits" } else { "requests wait" };
    let figures = format!(
        "{lifetime}{:.0} % of the prefill computes evicted tokens again, and {waiting} {requests} for room",
        100.0 * recomputed_share
    );
    Some(Fault::new(Topic::Capacity, Site::Model(model), Symptom::ShortOfMemory).with_figures(figures))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kv_memory_is_the_limit_if_requests_wait_or_full_caches_cause_most_of_the_prefill() {
        let note = |lifetime_s, recomputed_share, waiting| {
            memory_limit(CacheView { model: "m".to_owned(), lifetime_s, recomputed_share, waiting })
                .map(|it| it.to_string())
        };
        assert_eq!(
            note(Some(41.2), 0.3, 12).unwrap(),
            "KV memory limits m (cached prompts survive for 41 s, 30 % of the prefill computes evicted tokens again, \
             and 12 requests wait for room): add engines, or offload the KV cache"
        );
        assert!(note(Some(5.0), 0.8, 0).is_some());
        assert_eq!([note(Some(600.0), 0.1, 0), note(None, 0.8, 0)], [None, None]);
    }
}
