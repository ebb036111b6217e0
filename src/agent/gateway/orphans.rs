//! Checks whether an engine whose agent is gone is still the same process, and reports each result to the router.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::identity::read_incarnation;
use crate::agent::actors::handles::Cores;
use crate::agent::engine::{StatusClient, list_models};
use crate::agent::http::EngineClient;
use crate::cores::routing::{Contact, EngineId, Input, Proof};
use crate::engines::{Health, Incarnation};

const INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of each request of a check. It is shorter than the connect timeout, so that an unresponsive host counts
/// as a timeout, not as a failed connection.
const TIMEOUT: Duration = Duration::from_millis(1_400);

/// One task for each orphan that can be checked.
#[derive(Default)]
pub(super) struct Checks {
    pool: Arc<EngineClient>,
    tasks: BTreeMap<EngineId, AbortOnDropHandle<()>>,
}

impl Checks {
    pub(super) fn start_missing(&mut self, cores: &Arc<Cores>) {
        self.tasks.retain(|_, task| !task.is_finished());
        for id in cores.router.read(|fleet, _| Vec::from_iter(fleet.provable_orphans())) {
            let start = || AbortOnDropHandle::new(tokio::spawn(keep_checking(cores.clone(), self.pool.clone(), id)));
            self.tasks.entry(id).or_insert_with(start);
        }
    }
}

async fn keep_checking(cores: Arc<Cores>, pool: Arc<EngineClient>, id: EngineId) {
    let mut has_served = false;
    while let Some((contact, expected)) = cores.router.read(|fleet, _| fleet.expected_process(id)) {
        let (engine, url) = (&contact.name, &contact.url);
        let proof = check(&pool, &contact, expected).await;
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

/// Checks an orphan's identity, health and models. Its API key is sent only after the process has been recognized.
async fn check(pool: &EngineClient, contact: &Contact, expected: Incarnation) -> Proof {
    let Some(kind) = contact.kind else { return Proof::Refuted("its kind is unknown".to_owned()) };
    let adapter = kind.adapter();
    let incarnation = match read_incarnation(pool, contact, TIMEOUT).await {
        Ok(incarnation) => incarnation,
        Err(Health::Broken(error)) => return Proof::Refuted(format!("reading its metrics failed ({error})")),
        Err(Health::Late(_) | Health::Well) => return Proof::Missing,
    };
    if !expected.is_continued_by(incarnation) {
        return Proof::Refuted("another process answers at its address".to_owned());
    }
    let client =
        StatusClient { pool, credentials: &contact.credentials, base_url: contact.url.clone(), timeout: TIMEOUT };
    let (health, models) = tokio::join!(client.get(adapter.health_route), list_models(&client));
    let is_healthy = health.as_ref().err().is_none_or(|error| error.is_route_closed());
    match models {
        Ok(mut models) if is_healthy => {
            models.iter_mut().for_each(adapter.normalize_model);
            Proof::Shown { incarnation, models: models.into_iter().map(|model| model.id).collect() }
        }
        _ => Proof::Missing,
    }
}
