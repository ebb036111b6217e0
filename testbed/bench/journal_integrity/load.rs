//! A load generator that routes, transfers and releases, as gateways and engines do.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use seam_cores::policy::record::DecisionRecord;
use seam_tools::client::Client;
use seam_types::api::{Done, TransferReport, TransferResult};
use seam_types::model::LeaseId;
use serde_json::json;
use tokio::time::sleep;

use crate::support::process::{Process, request};

const CLASSES: [&str; 3] = ["batch", "interactive", "release"];
/// Backoff after a host did not respond.
const PAUSE: Duration = Duration::from_millis(20);

/// The agents' addresses, and the requests' outcomes.
#[derive(Debug, Default)]
pub(crate) struct Load {
    /// Name and address of every host.
    hosts: RefCell<Vec<(String, String)>>,
    pub(crate) sent: Cell<u64>,
    pub(crate) answered: Cell<u64>,
    pub(crate) leased: Cell<u64>,
    pub(crate) delivered: Cell<u64>,
    /// The host, request and time of each response, newest last.
    responses: RefCell<Vec<Response>>,
}

/// A response to a route request.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) by: String,
    pub(crate) record: DecisionRecord,
    /// When the response arrived, in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
}

/// Milliseconds since the Unix epoch: the clock that all agents of this machine share.
pub(crate) fn wall_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

impl Load {
    /// Registers a host.
    pub(crate) fn register(&self, host: &Process) {
        self.hosts.borrow_mut().push((host.name.clone(), host.api.to_string()));
    }

    /// Takes the responses recorded since the last call.
    pub(crate) fn take_responses(&self) -> Vec<Response> {
        self.responses.take()
    }

    /// Counts the untaken responses from `host`; for a decode host, those that chose it.
    pub(crate) fn handled_by(&self, host: &str) -> usize {
        let chose =
            |response: &Response| response.record.lease.as_ref().is_some_and(|lease| lease.id.node.as_str() == host);
        self.responses.borrow().iter().filter(|response| response.by == host || chose(response)).count()
    }

    /// Runs one caller of a prefill host: route, transfer and release until `should_continue` returns false.
    /// Retries while the host is down.
    pub(crate) async fn call(&self, host: &str, should_continue: impl Fn(u64) -> bool) {
        let client = self.client(host);
        while should_continue(self.sent.get()) {
            let number = self.sent.replace(self.sent.get() + 1);
            let kv_bytes = 1 + number * 7_919 % 200_000;
            let route = request(CLASSES[number as usize % CLASSES.len()], kv_bytes);
            let Ok(record) = client.post::<DecisionRecord>("/v1/route", &route).await else {
                sleep(PAUSE).await;
                continue;
            };
            self.answered.set(self.answered.get() + 1);
            let lease = record.lease.as_ref().map(|lease| lease.id.clone());
            self.responses.borrow_mut().push(Response { by: host.to_owned(), record, at_ms: wall_ms() });
            let Some(lease) = lease else {
                sleep(PAUSE).await;
                continue;
            };
            self.leased.set(self.leased.get() + 1);
            let blocks = json!({"lease": lease, "blocks": [{"offset": 0, "bytes": kv_bytes}]});
            if let Ok(report) = client.post::<TransferReport>("/v1/transfers", &blocks).await
                && report.result == TransferResult::Delivered
            {
                self.delivered.set(self.delivered.get() + 1);
                self.release(&report.lease.map_or(lease, |lease| lease.id)).await;
            }
        }
    }

    /// Releases a lease, as a decode engine does when a session ends.
    async fn release(&self, lease: &LeaseId) {
        let _ = self.client(lease.node.as_str()).delete::<Done>(&format!("/v1/leases/{lease}")).await;
    }

    fn client(&self, host: &str) -> Client {
        let hosts = self.hosts.borrow();
        let (_, api) = hosts.iter().find(|(name, _)| name == host).unwrap();
        Client::new(&format!("http://{api}"), None).unwrap()
    }
}
