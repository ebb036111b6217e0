//! Finds engines among the pods of one Kubernetes namespace.
//!
//! ```text
//! api.rs ──objects.rs──▶ pods.rs ──▶ DirectEngines ──▶ one task for each engine
//!   ▲                                                        │
//!   └────────── is it still that pod? ◀── guard.rs ◀─────────┘
//! ```
//!
//! Only a response of the API server changes the set of engines, so the last known engines keep serving while the API
//! server is unreachable.
//!
//! The backoff does not use `backon`, whose jitter would lengthen a delay beyond its limit.

mod api;
mod guard;
mod identity;
mod objects;
mod pods;
mod state;

use std::sync::Arc;
use std::time::Duration;

use seam_router::Input;
use tokio::time::{Instant, sleep};

use super::direct::DirectEngines;
use api::Error;
pub(super) use guard::Guard;
pub(super) use pods::PodEngine;
use pods::{PodState, Pods, Served};
use state::NOTE_PREFIX;
pub(super) use state::{Discovery, Settings};

const FIRST_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The pods are listed again after this many watches in a row without an event or a bookmark. After etcd has been
/// restored from a backup, the resource version is in the future, and a watch from it stays silent without failing.
const MAX_SILENT_WATCHES: u32 = 3;
/// The pods are also listed again after this time. A watch from a future resource version resumes once etcd has caught
/// up with that version, but never reports the changes that were made in between.
const MAX_LIST_AGE: Duration = Duration::from_secs(300);

/// Keeps the discovered engines current; never returns.
pub(crate) async fn run(direct: Arc<DirectEngines>) {
    let cores = &direct.cores;
    let discovery = &direct.discovery;
    let mut changes = discovery.settings.subscribe();
    let mut served = Served::default();
    loop {
        let settings = changes.borrow_and_update().clone();
        if let Some(settings) = &settings {
            let watcher = Watcher {
                direct: &direct,
                settings,
                served: &mut served,
                pods: None,
                listed_at: Instant::now(),
                silent_watches: 0,
                failure: None,
            };
            tokio::select! {
                () = watcher.run() => {}
                _ = changes.changed() => {}
            }
        } else {
            direct.discover(Vec::new(), &std::mem::take(&mut served).into_sockets());
            cores.router.report(Input::UnreadyPods(Default::default()));
            discovery.notes.send_replace(None);
            ["seam_discovery_up", "seam_discovery_pods"].into_iter().for_each(|name| cores.metrics.clear(name));
            let _ = changes.changed().await;
        }
    }
}

/// Lists and watches pods under one configuration.
struct Watcher<'a> {
    direct: &'a DirectEngines,
    settings: &'a Settings,
    served: &'a mut Served,
    /// `None` until the first list.
    pods: Option<Pods>,
    listed_at: Instant,
    /// The watches that have been opened since the last list or event.
    silent_watches: u32,
    /// The last error, until a watch is open again.
    failure: Option<String>,
}

impl Watcher<'_> {
    /// Lists and watches pods, retrying with exponential backoff; never returns.
    async fn run(mut self) {
        let Settings { api, config, .. } = self.settings;
        tracing::info!(api_server = api.url, namespace = api.namespace, "watching pods");
        let mut backoff = FIRST_BACKOFF;
        let mut must_list = true;
        loop {
            let started = Instant::now();
            let result = self.list_and_watch(&mut must_list).await;
            if let Err(error) = &result {
                must_list |= error.needs_list();
                self.fail(error);
            }
            must_list |= self.silent_watches >= MAX_SILENT_WATCHES || self.listed_at.elapsed() >= MAX_LIST_AGE;
            if started.elapsed() >= config.watch_timeout() / 2 {
                backoff = FIRST_BACKOFF;
                if result.is_ok() {
                    continue;
                }
            }
            // Add jitter, because all gateways lose their connections to the API server at the same time.
            let fraction = f64::from(getrandom::u32().unwrap_or_default()) / f64::from(u32::MAX);
            sleep(backoff.mul_f64(0.5 + fraction / 2.0)).await;
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
    }

    /// Lists the pods if `must_list` is set, then applies watch events until the API server ends the watch.
    async fn list_and_watch(&mut self, must_list: &mut bool) -> Result<(), Error> {
        let Settings { api, config, .. } = self.settings;
        let cores = &self.direct.cores;
        let http = &self.direct.discovery.http;
        let selector = config.common_selector();
        if *must_list {
            let mut pods = Pods::default();
            api.list(http, &selector, |page| pods.add_page(config, page)).await?;
            self.pods = Some(pods);
            *must_list = false;
            self.listed_at = Instant::now();
            self.silent_watches = 0;
            self.publish();
        }
        let version = self.pods.as_ref().map_or("", Pods::resource_version);
        let mut watch = api.watch(http, &selector, version, config.watch_timeout()).await?;
        self.silent_watches += 1;
        if self.failure.take().is_some() {
            tracing::info!("{NOTE_PREFIX}the pod watch has recovered");
        }
        cores.metrics.set("seam_discovery_up", &[], 1.0);
        // Publish the engines again, to add any that was skipped earlier because its name or address was in use.
        self.publish();
        while let Some(event) = watch.next().await? {
            self.silent_watches = 0;
            if self.pods.as_mut().is_some_and(|pods| pods.apply(config, event)) {
                self.publish();
            }
        }
        Ok(())
    }

    fn fail(&mut self, error: &Error) {
        self.direct.cores.metrics.discovery_failed(error.reason());
        if matches!(error, Error::Expired) {
            return tracing::info!("{NOTE_PREFIX}{error}; listing the pods again");
        }
        self.direct.cores.metrics.set("seam_discovery_up", &[], 0.0);
        let url = &self.settings.api.url;
        self.failure = Some(format!("watching pods at {url} failed: {error}; retrying, and keeping the known engines"));
        self.publish_notes();
    }

    /// Replaces the gateway's discovered engines with those of the ready pods, and updates the metrics.
    fn publish(&mut self) {
        let Settings { config, template, credentials, .. } = self.settings;
        let cores = &self.direct.cores;
        let Some(pods) = &mut self.pods else { return };
        for _ in 0..pods.take_overflow() {
            cores.metrics.dropped("gateway_engines");
        }
        let ready = pods.ready();
        let gone = self.served.update(pods, &ready);
        cores.router.report(Input::UnreadyPods(pods.unready(&ready)));
        let engines = ready.into_values().filter_map(|engine| {
            let mut spec = template.for_pod(engine.name.clone(), engine.role, engine.socket, engine.bootstrap_port)?;
            spec.entry.facts.extend(engine.facts.clone());
            spec.entry.rack = pods.rack_of(engine).or(spec.entry.rack);
            Some((engine.clone(), spec, credentials.clone()))
        });
        self.direct.discover(engines.collect(), &gone);
        let series = config.selectors().flat_map(|(_, role, _)| PodState::ALL.map(|state| (role, state)));
        let counts = series.map(|(role, state)| {
            (vec![role.as_str().to_owned(), state.as_str().to_owned()], pods.count(role, state) as f64)
        });
        cores.metrics.replace("seam_discovery_pods", counts);
        self.publish_notes();
    }

    fn publish_notes(&self) {
        let Settings { api, config, .. } = self.settings;
        let of_pods = self.pods.iter().flat_map(|pods| pods.notes(config, &api.namespace));
        self.direct.discovery.set_notes(self.failure.clone().into_iter().chain(of_pods));
    }
}
