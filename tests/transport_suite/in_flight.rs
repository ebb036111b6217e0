//! Tests of aborting a large write while a library is moving its bytes.
//!
//! No library can be paused at a given byte, so each test retries until it catches a write in flight.

use std::time::Duration;

use seam_io::transport::{PathError, Write};
use seam_types::model::Checksum;

use crate::world::{Node, World, extent, lease, name};
use crate::{AMPLE, MIB};

const BYTES: u64 = 64 * MIB;
/// Tests need several attempts, because a write may finish before it is aborted, or be aborted before it starts.
const MAX_ATTEMPTS: u64 = 20;

/// Grants `lease(number)` and starts writing fresh data into it.
fn begin(p: &Node, d: &Node, number: u64, deadline: Duration) -> tokio::task::JoinHandle<Result<(), PathError>> {
    p.fill(number);
    d.ledger.grant(lease(number), "p", &[extent(0, BYTES)]);
    let (backend, peer) = (p.backend.clone(), d.peer.clone());
    let write =
        Write { lease: lease(number), blocks: vec![extent(0, BYTES)].into(), checksum: Checksum::default(), deadline };
    tokio::spawn(async move { backend.write(&peer, write).await.map(drop) })
}

/// Waits until the write has ended. Returns true if it was aborted before all its bytes landed.
async fn was_aborted_in_flight(p: &Node, d: &Node, number: u64) -> bool {
    d.ledger.until(&lease(number), |granted| granted.quiet + granted.unfinished == 1).await;
    d.bytes(&[extent(0, BYTES)]) != p.bytes(&[extent(0, BYTES)])
}

/// Checks that the lease is quiet rather than fenced, and that no byte lands afterwards.
async fn assert_stays_quiet(p: &Node, d: &Node, number: u64) {
    let granted = d.ledger.of(&lease(number));
    assert_eq!((granted.delivered, granted.quiet, granted.unfinished, d.refusals("fenced")), (None, 1, 0, 0));
    let at_quiet = d.bytes(&[extent(0, BYTES)]);
    // Send as much as the library can have had in flight.
    for _ in 0..16 {
        p.probe(&d.peer, 1_000_000).await.unwrap();
    }
    assert!(d.bytes(&[extent(0, BYTES)]) == at_quiet, "bytes landed after quiet");
    d.ledger.grant(lease(number + 1_000), "p", &[extent(0, BYTES)]);
    p.write(&d.peer, lease(number + 1_000), &[extent(0, BYTES)]).await.unwrap();
    assert!(d.bytes(&[extent(0, BYTES)]) == p.bytes(&[extent(0, BYTES)]));
}

pub(crate) async fn a_large_write_cancelled_in_flight_is_quiet_and_nothing_lands_later(world: World) {
    let (p, d) = (world.node("p", BYTES), world.node("d", BYTES));
    p.probe(&d.peer, 64).await.unwrap();
    for number in 1..=MAX_ATTEMPTS {
        let writing = begin(&p, &d, number, AMPLE);
        let sent = p.bytes(&[extent(0, 1_000)]);
        while d.bytes(&[extent(0, 1_000)]) != sent {
            tokio::task::yield_now().await;
        }
        writing.abort();
        if was_aborted_in_flight(&p, &d, number).await {
            return assert_stays_quiet(&p, &d, number).await;
        }
    }
    panic!("{MAX_ATTEMPTS} writes had landed before they could be cancelled");
}

pub(crate) async fn a_large_write_that_times_out_leaves_the_lease_quiet(world: World) {
    let (p, d) = (world.node("p", BYTES), world.node("d", BYTES));
    let begun = std::time::Instant::now();
    begin(&p, &d, 100, AMPLE).await.unwrap().unwrap();
    let mut deadline = begun.elapsed() / 2;
    for number in 1..=MAX_ATTEMPTS {
        let result = begin(&p, &d, number, deadline).await.unwrap();
        let Err(error) = result else {
            deadline = deadline * 2 / 3;
            continue;
        };
        let limit_ms = u64::try_from(deadline.as_millis()).unwrap();
        assert_eq!(error, PathError::TimedOut { peer: name("d"), limit_ms, doubt: None });
        if d.ledger.of(&lease(number)).opened == 0 {
            deadline = deadline * 5 / 4;
        } else if was_aborted_in_flight(&p, &d, number).await {
            return assert_stays_quiet(&p, &d, number).await;
        } else {
            deadline = deadline * 2 / 3;
        }
    }
    panic!("none of {MAX_ATTEMPTS} writes timed out in flight: each had either finished or not started");
}
