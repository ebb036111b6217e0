//! Checks whether an engine whose agent is gone is still the same process, polls it if so, and reports each result to
//! the router.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use seam_config::EngineSpec;
use seam_engines::{Health, Incarnation, State};
use seam_router::{Contact, EngineId, Input, Proof};
use seam_types::model::NodeName;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::identity::read_incarnation;
use crate::actors::handles::Cores;
use crate::engine::Poller;
use crate::http::EngineClient;

const INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for reading the identity. It is shorter than the connect timeout, so that an unresponsive host counts
/// as a timeout, not as a failed connection.
const TIMEOUT: Duration = Duration::from_millis(1_400);

/// One task for each engine that needs checks.
#[derive(Default)]
pub(super) struct Checks {
    pool: Arc<EngineClient>,
    tasks: BTreeMap<EngineId, AbortOnDropHandle<()>>,
}

impl Checks {
    pub(super) fn start_missing(&mut self, cores: &Arc<Cores>, own: &NodeName) {
        self.tasks.retain(|_, task| !task.is_finished());
        for id in cores.router.read(|fleet, _| Vec::from_iter(fleet.engines_to_check(own))) {
            let start = || AbortOnDropHandle::new(tokio::spawn(keep_checking(cores.clone(), self.pool.clone(), id)));
            self.tasks.entry(id).or_insert_with(start);
        }
    }
}

async fn keep_checking(cores: Arc<Cores>, pool: Arc<EngineClient>, id: EngineId) {
    let mut has_served = false;
    let mut poller = None;
    while let Some((contact, expected)) = cores.router.read(|fleet, _| fleet.expected_process(id)) {
        let engine = &contact.name;
        let url = &contact.url;
        let proof = check(&cores, &pool, &mut poller, &contact, expected).await;
        match &proof {
            Proof::Shown { .. } if !std::mem::replace(&mut has_served, true) => {
                tracing::info!(%engine, %url, "the engine's agent is gone; the same process still answers");
            }
            Proof::Refuted(why) => tracing::info!(%engine, %url, "the engine's agent is gone, and {why}"),
            Proof::Shown { .. } | Proof::Missing => {}
        }
        cores.router.report(Input::Proof(id, proof));
        sleep(INTERVAL).await;
    }
}

/// Checks an orphan's identity, and then polls it. Its API key is sent only after the process has been recognized.
async fn check(
    cores: &Cores,
    pool: &EngineClient,
    poller: &mut Option<Poller>,
    contact: &Contact,
    expected: Incarnation,
) -> Proof {
    let Some((kind, url)) = contact.kind.zip(contact.url.parse().ok()) else {
        return Proof::Refuted("its kind or its URL is unknown".to_owned());
    };
    let incarnation = match read_incarnation(pool, contact, TIMEOUT).await {
        Ok(incarnation) => incarnation,
        Err(Health::Broken(error)) => return Proof::Refuted(format!("reading its metrics failed ({error})")),
        Err(Health::Late(_) | Health::Well) => return Proof::Missing,
    };
    if !expected.is_continued_by(incarnation) {
        return Proof::Refuted("another process answers at its address".to_owned());
    }
    let spec = EngineSpec::with_defaults(contact.name.clone(), url, kind);
    let poller = poller.get_or_insert_with(|| Poller::new(&spec));
    let status = poller.poll(&spec, &contact.credentials, || cores.clock.now()).await.status;
    if status.state == State::Unknown || status.models.is_empty() {
        return Proof::Missing;
    }
    let models = status.models.iter().map(|model| model.id.clone()).collect();
    Proof::Shown { incarnation, models, poll: Some(Box::new(status)) }
}
