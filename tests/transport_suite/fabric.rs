//! Tests specific to fabric rails: sessions, and fencing after an aborted put.

use std::sync::atomic::Ordering;
use std::time::Duration;

use seam_io::transport::{PathError, Write};
use seam_types::model::Checksum;

use crate::memory::DOUBT;
use crate::world::{AMPLE, Kind, Node, World, extent, lease, name};
use crate::{MIB, refusal};

/// Starts a write from `p` to `d` that is open at `d` and stalls after 2 MiB.
async fn stuck_write(p: &Node, d: &Node, deadline: Duration) -> tokio::task::JoinHandle<Result<(), PathError>> {
    p.fill(7);
    d.ledger.grant(lease(1), "p", &[extent(0, 16 * MIB)]);
    p.held.after(Some(2 * MIB));
    let (backend, peer) = (p.backend.clone(), d.peer.clone());
    let writing = tokio::spawn(async move {
        let blocks = vec![extent(0, 16 * MIB)].into();
        backend.write(&peer, Write { lease: lease(1), blocks, checksum: Checksum::default(), deadline }).await.map(drop)
    });
    let sent = p.bytes(&[extent(0, 2 * MIB)]);
    d.ledger.until(&lease(1), |granted| granted.is_open).await;
    while d.bytes(&[extent(0, 2 * MIB)]) != sent {
        tokio::task::yield_now().await;
    }
    writing
}

async fn nothing_lands(d: &Node, after: impl AsyncFnOnce()) {
    let at_quiet = d.bytes(&[extent(0, 16 * MIB)]);
    after().await;
    assert!(d.bytes(&[extent(0, 16 * MIB)]) == at_quiet, "bytes landed after quiet");
    assert_eq!(d.ledger.of(&lease(1)).delivered, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_cancelled_in_flight_is_quiet_once_no_byte_can_land() {
    for kind in [Kind::Memory, Kind::Unfenced] {
        let world = World::new(kind);
        let (p, d) = (world.node("p", 16 * MIB), world.node("d", 16 * MIB));
        let writing = stuck_write(&p, &d, AMPLE).await;
        writing.abort();
        d.ledger.until(&lease(1), |granted| granted.quiet == 1).await;
        let later = async || {
            p.held.after(None);
            d.ledger.grant(lease(2), "p", &[extent(15 * MIB, 9)]);
            // The session survives; only the cancelled write has ended.
            p.probe(&d.peer, 1_000_000).await.unwrap();
        };
        nothing_lands(&d, later).await;
        assert_eq!(d.refusals("fenced"), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeout_names_the_suspected_cause_and_is_quiet_after_draining() {
    let world = World::new(Kind::Unfenced);
    let (p, d) = (world.node("p", 16 * MIB), world.node("d", 16 * MIB));
    // Longer than the receiver's grace after the deadline.
    p.held.drains(Duration::from_millis(1_500));
    let writing = stuck_write(&p, &d, Duration::from_millis(700)).await;
    let result = writing.await.unwrap();
    let late = |limit_ms| PathError::TimedOut { peer: name("d"), limit_ms, doubt: Some(DOUBT.to_owned()) };
    assert_eq!(result, Err(late(700)));
    assert_eq!(result.unwrap_err().to_string(), format!("timeout: no response from d within 700 ms; {DOUBT}"));
    assert_eq!(d.ledger.of(&lease(1)).quiet, 0, "the lease is not quiet while the last bytes may still land");
    d.ledger.until(&lease(1), |granted| granted.quiet == 1).await;
    assert_eq!((d.ledger.of(&lease(1)).unfinished, d.refusals("fenced")), (0, 0));
    let probed = p.backend.probe(&d.peer, 3_000_000, Duration::from_millis(200)).await;
    assert_eq!(probed, Err(late(200)));
    nothing_lands(&d, async || p.held.after(None)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_sender_leaves_the_lease_fenced_unless_its_entry_blocks_writes() {
    for (kind, quiet) in [(Kind::Memory, 1), (Kind::Unfenced, 0)] {
        let world = World::new(kind);
        let d = world.node("d", 16 * MIB);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let p = crate::BlockOnHere::block_on_here(&runtime, async { world.node("p", 16 * MIB) }).await;
        let writing = stuck_write(&p, &d, AMPLE).await;
        p.backend.close().await;
        writing.abort();
        match quiet {
            1 => d.ledger.until(&lease(1), |granted| granted.quiet == 1).await,
            _ => d.ledger.until(&lease(1), |granted| granted.unfinished == 1).await,
        }
        let granted = d.ledger.of(&lease(1));
        assert_eq!((granted.quiet, granted.unfinished), (quiet, 1 - quiet));
        assert_eq!(d.refusals("fenced"), u64::from(1 - quiet));
        crate::kill(runtime).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voided_lease_stops_its_put_before_it_is_quiet() {
    let world = World::new(Kind::Unfenced);
    let (p, d) = (world.node("p", 16 * MIB), world.node("d", 16 * MIB));
    let writing = stuck_write(&p, &d, AMPLE).await;
    d.ledger.void(&lease(1));
    let detail = refusal(writing.await.unwrap());
    assert_eq!(detail, "the lease was voided during the transfer");
    d.ledger.until(&lease(1), |granted| granted.quiet == 1).await;
    nothing_lands(&d, async || p.held.after(None)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rail_of_another_kind_is_refused() {
    let world = World::new(Kind::Memory);
    let p = world.node("p", MIB);
    let other = World::of(Kind::Quic, &world);
    let d = other.node("d", MIB);
    let error = p.probe(&d.peer, 64).await.unwrap_err();
    assert!(matches!(error, PathError::Refused { .. }), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_whose_setup_outlasts_a_probe_serves_a_later_one() {
    let world = World::new(Kind::Memory);
    let (p, d) = (world.node("p", MIB), world.node("d", MIB));
    let paused = d.held.welcomes().await;
    // A probe that times out before the peer has shown any sign of life ends its setup, so wait for one that did not.
    let mut greetings = 0;
    for attempt in 1.. {
        let probed = p.backend.probe(&d.peer, 64, Duration::from_millis(500)).await;
        assert!(matches!(probed, Err(PathError::TimedOut { .. })), "{probed:?}");
        if std::mem::replace(&mut greetings, p.held.greetings.load(Ordering::Relaxed)) == greetings {
            break;
        }
        assert!(attempt < 20, "each probe has started the setup again");
    }
    drop(paused);
    p.probe(&d.peer, 64).await.unwrap();
    assert_eq!(p.held.greetings.load(Ordering::Relaxed), greetings);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_flipped_bit_is_found_in_any_segment_with_either_checksum() {
    let world = World::new(Kind::Memory);
    let (p, d) = (world.node("p", 8 * MIB), world.node("d", 8 * MIB));
    p.fill(1);
    let cases = [(1, 0), (MIB, MIB - 1), (7 * MIB, 0), (7 * MIB, 2 * MIB), (7 * MIB, 7 * MIB - 1)];
    for checksum in [Checksum::Xxh3, Checksum::Blake3] {
        for (bytes, spoiled) in cases {
            *p.held.spoiled.lock().unwrap() = Some(spoiled);
            d.ledger.grant(lease(1), "p", &[extent(0, bytes)]);
            let write = Write { lease: lease(1), blocks: vec![extent(0, bytes)].into(), checksum, deadline: AMPLE };
            let written = p.backend.write(&d.peer, write).await;
            assert_eq!(written, Err(PathError::Corrupt { peer: name("d") }), "{checksum:?}, {spoiled} of {bytes}");
            let granted = d.ledger.of(&lease(1));
            assert_eq!((granted.delivered, granted.quiet), (None, 1));
        }
    }
}
