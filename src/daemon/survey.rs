//! Measures a fleet once, with the parts of a gateway that poll and check engines. It binds no socket and writes no file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_engines::EngineStatus;
use seam_engines::copy_prompt::PromptKind;
use seam_router::{CheckReport, EngineView, Input};
use seam_types::model::NodeName;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::engine::admin::EngineAdmin;
use super::engine::{chat_ids, direct, discovery};
use super::errors::StartError;
use super::gateway::{self, ClientAccess, Dependencies, GatewayHandle, ProbeLog};
use super::parts::Parts;
use crate::metrics::Metrics;

/// The first polls must end within this fraction of the survey's time limit.
const POLLS_SHARE: f64 = 0.2;
/// The output check must end within this fraction of the survey's time limit.
const CHECKS_SHARE: f64 = 0.7;
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The value of `engine.kv_bytes_per_token` that marks the size as unknown. The key's default cannot serve for this,
/// because it is the real size for some models.
pub const UNKNOWN_TOKEN_BYTES: u64 = 1;

/// Everything that was measured.
pub struct Survey {
    pub engines: Vec<(EngineView, Arc<EngineStatus>)>,
    /// The engines that served other clients during the survey.
    pub busy: BTreeSet<NodeName>,
    pub checks: CheckReport,
    pub log: ProbeLog,
    /// Each model and kind of prompt for which all engines of the model fail the check, although they pass it with
    /// short prompts.
    pub failing_kinds: BTreeSet<(String, PromptKind)>,
    /// The number of KV fetches that failed during the survey, for each engine that had failures.
    pub failed_fetches: BTreeMap<NodeName, u64>,
    /// The bytes of KV cache per token, for the engines whose metrics or settings give that.
    pub token_bytes: BTreeMap<NodeName, u64>,
    /// The pairs that the router finds gray.
    pub slow_pairs: BTreeSet<(NodeName, NodeName)>,
    /// An explanation for each prefill or decode engine that has no compatible partner.
    pub mismatches: Vec<String>,
    /// Why pods or listed engines are missing.
    pub notes: Vec<String>,
    pub is_timing_complete: bool,
}

/// Runs the survey, and returns within `limit`. `progress` is called several times a second, with the current step and
/// the number of prompts sent so far.
pub async fn run(
    config: Config,
    limit: Duration,
    progress: &dyn Fn(&'static str, usize),
) -> Result<Survey, StartError> {
    let began = Instant::now();
    let parts = Parts::new(Arc::new(Metrics::new(config.policy.profile.as_str(), config.metrics.max_paths)));
    let handle = Arc::new(GatewayHandle::new(ClientAccess::load(&config)?, CancellationToken::new()));
    let router = &parts.cores.router;
    router.configure(&config);
    parts.direct.configure(direct::load(&config)?);
    let mut tasks = JoinSet::new();
    tasks.spawn(direct::watch(parts.direct.clone()));
    tasks.spawn(discovery::run(parts.direct.clone()));
    tasks.spawn(gateway::follow(
        parts.cores.clone(),
        parts.console.clone(),
        None,
        config.node.name.clone(),
        false,
        parts.direct.clone(),
    ));

    progress("Reading the engines' settings", 0);
    let first_views = parts.direct.first_statuses(limit.mul_f64(POLLS_SHARE)).await;

    let failed_fetches_of = |name: &NodeName| Some(parts.direct.status(name)?.transfer_failures?.failed);
    let failed_before =
        Vec::from_iter(first_views.iter().filter_map(|it| Some((&it.name, failed_fetches_of(&it.name)?))));

    let mut notes = config.warnings.clone();
    let listed = config.direct_engines();
    let (_sender, config) = watch::channel(Arc::new(config));
    let engines = EngineAdmin { direct: parts.direct.clone(), config: config.clone() };
    let dependencies = Dependencies {
        cores: parts.cores.clone(),
        handle,
        log: parts.gateway_log.clone(),
        store: parts.store.clone(),
        engines,
    };
    let prober = gateway::start_prober(config, dependencies);
    let report_while = async |step, goes_on: &dyn Fn() -> bool| {
        while goes_on() {
            progress(step, prober.read(|log| log.prompts));
            sleep(REFRESH_INTERVAL).await;
        }
    };
    router.step(Input::CheckNow { engine: None, is_quick: false });
    let is_pending = || router.read(|fleet, now| fleet.checker().has_pending_checks(now, None));
    let is_checking = || is_pending() && began.elapsed() < limit.mul_f64(CHECKS_SHARE);
    report_while("Checking their output", &is_checking).await;
    let checks = router.check_report(None);
    let failing_kinds = router.read(|fleet, _| {
        fleet.checker().failing_kinds().into_keys().map(|(model, kind)| (model.to_owned(), kind)).collect()
    });

    let is_timing_complete = tokio::select! {
        timed = timeout_at(began + limit, prober.time_all()) => timed.is_ok(),
        () = report_while("Timing them", &|| true) => false,
    };

    let views = router.read(|fleet, now| fleet.views(now));
    // A rank counts as busy only with more than one request, because one may be the survey's own.
    let busy = first_views.iter().chain(&views).filter(|view| view.ranks.iter().any(|rank| rank.requests > 1));
    let busy = busy.map(|view| view.name.clone()).collect();
    let engines =
        Vec::from_iter(views.into_iter().filter_map(|it| parts.direct.status(&it.name).map(|status| (it, status))));
    let mut log = prober.read(ProbeLog::clone);
    log.prompts += engines.iter().filter(|(_, status)| chat_ids::is_asked(status)).count();
    let (slow_pairs, mismatches) = router.read(|fleet, _| {
        let gray = fleet.pair_views().into_iter().filter(|view| view.health.state.is_degraded());
        (gray.map(|view| (view.prefill, view.decode)).collect(), fleet.engines.mismatches())
    });
    let dropped = listed.iter().filter(|spec| parts.direct.status(&spec.name).is_none());
    notes.extend(dropped.map(|spec| format!("duplicate engine {}: an earlier URL has the same address", spec.address)));
    notes.extend(parts.direct.discovery.notes());
    let failed = failed_before
        .into_iter()
        .filter_map(|(name, before)| Some((name.clone(), failed_fetches_of(name)?.checked_sub(before)?)));
    let failed_fetches = failed.filter(|(_, count)| *count > 0).collect();
    let sizes = engines.iter().map(|(view, status)| (view.name.clone(), status.load.bytes_per_token));
    let token_bytes = sizes.filter(|(_, bytes)| *bytes > UNKNOWN_TOKEN_BYTES).collect();
    Ok(Survey {
        engines,
        busy,
        checks,
        log,
        failing_kinds,
        failed_fetches,
        token_bytes,
        slow_pairs,
        mismatches,
        notes,
        is_timing_complete,
    })
}
