//! Seam's side of a comparison: the real cores on every host, with probes, gossip and leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use seam_config::ProbeConfig;
use seam_config::plan::Contender;
use seam_engines::TOKEN_TIME_HOLDS_MS;
use seam_sim::{Notice, Settings, Then};
use seam_types::model::{LeaseId, OnNoAdmissible, Profile, RequestId};

use super::run::{ATTEMPTS, Router, Run};
use super::script::Script;

/// A decode host's KV capacity, set so high that its session limit is always reached first.
const KV_BYTES: u64 = 1 << 60;

/// Simulator settings for the script's fleet, with an agent's defaults and the plan's `[policy]`.
pub(super) fn settings(script: &Script<'_>, contender: Contender) -> Settings {
    let fleet = script.case.fleet();
    let policy = &script.case.plan.policy;
    let mut classes = policy.classes();
    if contender == Contender::Seam {
        classes.iter_mut().for_each(|class| class.on_no_admissible = OnNoAdmissible::LeastBad);
    }
    let mut settings = Settings::new(script.seed, fleet.prefill, fleet.decode);
    settings.rails = fleet.rails;
    settings.bandwidth_gbps = script.case.link_gbps;
    settings.probing.interval_ms = ProbeConfig::default().interval.as_millis() as u64;
    settings.probing.bulk_interval_ms.take_if(|_| policy.profile == Profile::Reference);
    settings.health.profile = policy.profile;
    settings.health.thresholds = policy.thresholds.clone();
    settings.policy.profile = policy.profile;
    settings.policy.thresholds = policy.thresholds.clone();
    settings.policy.workloads = classes.into_iter().map(Arc::new).collect();
    settings.policy.max_excluded_fraction = policy.max_excluded_fraction;
    settings.policy.max_kv_bytes = KV_BYTES;
    settings.policy.transfer_attempts = ATTEMPTS;
    // Request ids are never repeated, so they can expire quickly.
    settings.policy.request_ttl_ms = 1_000;
    settings.ledger.kv_bytes = KV_BYTES;
    settings.ledger.arena_bytes = None;
    settings.ledger.max_sessions = fleet.max_sessions;
    settings
}

#[derive(Default)]
pub(super) struct Agents {
    /// The requests that are being routed or transferred.
    pending: BTreeMap<RequestId, usize>,
    /// The lease of each request that has a session.
    leases: BTreeMap<usize, LeaseId>,
    /// For each engine: the time of the last poll at which it was generating, and its time per token at that poll.
    token_times_ms: BTreeMap<usize, (f64, f64)>,
}

impl Router for Agents {
    fn route_request(&mut self, run: &mut Run<'_>, number: usize) {
        let request_id = run.request(number).and_then(|request| {
            let class = &run.script.case.plan.classes.get(request.class)?.name;
            run.world.route(
                request.prefill,
                class,
                request.bytes,
                Some(request.budget_ms()),
                Then::Transfer { after_ms: 0 },
            )
        });
        match request_id {
            Some(id) => _ = self.pending.insert(id, number),
            None => run.requeue(number),
        }
    }

    fn handle_notice(&mut self, run: &mut Run<'_>, notice: Notice) {
        let now_ms = run.now_ms();
        let Some(detection) = &mut run.detection else { return };
        match notice {
            Notice::Decided(record) if record.lease.is_some() => {
                let route = detection.score_decision(run.script, now_ms, &record);
                if let Some((&request, route)) =
                    record.request_id.as_ref().and_then(|id| self.pending.get(id)).zip(route)
                {
                    run.mark_sent(request, route);
                }
            }
            Notice::Broke(path) => detection.record_failure(run.script, now_ms, &path),
            Notice::Refused(id) | Notice::Failed(id) => {
                self.pending.remove(&id).into_iter().for_each(|request| run.requeue(request))
            }
            Notice::Landed(id, lease) => {
                let is_lease_host = |host: &usize| run.world.name(run.world.decode(*host)) == Some(&lease.node);
                let Some(host) = (0..run.fleet.decode).find(is_lease_host) else { return };
                // A request is delivered twice if the response to its first attempt was lost.
                match self.pending.remove(&id).filter(|&request| run.start_session(request, host)) {
                    Some(request) => _ = self.leases.insert(request, lease),
                    None => run.world.session_ends(run.world.decode(host), lease),
                }
            }
            Notice::Decided(_) | Notice::Written(..) => {}
        }
    }

    fn session_ended(&mut self, run: &mut Run<'_>, host: usize, request: usize) {
        if let Some(lease) = self.leases.remove(&request) {
            run.world.session_ends(run.world.decode(host), lease);
        }
    }

    fn poll_engine(&mut self, run: &mut Run<'_>, host: usize) {
        let now_ms = run.now_ms();
        let Some(engine) = run.engines.get(host) else { return };
        // A real engine reports its time per token as a mean over recent tokens, so the value lags. Model the lag by
        // reporting the value from the previous poll.
        let known = self.token_times_ms.get(&host).filter(|(at_ms, _)| now_ms - at_ms < TOKEN_TIME_HOLDS_MS as f64);
        run.world.engine_runs_at(run.world.decode(host), engine.others, known.map(|(_, ms)| *ms));
        if engine.running() > 0 {
            self.token_times_ms.insert(host, (now_ms, engine.token_ms()));
        }
    }

    fn used_sessions(&self, run: &Run<'_>, host: usize) -> u32 {
        run.world.ledger(run.world.decode(host)).map_or(0, |ledger| ledger.quote().active_sessions)
    }
}
