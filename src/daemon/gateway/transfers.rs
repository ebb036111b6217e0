//! Runs test transfers when the router says that they are due. Also tells each prefill host's agent which of that
//! host's engine pairs are gray.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use seam_router::{CheckTarget, Input, Route, Target, TestEvent, TransferTest};
use seam_types::model::NodeName;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use twox_hash::XxHash64;

use super::checks::exchange::{Exchange, NoOutput, Timed};
use super::kv::KV_EXPIRY;
use super::state::Gateway;
use crate::pair_reports::REPEAT_INTERVAL;
use crate::rpc::client::call_one;
use crate::rpc::gray_pair::GrayPair;
use crate::rpc::{Ack, Rpc};

/// How often the router is asked which test transfers are due, while all pairs are healthy.
const CLEAR_INTERVAL: Duration = Duration::from_millis(250);
/// How often the router is asked which test transfers are due, while some pair is suspect or faulty.
const TROUBLE_INTERVAL: Duration = Duration::from_millis(50);
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The words of the test prompt. With a leading space, each word is a single token in nearly every tokenizer.
const WORDS: &str = "act add age air all and any arm art ask bad bag bar bed big bit box boy bus but buy can cap car \
    cat cut day did dog dry ear eat end eye far few fit fix fly for fun gas get got had has hat her him his hit hot \
    how ice its job key law lay led leg let lot low man map may men met mix net new nor not now off oil old one our \
    out own pay per put ran raw red row run sat saw say sea see set she sit six sky son sum sun tax ten the too top \
    try two use war was way who why win yes yet you";

/// Runs until the gateway stops.
pub(super) async fn test(gateway: Weak<Gateway>) {
    let mut tasks = JoinSet::new();
    let mut running = HashMap::new();
    loop {
        while let Some(finished) = tasks.try_join_next_with_id() {
            running.remove(&finished.map_or_else(|error| error.id(), |(id, ())| id));
        }
        let Some(gateway) = gateway.upgrade().filter(|gateway| !gateway.handle.is_stopping()) else { return };
        let subjects: Vec<CheckTarget> = running.values().copied().collect();
        let (due, is_clear) =
            gateway.cores.router.read(|fleet, now| (fleet.due_tests(now, &subjects), fleet.paths.is_all_clear()));
        for test in due {
            let subject = test.legs.ids();
            report_test(&gateway, TestEvent::Sent(subject, test.tokens, test.reason));
            running.insert(tasks.spawn(perform(gateway.clone(), test)).id(), subject);
        }
        let overdue = gateway.overdue.clone();
        drop(gateway);
        _ = timeout(if is_clear { CLEAR_INTERVAL } else { TROUBLE_INTERVAL }, overdue.notified()).await;
    }
}

async fn perform(gateway: Arc<Gateway>, TransferTest { legs, model, tokens, .. }: TransferTest) {
    let (route, body) = request_of(&legs.target, &model, tokens);
    let Ok(exchange) = Exchange::new(&gateway, route, &body) else { return };
    let began = Instant::now();
    let result = match timeout(KV_EXPIRY, exchange.transfer(&legs, Timed::new(&gateway, &legs, tokens))).await {
        Ok(Ok(())) => {
            report_test(&gateway, TestEvent::Answered(legs.ids()));
            "done"
        }
        Ok(Err(NoOutput::Broken)) => {
            let process = |leg: &Target| (leg.endpoint.engine, leg.engine.process);
            let processes = CheckTarget { prefill: legs.prefill.as_ref().map(process), target: process(&legs.target) };
            report_test(&gateway, TestEvent::Broken(processes));
            "failed"
        }
        Ok(Err(NoOutput::Unsent)) => return,
        Ok(Err(_)) => "failed",
        Err(_) => "timeout",
    };
    let prefill = legs.prefill.as_ref().map(tracing::field::display);
    let ms = began.elapsed().as_millis() as u64;
    tracing::debug!(prefill, decode = %legs.target, tokens, ms, result, "tested a KV path");
    gateway.cores.metrics.gateway_tested(result);
}

/// Builds the request for a test transfer. It uses the route and options with which the engines report the most detail,
/// namely the cache hits and the transfer time.
fn request_of(decode: &Target, model: &str, tokens: u64) -> (Route, Value) {
    let prompt = prompt(tokens);
    if decode.engine.kind.is_some_and(|kind| kind.adapter().native_routes.contains(&Route::Generate.path())) {
        return (Route::Generate, json!({"text": prompt, "sampling_params": {"max_new_tokens": 1}, "stream": true}));
    }
    let options = json!({"include_usage": true});
    let body = json!({"model": model, "prompt": prompt, "max_tokens": 1, "stream": true, "stream_options": options});
    (Route::Completions, body)
}

/// Reports a test event to the router. The event belongs to no timed transfer, so 0 is passed in place of a transfer's
/// number.
fn report_test(gateway: &Gateway, event: TestEvent) {
    gateway.cores.router.step(Input::Test(0, event));
}

/// Builds a prompt of `tokens` tokens. All prompts are prefixes of one fixed text, so that prefill engines can cache
/// them. The words vary because, in a mixture-of-experts model, a repeated token would go to the same few experts and
/// slow down the step on all ranks.
fn prompt(tokens: u64) -> String {
    let words = Vec::from_iter(WORDS.split(' '));
    let word = |at: u64| words.get(XxHash64::oneshot(0, &at.to_le_bytes()) as usize % words.len());
    (0..tokens).filter_map(word).flat_map(|word| [" ", word]).collect()
}

/// Reports the gray pairs to the prefill hosts' agents until the gateway is dropped. The reports are repeated
/// periodically, because agents let them expire.
pub(super) async fn report(gateway: Weak<Gateway>) {
    let mut reported = BTreeMap::<NodeName, Vec<GrayPair>>::new();
    let mut repeated_at = Instant::now();
    loop {
        sleep(REPORT_INTERVAL).await;
        let Some(gateway) = gateway.upgrade() else { return };
        let views = gateway.cores.router.read(|fleet, _| {
            if fleet.paths.has_gray() && fleet.engines.agent_hosts().next().is_some() {
                fleet.gray_pair_views()
            } else {
                Vec::new()
            }
        });
        let mut gray = BTreeMap::<NodeName, Vec<GrayPair>>::new();
        for view in views {
            if let Some((source, to)) = view.hosts {
                gray.entry(source).or_default().push(GrayPair { to, health: view.health, blame: view.blame });
            }
        }
        let is_repeated = repeated_at.elapsed() >= REPEAT_INTERVAL;
        if is_repeated {
            repeated_at = Instant::now();
        }
        let recovered = reported.keys().filter(|host| !gray.contains_key(*host)).map(|host| (host, &[][..]));
        // Send a report at once only if a pair's state or blame has changed. The measurements change with each
        // transfer, so new values of those wait for the next periodic report.
        let states =
            |pairs: &Vec<GrayPair>| Vec::from_iter(pairs.iter().map(|it| (it.to.clone(), it.health.state, it.blame)));
        let news =
            gray.iter().filter(|(host, pairs)| is_repeated || reported.get(*host).map(states) != Some(states(pairs)));
        for (host, pairs) in news.map(|(host, pairs)| (host, &pairs[..])).chain(recovered) {
            let gateway = gateway.clone();
            let host = host.clone();
            let rpc = Rpc::GrayPairs { gateway: gateway.node.clone(), pairs: pairs.to_vec() };
            // An agent that does not respond must not delay the others.
            tokio::spawn(async move { call_one::<Ack>(&gateway.cores, &gateway.node, &host, &rpc).await });
        }
        reported = gray;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn all_tests_begin_with_the_same_varied_words() {
        let short = prompt(2_048);
        assert!(prompt(4_096).starts_with(&short));
        assert_eq!((short.len(), short.split_whitespace().count()), (4 * 2_048, 2_048));
        assert!(BTreeSet::from_iter(short.split_whitespace()).len() > 100);
    }
}
