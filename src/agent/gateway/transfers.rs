//! Runs the test transfers that the router finds due, and tells the prefill hosts' agents which of their pairs are gray.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::checks::exchange::{Exchange, Timed};
use super::kv::KV_EXPIRY;
use super::state::Gateway;
use crate::agent::pair_reports::{GrayPair, REPEAT_INTERVAL};
use crate::agent::rpc::client::call_one;
use crate::agent::rpc::{Ack, Rpc};
use crate::base::model::NodeName;
use crate::cores::routing::{Route, Subject, TransferTest};

/// How often the router is asked for tests: while all pairs are clear, and while some are not.
const CLEAR_INTERVAL: Duration = Duration::from_millis(250);
const TROUBLE_INTERVAL: Duration = Duration::from_millis(50);
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// One token for nearly every tokenizer.
const WORD: &str = " the";

/// Runs until the gateway stops.
pub(super) async fn test(gateway: Weak<Gateway>) {
    let (mut tasks, mut running) = (JoinSet::new(), HashMap::new());
    loop {
        while let Some(finished) = tasks.try_join_next_with_id() {
            running.remove(&finished.map_or_else(|error| error.id(), |(id, ())| id));
        }
        let Some(gateway) = gateway.upgrade().filter(|gateway| !gateway.handle.is_stopping()) else { return };
        let subjects: Vec<Subject> = running.values().copied().collect();
        let (due, is_clear) =
            gateway.cores.router.read(|fleet, now| (fleet.due_tests(now, &subjects), fleet.paths.is_all_clear()));
        for test in due {
            let subject = test.legs.ids();
            running.insert(tasks.spawn(perform(gateway.clone(), test)).id(), subject);
        }
        let overdue = gateway.overdue.clone();
        drop(gateway);
        _ = timeout(if is_clear { CLEAR_INTERVAL } else { TROUBLE_INTERVAL }, overdue.notified()).await;
    }
}

async fn perform(gateway: Arc<Gateway>, TransferTest { legs, model, tokens }: TransferTest) {
    let body = json!({"model": model, "prompt": WORD.repeat(tokens as usize), "max_tokens": 1, "stream": true});
    let Ok(exchange) = Exchange::new(&gateway, Route::Completions, &body) else { return };
    let began = Instant::now();
    let result = match timeout(KV_EXPIRY, exchange.transfer(&legs, Timed::new(&gateway, &legs, tokens))).await {
        Ok(Ok(())) => "done",
        Ok(Err(_)) => "failed",
        Err(_) => "timeout",
    };
    let (prefill, ms) = (legs.prefill.as_ref().map(tracing::field::display), began.elapsed().as_millis() as u64);
    tracing::debug!(prefill, decode = %legs.target, tokens, ms, result, "tested a KV path");
    gateway.cores.metrics.gateway_tested(result);
}

/// Runs until the gateway is dropped. An agent forgets a report that is not repeated.
pub(super) async fn report(gateway: Weak<Gateway>) {
    let (mut reported, mut repeated_at) = (BTreeMap::<NodeName, Vec<GrayPair>>::new(), Instant::now());
    loop {
        sleep(REPORT_INTERVAL).await;
        let Some(gateway) = gateway.upgrade() else { return };
        let views = gateway.cores.router.read(|fleet, _| match fleet.paths.is_all_clear() {
            true => Vec::new(),
            false => fleet.pair_views(),
        });
        let mut gray = BTreeMap::<NodeName, Vec<GrayPair>>::new();
        for view in views.into_iter().filter(|view| view.health.state.is_degraded()) {
            if let Some((source, to)) = view.hosts {
                gray.entry(source).or_default().push(GrayPair { to, health: view.health });
            }
        }
        let is_repeated = repeated_at.elapsed() >= REPEAT_INTERVAL;
        if is_repeated {
            repeated_at = Instant::now();
        }
        let recovered = reported.keys().filter(|host| !gray.contains_key(*host)).map(|host| (host, &[][..]));
        let news = gray.iter().filter(|(host, pairs)| is_repeated || reported.get(*host) != Some(pairs));
        for (host, pairs) in news.map(|(host, pairs)| (host, &pairs[..])).chain(recovered) {
            let (gateway, host) = (gateway.clone(), host.clone());
            let rpc = Rpc::GrayPairs { gateway: gateway.node.clone(), pairs: pairs.to_vec() };
            // An agent that does not respond must not delay the others.
            tokio::spawn(async move { call_one::<Ack>(&gateway.cores, &gateway.node, &host, &rpc).await });
        }
        reported = gray;
    }
}
