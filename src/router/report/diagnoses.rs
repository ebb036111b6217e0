//! Says what is wrong with a gateway's engines and pairs. An engine gets one diagnosis, that of its worst symptom, and
//! a pair gets one only if neither of its engines explains it.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use seam_engines::State;
use seam_engines::copy_prompt::PromptKind;
use seam_types::core::Mono;
use seam_types::diagnosis::{Diagnosis, NetworkFault, Sensor, Site, Topic};
use seam_types::model::NodeName;

use super::coverage::Coverage;
use super::path_findings::PathFinding;
use super::view::{CacheView, EngineView};
use crate::engines::{Endpoint, EndpointId, Engine, EngineId};
use crate::fleet::Fleet;
use crate::health::{CheckMode, Finding, Grade, NotExcluded, Part};

/// The maximum number of diagnoses that one gateway reports. The least harmful are left out.
const MAX_DIAGNOSES: usize = 50;
/// If at least this share of tokens is recomputed, KV memory is reported as the bottleneck even when no request is
/// waiting for it.
const NOTABLE_RECOMPUTED_SHARE: f64 = 0.5;
const RESTART: &str = "read its log, and restart it";

impl Fleet {
    /// All problems that the router knows of, the most harmful first. The router stores no response texts, so the
    /// caller supplies them: `wrong` are the output check's findings, and `last_error` gives an engine's last error
    /// response. `of_path` turns a path finding into a diagnosis.
    pub fn diagnoses(
        &self,
        gateway: &NodeName,
        wrong: &[Finding],
        last_error: impl Fn(EngineId) -> Option<String>,
        of_path: impl Fn(&PathFinding) -> Diagnosis,
    ) -> Vec<Diagnosis> {
        let is_watching = self.is_watching();
        let mut all = Vec::from_iter(wrong.iter().map(|finding| wrong_output(finding, is_watching)));
        let mut faulty = BTreeSet::new();
        for engine in self.engines.iter().filter(|engine| engine.is_listed()) {
            let view = self.view(self.now, engine);
            if view.state == State::Up && view.agent.is_none() && !view.detail.is_empty() {
                all.push(
                    Diagnosis::new(Topic::Other, format!("the engine {} is up, with a problem", view.name))
                        .with_evidence(&view.detail),
                );
            }
            // Report the faults of an engine that an operator has drained, because the operator may be repairing it.
            // Skip a pod that is stopping, which needs no repair.
            let is_leaving = view.draining && !self.engines.restrictions.drains(engine);
            let found = match view.state {
                State::Up if is_leaving && !is_watching || view.ranks.iter().all(|rank| rank.wrong) => None,
                State::Up => self.rejected_key(engine).or_else(|| self.symptom(engine, &view, last_error(engine.id))),
                _ => self.outage(gateway, engine, &view),
            };
            if !engine.is_up() || is_leaving || found.as_ref().is_some_and(|it| it.topic != Topic::Speed) {
                faulty.insert(&engine.contact.name);
            }
            all.extend(found.map(|it| it.blaming([&view.name])));
        }
        let is_unexplained = |it: &Diagnosis| it.parts.iter().all(|name| !faulty.contains(name));
        let gray = Vec::from_iter(self.path_findings().iter().map(of_path).filter(is_unexplained));
        all.extend(self.slow_links().into_iter().chain(self.pausing_engines()).filter(is_unexplained));
        all.extend(self.failing_pairs(&faulty, &gray));
        all.extend(gray);
        all.extend(self.path_notices(gateway));
        if is_watching {
            all.extend(self.untimed_pairs());
        }
        all.extend(self.unsplit_runs.diagnoses(self.now, &self.engines));
        all.extend(self.unused_connectors());
        all.extend(self.model_outages());
        all.extend(self.model_doubts());
        all.extend(self.engines.mismatches().into_iter().map(|text| Diagnosis::new(Topic::Other, text)));
        all.extend(self.cache_views().into_iter().filter_map(memory_limit));
        all.sort_by_key(|it| (!it.is_critical, it.topic));
        all.truncate(MAX_DIAGNOSES);
        all
    }

    fn outage(&self, gateway: &NodeName, engine: &Engine, view: &EngineView) -> Option<Diagnosis> {
        let EngineView { name, url, .. } = view;
        if let Some(error) = self.health.connect_error(engine) {
            let found = Diagnosis::new(Topic::Errors, format!("{gateway} cannot connect to the engine {name}"))
                .with_evidence(format!("{url}: {error}; its agent reaches it"))
                .with_advice(
                    "start the engine with --host 0.0.0.0, open its port in the firewall, or correct engine.advertise",
                );
            return Some(Diagnosis { is_critical: !self.can_serve(self.checks.may_aggregate), ..found });
        }
        if !view.state.is_down() || engine.orphan().is_some_and(|orphan| orphan.has_left) {
            return None;
        }
        let found = Diagnosis::new(Topic::Host, format!("the engine {name} is {}", view.state_text()));
        Some(found.with_evidence(&view.detail).with_advice("check the engine's log").with_alert("SeamEngineDown"))
    }

    /// The diagnosis for an engine that rejects the gateway's API key. It is separate from other errors, because
    /// neither a drain nor a restart would help.
    fn rejected_key(&self, engine: &Engine) -> Option<Diagnosis> {
        let rejected_at = *self.health.key_rejections.get(&engine.id)?;
        if !self.is_recent(rejected_at) || self.checker().passed_at(engine) > Some(rejected_at) {
            return None;
        }
        let found = Diagnosis::new(Topic::Errors, format!("{} rejects the gateway's API key", engine.contact.name));
        let advice = "put the engine's current key into engine.token_file, and reload the gateway with SIGHUP";
        Some(found.with_evidence("it returns 401").with_advice(advice))
    }

    /// The worst symptom of an engine that passes its health check.
    fn symptom(&self, engine: &Engine, view: &EngineView, last_error: Option<String>) -> Option<Diagnosis> {
        let checker = self.checker();
        let error = last_error.map(|error| format!("; last error: {error}")).unwrap_or_default();
        let of_rank = |(id, rank): (EndpointId, &Endpoint)| {
            let shown = view.ranks.get(usize::from(id.rank))?;
            let unanswered = checker.unanswered(id);
            Some(if shown.wrong {
                return None;
            } else if rank.state.is_down() {
                (Topic::Host, "is stuck or asleep", String::new())
            } else if let Some(figures) = checker.frequent_failures(id) {
                (Topic::Output, "gives wrong output at times", figures)
            } else if rank.silence.is_silent() {
                (Topic::Errors, "hangs", "requests get no response, while its peers respond".to_owned())
            } else if let Some((count, Grade::Timeout)) = unanswered {
                (
                    Topic::Errors,
                    "hangs",
                    format!("its health check passes, but {count} prompts in a row got no response"),
                )
            } else if let Some(figures) = self.outlier_figures(id) {
                (Topic::Errors, "fails requests", format!("it {figures}{error}"))
            } else if let Some((count, _)) = unanswered {
                (
                    Topic::Errors,
                    "fails requests",
                    format!("its health check passes, but {count} prompts in a row failed{error}"),
                )
            } else if shown.ejected {
                (Topic::Errors, "fails requests", format!("its circuit breaker is open{error}"))
            } else {
                (Topic::Speed, "is slow", format!("a token takes {:.1} times as long as on its peers", shown.slow?))
            })
        };
        let found = Vec::from_iter(
            engine.ranks().zip(&view.ranks).filter_map(|(rank, shown)| Some((of_rank(rank)?, shown.rank))),
        );
        let ((topic, symptom, evidence), _) = found.iter().min_by_key(|((topic, ..), _)| *topic)?;
        let ranks =
            Vec::from_iter(found.iter().filter(|((_, its, _), _)| its == symptom).map(|(_, rank)| rank.to_string()));
        let line = match ranks.len() {
            all if all == view.ranks.len() => format!("{} {symptom}", view.name),
            1 => format!("{} {symptom} on rank {}", view.name, ranks.concat()),
            _ => format!("{} {symptom} on ranks {}", view.name, ranks.join(", ")),
        };
        let found = Diagnosis { wants_drain: true, ..Diagnosis::new(*topic, line).with_evidence(evidence) };
        Some(match topic {
            Topic::Speed => found.with_advice(Diagnosis::CHECK_GPU).with_alert("SeamEngineSlow"),
            _ => found.with_advice(RESTART),
        })
    }

    /// Describes the error rates of an endpoint and its peers, if the endpoint is an outlier.
    fn outlier_figures(&self, id: EndpointId) -> Option<String> {
        let own = Some(self.engines.endpoint(id)?.error_rate).filter(|own| !own.has_recovered())?;
        let peers = self.engines.outlier_against(id).filter(|peers| peers.attempts - peers.errors >= 1.0)?;
        let [own, usual] = [own, peers].map(|rate| 100.0 * rate.share());
        Some(format!("has failed {own:.0} % of its recent requests, and its peers {usual:.0} %"))
    }

    /// The pairs that fail requests or checks. If an engine is in several such pairs, they are merged into one
    /// diagnosis.
    fn failing_pairs(&self, faulty: &BTreeSet<&NodeName>, gray: &[Diagnosis]) -> Vec<Diagnosis> {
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
            let is_explained = gray.iter().any(|it| {
                it.loses_transfers() && !it.parts.is_empty() && it.parts.iter().all(|name| ends.contains(&name))
            });
            if !is_explained && ends.iter().all(|name| !faulty.contains(name)) {
                pairs.insert(ends, (from.host_name().clone(), to.host_name().clone()));
            }
        }
        let mut counts = BTreeMap::<&NodeName, usize>::new();
        for name in pairs.keys().flatten() {
            *counts.entry(name).or_default() += 1;
        }
        let mut sides = BTreeSet::new();
        for ([from, to], (sender, receiver)) in pairs {
            sides.insert(match counts.get(from).cmp(&counts.get(to)) {
                Ordering::Greater => (format!("from {from}"), vec![from], Site::From(sender)),
                Ordering::Less => (format!("to {to}"), vec![to], Site::To(receiver)),
                Ordering::Equal => {
                    (format!("from {from} to {to}"), vec![from, to], Site::Pair { from: sender, to: receiver })
                }
            });
        }
        let mut all = Vec::new();
        for (side, parts, site) in sides {
            let found = Diagnosis::new(Topic::Paths, format!("split requests {side} fail"))
                .with_evidence("several in a row ended with an error or a timeout")
                .with_advice("read the engines' logs, and check that the side channel or bootstrap port can be reached")
                .in_network(NetworkFault { site, part: side, sensor: Sensor::Transfers, is_lost: true });
            all.push(found.blaming(parts));
        }
        all
    }

    /// Reports the kinds of check prompt that all engines of a model fail. Such a failure cannot be confirmed as one
    /// engine's fault, because no engine passes for comparison.
    fn model_doubts(&self) -> Vec<Diagnosis> {
        let checker = self.checker();
        let mut all = Vec::new();
        for ((model, kind), failures) in checker.failing_kinds() {
            let (topic, advice) = match kind {
                PromptKind::Cached => (Topic::Output, "turn off the prefix cache, or try another build of the engine"),
                PromptKind::Short | PromptKind::Long => {
                    (Topic::Unmeasured, "a small model may be unable to; try a long prompt of yours")
                }
            };
            let found = Diagnosis::new(topic, format!("no engine of {model} passes the check with {kind} prompts"));
            all.push(
                found.with_evidence(format!("{failures} have failed, while short prompts pass")).with_advice(advice),
            );
        }
        for model in checker.models_without_tests() {
            let found = Diagnosis::new(Topic::Unmeasured, format!("test transfers of {model} are paused"));
            all.push(found.with_evidence("its engines crashed during them").with_advice("read the engines' logs"));
        }
        for results in checker.model_results() {
            if let Some(why) = results.warning.or(results.cannot_be_checked) {
                let found = Diagnosis::new(Topic::Unmeasured, format!("not measured: the output of {}", results.model));
                all.push(found.with_evidence(why).with_advice("try a prompt of yours"));
            }
        }
        all
    }

    /// Reports the pairs that another router uses, and whose transfer speed has not been measured. The gateway cannot
    /// see that router's transfers, so it can measure these pairs only with long check prompts of its own.
    fn untimed_pairs(&self) -> Option<Diagnosis> {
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
        let line = format!("not measured: the speed of {untimed} of {all} prefill/decode pairs");
        Some(Diagnosis::new(Topic::Unmeasured, line).with_advice("run seamctl check"))
    }

    /// Reports aggregated engines that seem to have a KV connector. This is only a hint, because some frontends export
    /// a connector's metrics without having one.
    fn unused_connectors(&self) -> Option<Diagnosis> {
        let pooled = self.engines.iter().filter(|it| it.is_serving() && it.status.is_pooled);
        let count = pooled.filter(|engine| engine.status.transfer_failures.is_some()).count();
        if count < 2 {
            return None;
        }
        let found = Diagnosis::new(Topic::Hint, format!("{count} aggregated engines seem to have a KV connector"));
        Some(found.with_advice("to split requests, list them with --prefill and --decode"))
    }

    fn is_recent(&self, time: Mono) -> bool {
        time > Mono(0) && self.now.ms_since(time) < Coverage::VALID_MINUTES * 60_000
    }

    fn is_watching(&self) -> bool {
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

fn wrong_output(finding: &Finding, is_watching: bool) -> Diagnosis {
    let mut evidence = Vec::from_iter(
        finding.sample.iter().map(|it| format!("expected {:?}, received {:?}", it.expected, it.received)),
    );
    let mut advice = match finding.part {
        Part::Engine => "restart it",
        Part::Model => "check the weights and the build that they share",
        Part::Sending | Part::Receiving | Part::Pair => "check the network, and flush the decode engines' caches",
    }
    .to_owned();
    if !is_watching {
        evidence.push(finding.action().to_owned());
        advice += "; seamctl check --requests lists the requests that it has served";
    }
    let is_drained = finding.not_excluded == Some(NotExcluded::Drained) && !is_watching;
    let is_in_service = is_watching || finding.not_excluded.is_some() && !is_drained;
    let found = Diagnosis::new(Topic::Output, finding.headline())
        .with_evidence(evidence.join("; "))
        .with_advice(advice)
        .with_alert("SeamWrongOutput")
        .blaming([&finding.engine].into_iter().chain(&finding.decode));
    Diagnosis { is_critical: !is_drained, wants_drain: is_in_service && finding.part != Part::Model, ..found }
}

fn memory_limit(CacheView { model, lifetime_s, recomputed_share, waiting }: CacheView) -> Option<Diagnosis> {
    if waiting == 0 && (lifetime_s.is_none() || recomputed_share < NOTABLE_RECOMPUTED_SHARE) {
        return None;
    }
    let lifetime = lifetime_s.map(|seconds| format!("cached prompts survive for {seconds:.0} s, ")).unwrap_or_default();
    let requests = if waiting == 1 { "request waits" } else { "requests wait" };
    let evidence = format!(
        "{lifetime}{:.0} % of the prefill computes evicted tokens again, and {waiting} {requests} for room",
        100.0 * recomputed_share
    );
    let found = Diagnosis::new(Topic::Capacity, format!("KV memory limits {model}"));
    Some(found.with_evidence(evidence).with_advice("add engines, or offload the KV cache"))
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
