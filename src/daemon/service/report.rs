//! Builds this host's report for consoles.

use std::collections::BTreeMap;

use seam_cores::policy::explain::explain_candidate;
use seam_engines::State;
use seam_findings::{Cell, CellReading, PathDetail, Refusal, Report, reading, worded};
use seam_types::api::EngineLine;
use seam_types::model::{NodeName, PathHealth, PathId, RailName};

use super::overrides::override_line;
use super::{DecisionFilter, Service, ServiceError, ServiceInner, overloaded};

/// For this many milliseconds, a refused request is reported as an ongoing problem even if later decisions were made.
/// If no later decision was made, it counts as ongoing for a full minute.
const REFUSED_FOR_MS: u64 = 10_000;
const MINUTE_MS: u64 = 60_000;

impl Service {
    pub async fn report(&self) -> Result<Report, ServiceError> {
        let (inner, cores) = self.inner().map(|inner| (inner, &inner.cores))?;
        let now_ms = cores.clock.now().wall_ms;
        let history = &inner.parts.console.history;
        let paths = inner.path_details(None).await?;
        let mut faults = inner.faults();
        faults.extend(inner.limit_faults(&paths).await);
        let mut report = Report {
            now_ms,
            draining_since_ms: cores.drain.draining_since_ms(),
            setup_notes: inner.setup_notes(),
            cells: Cell::all(&paths),
            traffic: history.last_minute(cores.metrics.traffic()),
            refusal: inner.parts.store.last_refusal().and_then(|(record, is_newest)| {
                let age_ms = now_ms.saturating_sub(record.ts?);
                (age_ms < MINUTE_MS).then(|| Refusal::of(&record, is_newest || age_ms < REFUSED_FOR_MS))
            }),
            history: history.own(now_ms),
            ..Report::default()
        };
        if report.draining_since_ms.is_some() {
            report.busy = inner.busy(&self.leases().await?);
        }
        if let Some(health) = cores.health.get() {
            report.frozen = health.read(|core, _| core.frozen()).await == Ok(Some(true));
        }
        if let Some(policy) = cores.policy.get() {
            report.slow_times = policy.read(|core, _| core.own_slowness()).await.ok().flatten().flatten();
        }
        if let Some(ledger) = cores.ledger.get() {
            let read = ledger
                .read(|core, now| (core.quote(), core.kv_used(), core.is_recovering(), core.engine_silent_ms(now)));
            let read = read.await.map_err(|full| overloaded("ledger", full))?;
            let (quote, kv_used, recovering, silent_ms) = read.ok_or(ServiceError::ShuttingDown)?;
            report.sessions = Some((quote.active_sessions, quote.max_sessions));
            report.kv_used = kv_used;
            report.token_time_ms = quote.token_time_ms;
            report.recovering = recovering;
            report.silent_since_ms = silent_ms.map(|ms| now_ms.saturating_sub(ms));
        }
        if let Some(status) = inner.parts.hosted.get().map(|hosted| hosted.summary()) {
            let load = &status.load;
            report.engine = Some(EngineLine::from(&status));
            report.engine_since_ms = history.engine_since_ms();
            report.waiting = load.is_read.then_some(load.waiting);
            report.token_time_ms = load.token_time_ms;
            report.kv_used =
                (load.is_read && load.kv_tokens > 0).then(|| 1.0 - load.kv_tokens_free as f64 / load.kv_tokens as f64);
            if status.state == State::Up && !status.detail.is_empty() {
                report.setup_notes.push(format!("the engine is up, with a problem: {}", status.detail));
            }
        }
        let config = inner.config.borrow().clone();
        let device_gbps = |name: &RailName| inner.parts.traffic.rails.get()?.get(name)?.device_gbps;
        let unset = config.rails.iter().filter(|rail| rail.bandwidth_gbps.is_none());
        let unset = unset.filter(|rail| device_gbps(&rail.name).is_none());
        let nics = inner.parts.nics.borrow().clone();
        if let Some(gateway) = inner.parts.gateway.get() {
            report.gateway_unready = gateway.why_unready(cores, &config);
            report.attainment = inner.parts.gateway_log.attainment(cores.clock.now().mono, &config);
            report.model_uses = cores.router.read(|fleet, _| fleet.model_uses(1.0 - config.highest_target_share()));
        }
        Ok(Report {
            failures: inner.parts.gateway.get().map(|_| inner.parts.gateway_log.failures()),
            excluded_engines: inner.excluded_engines(),
            assumed_gbps: unset.map(|rail| (rail.name.clone(), rail.bandwidth_gbps())).collect(),
            diagnoses: faults.into_iter().map(|fault| worded(fault, now_ms)).collect(),
            coverage: inner.parts.gateway.get().map(|_| cores.router.read(|fleet, _| fleet.coverage())),
            readings: CellReading::all(&paths, &inner.reported_transfers(), &config.policy.thresholds),
            kv_network: inner.parts.kv_network.summary(&inner.node, &nics),
            nics,
            ..report
        })
    }

    /// This host's paths. With `to`, only those to that host, with their samples and rules.
    pub(crate) async fn path_details(&self, to: Option<NodeName>) -> Result<Vec<PathDetail>, ServiceError> {
        let (inner, cores) = self.inner().map(|inner| (inner, &inner.cores))?;
        let mut paths = inner.path_details(to.clone()).await?;
        let Some(health) = cores.health.get() else { return Ok(paths) };
        if to.is_none() {
            // Show only the probed health in a rail's row, because the fault of an engine pair appears in that pair's
            // own row.
            let probed = inner.probed_health().await;
            for detail in &mut paths {
                if let Some(own) = probed.get(&detail.path) {
                    detail.health = *own;
                    if !own.state.is_degraded() {
                        detail.blame = None;
                        detail.since_ms = None;
                    }
                }
            }
            return Ok(paths);
        }
        let config = inner.config.borrow().clone();
        let newest =
            |class| inner.parts.store.find(&DecisionFilter { class: Some(class), limit: 1, ..Default::default() });
        let decisions: Vec<_> = config.workloads().into_iter().flat_map(|class| newest(class.name)).collect();
        let reported = inner.reported_transfers();
        for detail in &mut paths {
            let path = detail.path.clone();
            detail.samples = health.read(move |core, _| core.samples(&path)).await.ok().flatten().unwrap_or_default();
            detail.rules = reading(detail, &config.policy.thresholds);
            if reported.contains_key(&detail.path.destination) {
                detail.rules.push(
                    "these figures include the KV transfers that a gateway has timed, on their own scale".to_owned(),
                );
            }
            detail.rules.extend(decisions.iter().filter_map(|record| {
                let verdict = explain_candidate(record, &detail.path)?;
                Some(format!("{}, last decided in {}: {verdict}", record.workload.name, record.id))
            }));
        }
        Ok(paths)
    }
}

impl ServiceInner {
    pub(super) fn reported_transfers(&self) -> BTreeMap<NodeName, PathHealth> {
        self.parts.pair_reports.by_destination(&self.config.borrow())
    }

    /// What this host's own probes have measured on the paths whose transfers a gateway reports as gray.
    pub(super) async fn probed_health(&self) -> BTreeMap<PathId, PathHealth> {
        let reported = self.reported_transfers();
        let Some(health) = self.cores.health.get() else { return BTreeMap::new() };
        let read = health.read(move |core, _| {
            let limited = core.paths().filter(|(path, _)| reported.contains_key(&path.destination));
            limited.map(|(path, health)| (path.clone(), health)).collect()
        });
        read.await.ok().flatten().unwrap_or_default()
    }

    async fn path_details(&self, to: Option<NodeName>) -> Result<Vec<PathDetail>, ServiceError> {
        let policy = self.cores.policy.get().ok_or(ServiceError::ShuttingDown)?;
        let reported = self.reported_transfers();
        let read = policy.read(move |core, now| {
            let meant =
                core.view().paths(now).filter(|path| to.as_ref().is_none_or(|to| *to == path.spec.id.destination));
            let details = meant.map(|path| PathDetail {
                health: reported.get(&path.spec.id.destination).map_or(path.health, |it| path.health.shown_with(it)),
                doubt: core.doubt(&path),
                since_ms: None,
                blame: core.view().blame(&path.spec.id, path.health.state),
                gbps: path.spec.bandwidth_gbps,
                overridden: core.overrides().on(&path.spec.id, now.mono).map(override_line),
                samples: Vec::new(),
                rules: Vec::new(),
                path: path.spec.id,
            });
            details.collect::<Vec<_>>()
        });
        let mut paths = read.await.map_err(|full| overloaded("policy", full))?.ok_or(ServiceError::ShuttingDown)?;
        paths.iter_mut().for_each(|detail| detail.since_ms = self.parts.console.history.since_ms(&detail.path));
        Ok(paths)
    }
}
