//! Tests of a lease's lifecycle: arrivals, renewal, and release when its caller has gone.

use std::io::Write;
use std::net::TcpStream;

use rustix::process::Signal;
use seam_cores::policy::record::DecisionRecord;
use seam_types::api::{Arrival, Done};
use seam_types::model::LeaseId;
use serde_json::json;

use crate::support::in_process::{HostOptions, World, request, until};
use crate::support::process::{Setup, Site};

/// Leases that outlast all of these tests.
const LASTING: &str = "[transfer]\nlease_ttl = \"10m\"\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_arrivals_subscriber_gets_delivered_leases_not_yet_adopted() {
    let mut world = World::new().await;
    let d0 = world.decode("d0", HostOptions::default()).await;
    let p0 = world.prefill("p0", HostOptions::default()).await;
    p0.settled(1).await;
    let mut landed: Vec<LeaseId> = Vec::new();
    for _ in 0..2 {
        let lease = p0.route(&request("batch", 1000)).await.unwrap().lease.unwrap().id;
        p0.transfer(&lease, &[(0, 1000)]).await.unwrap();
        landed.push(lease);
    }
    let first = async || -> Arrival {
        let mut arrivals = d0.client.events("/v1/arrivals").await.unwrap();
        arrivals.next().await.unwrap().unwrap().json().unwrap()
    };
    let arrival = first().await;
    assert_eq!((arrival.lease, arrival.source.as_str(), arrival.bytes), (landed[0].clone(), "p0", 1000));
    let mut again = d0.client.events("/v1/arrivals").await.unwrap();
    let later = p0.route(&request("batch", 1000)).await.unwrap().lease.unwrap().id;
    p0.transfer(&later, &[(0, 1000)]).await.unwrap();
    assert_eq!(
        again.next().await.unwrap().unwrap().json::<Arrival>().unwrap().lease,
        later,
        "each arrival is reported once"
    );
    // Arrivals are resent only to an engine that reports its incarnation; other engines could not detect a duplicate.
    let begins = json!({"active_sessions": 0, "started": 1});
    let _: Done = d0.client.put("/v1/capacity", &begins).await.unwrap();
    assert_eq!(first().await.lease, landed[0]);
    let adopted = json!({"active_sessions": 1, "adopted": [landed[0]]});
    let _: Done = d0.client.put("/v1/capacity", &adopted).await.unwrap();
    assert_eq!(first().await.lease, landed[1]);
    for host in [p0, d0] {
        host.agent.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_can_be_renewed_at_its_grantor_or_its_holder() {
    let mut world = World::new().await;
    let d0 = world.decode("d0", HostOptions::default()).await;
    let p0 = world.prefill("p0", HostOptions::default()).await;
    p0.settled(1).await;
    let lease = p0.route(&request("batch", 1000)).await.unwrap().lease.unwrap().id;
    let renew = format!("/v1/leases/{lease}/renew");
    for host in [&d0, &p0] {
        let done: Done = host.client.post(&renew, &json!({"ttl_ms": 500_000})).await.unwrap();
        assert!(done.changed);
        for host in [&d0, &p0] {
            let left_ms = host.leases().await[0].expires_in_ms.unwrap();
            assert!(left_ms > 100_000, "{}: {left_ms}", host.name);
        }
        let _: Done = host.client.post(&renew, &json!({"ttl_ms": 60_000})).await.unwrap();
    }
    assert!(p0.release(&lease).await);
    until("d0 no longer has the lease", async || d0.leases().await.is_empty()).await;
    let error = d0.client.post::<Done>(&renew, &json!({})).await.unwrap_err().to_string();
    assert!(error.contains("not known here"), "{error}");
    for host in [p0, d0] {
        host.agent.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn candidates_omitted_from_the_response_are_still_recorded() {
    let mut world = World::new().await;
    let d0 = world.decode("d0", HostOptions::default()).await;
    let p0 = world.prefill("p0", HostOptions::default()).await;
    p0.settled(1).await;
    let brief: DecisionRecord = p0.client.post("/v1/route?candidates=False", &request("batch", 1000)).await.unwrap();
    let kept: DecisionRecord = p0.client.get(&format!("/v1/decisions/{}", brief.id)).await.unwrap();
    assert_eq!((kept.candidates.len(), kept.without_candidates()), (1, brief.clone()));
    assert!(p0.release(&brief.lease.unwrap().id).await);
    for host in [p0, d0] {
        host.agent.shutdown().await;
    }
}

/// A prefill host is stopped while more callers than there are sessions send a request and disconnect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_that_disconnected_keep_no_lease() {
    let site = Site::new();
    let d0 = site.start("d0", Setup::DECODE).await;
    let p0 = site.start("p0", Setup { more: LASTING, ..Setup::PREFILL }).await;
    p0.settled(1).await;
    p0.stop().await;
    let body = serde_json::to_string(&request("batch", 1000)).unwrap();
    for _ in 0..12 {
        let mut caller = TcpStream::connect(p0.api).unwrap();
        write!(
            caller,
            "POST /v1/route HTTP/1.1\r\nhost: p0\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
    }
    p0.signal(Signal::CONT);
    p0.leased(&request("batch", 1000)).await;
    until("only the connected caller's lease is left", async || d0.leases().await.len() == 1).await;
}
