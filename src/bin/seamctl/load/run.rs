//! Sends each request at its scheduled time, in its own task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use seam_cores::policy::record::DecisionRecord;
use seam_io::trace::Arrival;
use seam_tools::client::Client;
use seam_types::api::{RouteRequest, Status, TransferAttempt, TransferResult};
use seam_types::model::{Extent, LeaseId, NodeName, Role};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::arrivals::Arrivals;
use super::tally::{Delivery, RequestResult, Tally};
use crate::exit::Failure;

/// How long to wait for requests in flight at the end. The leases of any that remain expire on their hosts.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// The upper bound on any wait.
const MAX_WAIT: Duration = Duration::from_secs(10 * 365 * 86_400);

/// The agents, grouped by role.
pub(super) struct Hosts {
    prefill: Vec<Client>,
    decode: BTreeMap<NodeName, Client>,
}

impl Hosts {
    pub(super) async fn discover(clients: Vec<Client>) -> Result<Self, Failure> {
        let mut hosts = Self { prefill: Vec::new(), decode: BTreeMap::new() };
        for client in clients {
            let status: Status = client.get("/v1/status").await?;
            if status.roles.contains(&Role::Prefill) {
                hosts.prefill.push(client.clone());
            }
            if status.roles.contains(&Role::Decode) {
                hosts.decode.insert(status.node, client);
            }
        }
        if hosts.prefill.is_empty() {
            return Err(Failure::usage(anyhow::anyhow!(
                "--agent: found no prefill host; list at least one, and every decode host that it may choose"
            )));
        }
        Ok(hosts)
    }
}

/// The rate, duration and concurrency of a run.
pub(super) struct Schedule {
    pub(super) rate: Option<f64>,
    pub(super) hold: Duration,
    pub(super) concurrency: usize,
    pub(super) duration: Option<Duration>,
}

/// Sends until the duration elapses or `stop` is cancelled. Returns the tally and the trace's error, if any.
pub(super) async fn run(
    hosts: Hosts,
    mut arrivals: Arrivals,
    schedule: Schedule,
    stop: &CancellationToken,
) -> (Tally, Result<(), Failure>) {
    let hosts = Arc::new(hosts);
    let mut tally = Tally::default();
    let begun = Instant::now();
    let permits = Arc::new(Semaphore::new(schedule.concurrency));
    // Cancelling this token stops the sending of requests, and ends sessions early.
    let over = stop.child_token();
    let mut tasks: JoinSet<(Arrival, RequestResult)> = JoinSet::new();
    let mut prefill = hosts.prefill.iter().cycle();
    let length = schedule.duration.unwrap_or(MAX_WAIT).min(MAX_WAIT);
    let mut ended = Ok(());
    for number in 0_u64.. {
        let arrival = tokio::select! {
            () = over.cancelled() => break,
            arrival = arrivals.recv() => arrival,
        };
        let arrival = match arrival {
            Some(Ok(arrival)) => arrival,
            Some(Err(error)) => {
                ended = Err(Failure::usage(error));
                break;
            }
            None => break,
        };
        let at = schedule.rate.map_or(arrival.at_ms / 1_000.0, |rate| number as f64 / rate);
        let at = Duration::try_from_secs_f64(at).unwrap_or(MAX_WAIT).min(length);
        tokio::select! {
            () = over.cancelled() => break,
            () = sleep_until(begun + at) => {}
        }
        if at == length {
            break;
        }
        while let Some(done) = tasks.try_join_next() {
            count_finished(&mut tally, done);
        }
        let (Some(client), Ok(permit)) = (prefill.next().cloned(), permits.clone().try_acquire_owned()) else {
            tally.count(arrival.workload.as_str(), RequestResult::Shed);
            continue;
        };
        let hosts = hosts.clone();
        let over = over.clone();
        let hold = schedule.hold;
        tasks.spawn(async move {
            let result = serve(&hosts, &client, &arrival, hold, &over).await;
            drop(permit);
            (arrival, result)
        });
    }
    over.cancel();
    let finishing = async {
        while let Some(done) = tasks.join_next().await {
            count_finished(&mut tally, done);
        }
    };
    if timeout(DRAIN_TIMEOUT, finishing).await.is_err() {
        eprintln!(
            "seamctl: {} requests were still in flight after {} s and were abandoned",
            tasks.len(),
            DRAIN_TIMEOUT.as_secs()
        );
        tally.count_abandoned(tasks.len());
    }
    tally.set_elapsed(begun.elapsed());
    (tally, ended)
}

fn count_finished(tally: &mut Tally, done: Result<(Arrival, RequestResult), tokio::task::JoinError>) {
    match done {
        Ok((arrival, result)) => tally.count(arrival.workload.as_str(), result),
        Err(error) => {
            eprintln!("seamctl: a request's task failed: {error}");
            tally.count_abandoned(1);
        }
    }
}

/// Runs one request, from routing to the end of its session.
async fn serve(
    hosts: &Hosts,
    client: &Client,
    arrival: &Arrival,
    hold: Duration,
    over: &CancellationToken,
) -> RequestResult {
    let started = Instant::now();
    let request = RouteRequest::new(arrival.workload.clone(), arrival.kv_bytes);
    let record: DecisionRecord = match client.post("/v1/route", &request).await {
        Ok(record) => record,
        Err(error) => return RequestResult::Unanswered(error.to_string()),
    };
    let outcome = record.outcome;
    let Some(lease) = record.lease else { return RequestResult::Refused(outcome) };
    let blocks = vec![Extent { offset: 0, bytes: arrival.kv_bytes }];
    match client.deliver(record.request_id.as_ref(), &lease.id, blocks).await {
        Ok(report) => {
            let elapsed_ms = started.elapsed().as_secs_f64() * 1_000.0;
            let held = async {
                tokio::select! { () = over.cancelled() => {}, () = sleep(hold) => {} }
            };
            tokio::join!(held, release_failed(hosts, &report.attempts));
            let released = release(hosts, &report.lease.map_or(lease.id, |last| last.id)).await;
            let delivery = Delivery { bytes: report.bytes, elapsed_ms, attempts: report.attempts.len(), released };
            RequestResult::Delivered(outcome, delivery)
        }
        Err(undelivered) => {
            release_failed(hosts, &undelivered.attempts).await;
            RequestResult::Failed(outcome, undelivered.why)
        }
    }
}

/// Releases the leases of failed attempts. An attempt may have delivered its bytes and lost only its response, and
/// nothing would consume those bytes. Errors are ignored, because an attempt usually fails when its host is gone.
async fn release_failed(hosts: &Hosts, attempts: &[TransferAttempt]) {
    let failed = attempts.iter().filter(|attempt| attempt.result != TransferResult::Delivered);
    let _ = join_all(failed.map(|attempt| release(hosts, &attempt.lease))).await;
}

async fn release(hosts: &Hosts, lease: &LeaseId) -> Result<(), String> {
    match hosts.decode.get(&lease.node) {
        Some(host) => host.release(lease).await.map_err(|error| error.to_string()),
        None => Err(format!("lease {lease} was not released: {} is not listed with --agent", lease.node)),
    }
}
