//! The conformance suite that runs against every transport backend.
#![cfg(feature = "agent")]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

mod fabric;
mod hostile;
#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
mod in_flight;
mod leaks;
mod memory;
mod proxy;
#[cfg(feature = "verbs")]
mod verbs_only;
#[cfg(feature = "verbs")]
mod verbs_unreachable;
mod world;

use std::sync::Arc;
use std::time::Duration;

use seam_io::arena::Arena;
use seam_io::transport::quic::QuicRail;
use seam_io::transport::{Backend as _, Blocks, Feed, PathError, Peer, Write, Written};
use seam_types::model::{Checksum, Extent};

#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
use in_flight::{
    a_large_write_cancelled_in_flight_is_quiet_and_nothing_lands_later,
    a_large_write_that_times_out_leaves_the_lease_quiet,
};
use proxy::Proxy;
use rand::{RngExt as _, SeedableRng as _};
use world::{AMPLE, Kind, Ledger, Node, World, extent, lease, name};

const MIB: u64 = 1024 * 1024;

macro_rules! of {
    ($kind:ident: $($test:ident),+ $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $test() {
            if super::Kind::$kind.is_here() {
                super::$test(super::World::new(super::Kind::$kind)).await;
            }
        })+
    };
}

/// The tests for every backend.
macro_rules! any_backend {
    ($kind:ident) => {
        of!($kind:
            a_thousand_scattered_blocks_arrive_in_order_and_nothing_else_changes,
            one_byte_and_whole_pages_arrive_alike,
            transfers_of_several_senders_at_once_do_not_mix,
            a_write_to_an_unusable_lease_is_refused_with_the_ledgers_reason,
            a_lease_that_ends_in_flight_fails_the_transfer,
            a_write_waiting_for_the_ledger_blocks_neither_probes_nor_other_writes,
            extents_outside_the_receiving_arena_are_refused_and_the_lease_is_quiet,
            blocks_outside_the_sending_arena_are_a_local_fault,
            probes_of_any_size_come_back,
            an_oversized_probe_or_invalid_address_is_a_local_fault,
            a_peer_of_another_name_is_refused,
            a_peer_of_another_ca_is_refused,
            a_peer_that_is_not_there_fails_within_the_deadline,
            a_peer_that_restarted_is_used_again,
            parts_are_streamed_and_waiting_for_the_source_is_not_counted,
            a_source_that_withdraws_the_rest_fails_the_write_and_leaves_the_lease_quiet,
            a_write_dropped_while_waiting_for_its_source_leaves_the_lease_quiet,
        );

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        #[ignore = "slow, and measures the whole process; run it by name"]
        async fn ten_thousand_transfers_leave_nothing_behind() {
            if super::Kind::$kind.is_here() {
                super::leaks::run(super::World::new(super::Kind::$kind)).await;
            }
        }
    };
}

/// The tests for backends whose payload goes over QUIC, where the suite can cut the network.
macro_rules! over_quic {
    ($kind:ident) => {
        of!($kind:
            many_operations_at_once_share_one_connection_for_probes_and_one_for_bulk,
            a_peer_that_closes_mid_transfer_fails_it_and_leaves_the_lease_quiet,
            a_peer_that_crashes_mid_transfer_times_out,
            a_cancelled_write_leaves_the_lease_quiet_and_no_byte_lands_later,
            a_partitioned_peer_times_out_and_is_used_again_after_recovery,
        );
    };
}

/// The tests for backends whose payload a library moves.
#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
macro_rules! over_library {
    ($kind:ident) => {
        of!($kind:
            a_large_write_cancelled_in_flight_is_quiet_and_nothing_lands_later,
            a_large_write_that_times_out_leaves_the_lease_quiet,
        );
    };
}

mod quic {
    any_backend!(Quic);
    over_quic!(Quic);
}

mod mock {
    any_backend!(Mock);
    over_quic!(Mock);
}

mod memory_fabric {
    any_backend!(Memory);
}

#[cfg(feature = "nixl")]
mod nixl {
    any_backend!(Nixl);
    over_library!(Nixl);
}

#[cfg(feature = "verbs")]
mod verbs {
    any_backend!(Verbs);
    over_library!(Verbs);
}

#[cfg(feature = "ucx")]
mod ucx {
    any_backend!(Ucx);
    over_library!(Ucx);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn two_versions_that_face_each_other_move_bytes_or_say_which_they_are() {
        if super::Kind::OldUcx.is_here() {
            for (ours, theirs) in [(super::Kind::Ucx, super::Kind::OldUcx), (super::Kind::OldUcx, super::Kind::Ucx)] {
                super::two_versions_move_bytes_or_say_which_they_are(ours, theirs).await;
            }
        }
    }
}

#[cfg(feature = "ucx")]
async fn two_versions_move_bytes_or_say_which_they_are(ours: Kind, theirs: Kind) {
    let world = World::new(ours);
    let (p, d) = (world.node("p", MIB), World::of(theirs, &world).node("d", MIB));
    p.fill(8);
    let blocks = [extent(5, 300_000)];
    d.ledger.grant(lease(1), "p", &blocks);
    let written = p.write_within(Duration::from_secs(8), &d.peer, lease(1), &blocks).await;
    println!("{ours:?} to {theirs:?}: {written:?}");
    match written {
        Ok(_) => assert!(d.bytes(&blocks) == p.bytes(&blocks)),
        Err(error) => assert!(error.to_string().contains("this side's UCX is"), "{error}"),
    }
}

async fn a_thousand_scattered_blocks_arrive_in_order_and_nothing_else_changes(world: World) {
    let (p, d) = (world.node("p", 20 * MIB), world.node("d", 24 * MIB));
    p.fill(1);
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(2);
    let mut blocks: Vec<_> =
        (0..998).map(|_| extent(rng.random_range(0..18 * MIB), rng.random_range(1..9_000))).collect();
    blocks.insert(100, extent(7, 8 * MIB));
    blocks.insert(500, extent(9 * MIB + 1, MIB - 3));
    let bytes: u64 = blocks.iter().map(|block| block.bytes).sum();
    let half = bytes / 2 + 1;
    let extents = [extent(12 * MIB + 13, half), extent(4_099, bytes - half)];
    d.ledger.grant(lease(1), "p", &extents);

    let written = p.write(&d.peer, lease(1), &blocks).await.unwrap();

    let sent = p.bytes(&blocks);
    assert!(d.bytes(&extents) == sent, "the bytes that landed differ from those sent");
    assert!(d.untouched_outside(&extents));
    assert_eq!(written.bytes, bytes);
    assert_eq!(written.hash, None);
    let granted = d.ledger.of(&lease(1));
    assert_eq!((granted.delivered, granted.opened, granted.quiet), (Some((bytes, None)), 1, 1));

    p.fill(2);
    d.ledger.grant(lease(2), "p", &extents);
    let write = Write { lease: lease(2), blocks: blocks.clone().into(), checksum: Checksum::Blake3, deadline: AMPLE };
    let written = p.backend.write(&d.peer, write).await.unwrap();
    let sent = p.bytes(&blocks);
    assert!(d.bytes(&extents) == sent, "the bytes that landed differ from those sent");
    assert_eq!(written.hash, Some(*blake3::hash(&sent).as_bytes()));
    assert_eq!(d.ledger.of(&lease(2)).delivered, Some((bytes, written.hash)));
}

async fn one_byte_and_whole_pages_arrive_alike(world: World) {
    let (p, d) = (world.node("p", MIB), world.node("d", MIB));
    p.fill(3);
    for (number, bytes) in [1, 31, 32, 33, 4_096, 65_536, 262_144, 262_145].into_iter().enumerate() {
        let number = number as u64;
        let into = [extent(number + 1, MIB / 2)];
        d.ledger.grant(lease(number), "p", &into);
        p.write(&d.peer, lease(number), &[extent(3, bytes)]).await.unwrap();
        assert!(d.bytes(&[extent(number + 1, bytes)]) == p.bytes(&[extent(3, bytes)]), "{bytes} bytes");
    }
}

async fn transfers_of_several_senders_at_once_do_not_mix(world: World) {
    let d = world.node("d", 32 * MIB);
    let senders: Vec<_> = (0..3).map(|i| world.node(&format!("p{i}"), 2 * MIB)).collect();
    let mut moves = Vec::new();
    for number in 0..24_u64 {
        let sender = number as usize % senders.len();
        senders[sender].fill(sender as u64);
        let into = extent(number * MIB + 5, MIB - 5);
        d.ledger.grant(lease(number), &format!("p{sender}"), &[into]);
        moves.push((number, sender, extent(number * 1_001, MIB - 5), into));
    }
    let writes = moves.iter().map(|(number, sender, block, _)| {
        let sender = &senders[*sender];
        async { sender.write(&d.peer, lease(*number), std::slice::from_ref(block)).await }
    });
    for written in futures_util::future::join_all(writes).await {
        written.unwrap();
    }
    for (number, sender, block, into) in &moves {
        assert!(d.bytes(&[*into]) == senders[*sender].bytes(&[*block]), "transfer {number}");
    }
    let all: Vec<_> = moves.iter().map(|(.., into)| *into).collect();
    assert!(d.untouched_outside(&all));
}

fn refusal(result: Result<impl std::fmt::Debug, PathError>) -> String {
    match result {
        Err(PathError::Refused { detail, .. }) => detail,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

async fn a_write_to_an_unusable_lease_is_refused_with_the_ledgers_reason(world: World) {
    let (p, d) = (world.node("p", 12 * MIB), world.node("d", MIB));
    p.fill(4);
    let into = [extent(100, 1_000)];
    d.ledger.grant(lease(1), "q", &into);
    d.ledger.grant(lease(2), "p", &into);
    let block = [extent(0, 1_000)];
    let detail = refusal(p.write(&d.peer, lease(9), &block).await);
    assert_eq!(detail, "d.1.9 is unknown");
    let detail = refusal(p.write(&d.peer, lease(1), &block).await);
    assert_eq!(detail, "d.1.1 is not held by p");
    let detail = refusal(p.write(&d.peer, lease(2), &[extent(0, 1_001)]).await);
    assert_eq!(detail, "1001 bytes, d.1.2 has 1000");
    // Larger than any buffer on the path, so the refusal must arrive while bytes still flow.
    let detail = refusal(p.write(&d.peer, lease(2), &[extent(0, 12 * MIB)]).await);
    assert!(detail.contains("d.1.2 has 1000"), "{detail}");
    assert!(d.untouched_outside(&[]));

    p.write(&d.peer, lease(2), &block).await.unwrap();
    let detail = refusal(p.write(&d.peer, lease(2), &[extent(5_000, 1_000)]).await);
    assert_eq!(detail, "d.1.2 is in use");
    assert!(d.bytes(&into) == p.bytes(&block), "the refused write has changed nothing");
    assert_eq!(d.ledger.of(&lease(1)).quiet, 0);
}

async fn a_lease_that_ends_in_flight_fails_the_transfer(world: World) {
    let (p, d) = (world.node("p", MIB), world.node("d", MIB));
    d.ledger.grant(lease(1), "p", &[extent(0, 1_000)]);
    d.ledger.end(&lease(1));
    let detail = refusal(p.write(&d.peer, lease(1), &[extent(0, 1_000)]).await);
    assert_eq!(detail, "d.1.1 has ended");
    let granted = d.ledger.of(&lease(1));
    assert_eq!((granted.delivered, granted.quiet), (None, 1));
}

async fn a_write_waiting_for_the_ledger_blocks_neither_probes_nor_other_writes(world: World) {
    let (p, d) = (world.node("p", 12 * MIB), world.node("d", 12 * MIB));
    p.fill(6);
    d.ledger.grant(lease(1), "p", &[extent(0, 10 * MIB)]);
    d.ledger.grant(lease(2), "p", &[extent(10 * MIB, 2 * MIB)]);
    d.ledger.hold(&lease(1), true);
    // More than the connection buffers for one stream.
    let blocks = [extent(0, 10 * MIB)];
    let mut waiting = std::pin::pin!(p.write(&d.peer, lease(1), &blocks));
    let meanwhile = async {
        p.probe(&d.peer, 64).await.unwrap();
        p.write(&d.peer, lease(2), &[extent(0, 2 * MIB)]).await.unwrap();
        p.probe(&d.peer, 1_000_000).await.unwrap();
    };
    tokio::select! {
        biased;
        result = &mut waiting => panic!("the write did not wait for the ledger: {result:?}"),
        () = meanwhile => {}
    }
    assert_eq!(d.ledger.of(&lease(1)).opened, 0);
    d.ledger.hold(&lease(1), false);
    waiting.await.unwrap();
    assert!(d.bytes(&blocks) == p.bytes(&blocks));
}

async fn extents_outside_the_receiving_arena_are_refused_and_the_lease_is_quiet(world: World) {
    let (p, d) = (world.node("p", MIB), world.node("d", MIB));
    let wrong = [vec![extent(MIB - 10, 11)], vec![extent(u64::MAX - 2, 11)], vec![extent(0, 8), extent(7, 8)]];
    for (number, extents) in wrong.iter().enumerate() {
        let id = lease(number as u64);
        d.ledger.grant(id.clone(), "p", extents);
        refusal(p.write(&d.peer, id.clone(), &[extent(0, 11)]).await);
        assert_eq!(d.ledger.of(&id).quiet, 1);
    }
    assert!(d.untouched_outside(&[]));
}

async fn blocks_outside_the_sending_arena_are_a_local_fault(world: World) {
    let (p, d) = (world.node("p", MIB), world.node("d", MIB));
    d.ledger.grant(lease(1), "p", &[extent(0, MIB)]);
    for blocks in [vec![], vec![extent(0, 0)], vec![extent(MIB - 1, 2)], vec![extent(0, 1), extent(u64::MAX, 9)]] {
        let result = p.write(&d.peer, lease(1), &blocks).await;
        assert!(matches!(result, Err(PathError::Local(_))), "{blocks:?}: {result:?}");
    }
    assert_eq!(d.ledger.of(&lease(1)).opened, 0);
}

async fn probes_of_any_size_come_back(world: World) {
    let (p, d) = (world.node("p", 1), world.node("d", 1));
    for bytes in [0, 1, 64, 1_500, 65_536, 65_537, 3_000_000, 16 * 1024 * 1024] {
        let elapsed = p.probe(&d.peer, bytes).await.unwrap_or_else(|error| panic!("{bytes} bytes: {error}"));
        assert!(elapsed > Duration::ZERO);
    }
}

/// Starts a streamed write of 3 MiB into `lease(1)`, and returns once only its first part has arrived.
async fn begun(p: &Node, d: &Node) -> (Feed, Blocks, tokio::task::JoinHandle<Result<Written, PathError>>) {
    p.fill(4);
    d.ledger.grant(lease(1), "p", &[extent(5, MIB), extent(2 * MIB, 2 * MIB)]);
    let first = extent(9, MIB + MIB / 2);
    let (feed, blocks) = Blocks::coming(3 * MIB, vec![first]);
    let (backend, peer) = (p.backend.clone(), d.peer.clone());
    let write = Write { lease: lease(1), blocks: blocks.clone(), checksum: Checksum::default(), deadline: AMPLE };
    let writing = tokio::spawn(async move { backend.write(&peer, write).await });
    let (there, sent) = ([extent(5, MIB), extent(2 * MIB, MIB / 2)], p.bytes(&[first]));
    while d.bytes(&there) != sent || blocks.waited().is_zero() {
        tokio::task::yield_now().await;
    }
    assert!(d.untouched_outside(&there));
    (feed, blocks, writing)
}

async fn parts_are_streamed_and_waiting_for_the_source_is_not_counted(world: World) {
    let (p, d) = (world.node("p", 8 * MIB), world.node("d", 8 * MIB));
    let started = std::time::Instant::now();
    let (feed, blocks, writing) = begun(&p, &d).await;
    feed.give(&[extent(4 * MIB, 1), extent(5 * MIB + 3, MIB)], false);
    feed.give(&[extent(7 * MIB, MIB / 2 - 1)], false);
    // Mark the end only after the write has started waiting for more.
    while blocks.waiting().is_none() {
        tokio::task::yield_now().await;
    }
    feed.give(&[], true);
    let written = writing.await.unwrap().unwrap();
    let (waited, took) = (blocks.waited(), started.elapsed());
    let sent = p.bytes(&blocks.so_far());
    assert!(d.bytes(&[extent(5, MIB), extent(2 * MIB, 2 * MIB)]) == sent);
    assert_eq!((written.bytes, written.hash), (3 * MIB, None));
    assert!(written.elapsed + waited <= took, "{:?} and {waited:?} of {took:?}", written.elapsed);
    let granted = d.ledger.of(&lease(1));
    assert_eq!((granted.delivered, granted.opened, granted.quiet), (Some((3 * MIB, written.hash)), 1, 1));
}

async fn a_source_that_withdraws_the_rest_fails_the_write_and_leaves_the_lease_quiet(world: World) {
    let (p, d) = (world.node("p", 8 * MIB), world.node("d", 8 * MIB));
    let (feed, _, writing) = begun(&p, &d).await;
    drop(feed);
    assert!(matches!(writing.await.unwrap(), Err(PathError::Local(_))));
    d.ledger.until(&lease(1), |granted| granted.quiet == 1).await;
    assert_eq!(d.ledger.of(&lease(1)).delivered, None);
    p.probe(&d.peer, 64).await.unwrap();
}

async fn a_write_dropped_while_waiting_for_its_source_leaves_the_lease_quiet(world: World) {
    let (p, d) = (world.node("p", 8 * MIB), world.node("d", 8 * MIB));
    let (feed, _, writing) = begun(&p, &d).await;
    writing.abort();
    d.ledger.until(&lease(1), |granted| granted.quiet == 1).await;
    feed.give(&[extent(4 * MIB, MIB + MIB / 2)], true);
    assert_eq!(d.ledger.of(&lease(1)).delivered, None);
    p.probe(&d.peer, 64).await.unwrap();
}

async fn many_operations_at_once_share_one_connection_for_probes_and_one_for_bulk(world: World) {
    let (p, d) = (world.node("p", MIB), world.node("d", MIB));
    let probes = (0..100).map(|_| p.probe(&d.peer, 64));
    assert!(futures_util::future::join_all(probes).await.iter().all(Result::is_ok));
    assert_eq!(d.quic().connections().accepted, 1);
    let bulk = (0..10).map(|_| p.probe(&d.peer, 100_000));
    assert!(futures_util::future::join_all(bulk).await.iter().all(Result::is_ok));
    assert_eq!(d.quic().connections().accepted, 2);
}

async fn an_oversized_probe_or_invalid_address_is_a_local_fault(world: World) {
    let (p, d) = (world.node("p", 1), world.node("d", 1));
    assert!(matches!(p.probe(&d.peer, 16 * 1024 * 1024 + 1).await, Err(PathError::Local(_))));
    let nowhere = Peer { address: "rack 7".to_owned(), ..d.peer.clone() };
    assert!(matches!(p.probe(&nowhere, 1).await, Err(PathError::Local(detail)) if detail.contains("rack 7")));
}

async fn a_peer_of_another_name_is_refused(world: World) {
    let (p, d) = (world.node("p", MIB), world.node("d", MIB));
    d.ledger.grant(lease(1), "p", &[extent(0, 100)]);
    let pretended = Peer { node: name("e"), ..d.peer.clone() };
    let detail = refusal(p.probe(&pretended, 64).await);
    assert!(detail.contains("this is d, expected e"), "{detail}");
    refusal(p.write(&pretended, lease(1), &[extent(0, 100)]).await);
    assert_eq!(d.ledger.of(&lease(1)).opened, 0);
}

async fn a_peer_of_another_ca_is_refused(world: World) {
    let elsewhere = world.elsewhere();
    let (p, d) = (elsewhere.node("p", MIB), world.node("d", MIB));
    d.ledger.grant(lease(1), "p", &[extent(0, 100)]);
    refusal(p.probe(&d.peer, 64).await);
    refusal(p.write(&d.peer, lease(1), &[extent(0, 100)]).await);
    refusal(d.probe(&p.peer, 64).await);
    assert_eq!(d.ledger.of(&lease(1)).opened, 0);
}

async fn a_peer_that_is_not_there_fails_within_the_deadline(world: World) {
    let p = world.node("p", MIB);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let absent = Peer { node: name("d"), address: silent.local_addr().unwrap().to_string() };
    let deadline = Duration::from_millis(300);
    let expected = PathError::TimedOut { peer: name("d"), limit_ms: 300, doubt: None };
    assert_eq!(p.backend.probe(&absent, 64, deadline).await, Err(expected.clone()));
    assert_eq!(p.write_within(deadline, &absent, lease(1), &[extent(0, 9)]).await, Err(expected));
}

/// Starts a write from `p` to `d` that is open at `d` and stuck, because the network between them is cut.
async fn stuck_write(p: Node, d: &Node, proxy: &Proxy) -> tokio::task::JoinHandle<Result<(), PathError>> {
    d.ledger.grant(lease(1), "p", &[extent(0, 16 * MIB)]);
    let through = Peer { address: proxy.addr.to_string(), ..d.peer.clone() };
    p.probe(&through, 64).await.unwrap();
    proxy.cut_after(i64::try_from(2 * MIB).unwrap());
    let writing = tokio::spawn(async move {
        p.write_within(Duration::from_secs(5), &through, lease(1), &[extent(0, 16 * MIB)]).await.map(drop)
    });
    d.ledger.until(&lease(1), |granted| granted.is_open).await;
    writing
}

async fn a_peer_that_closes_mid_transfer_fails_it_and_leaves_the_lease_quiet(world: World) {
    let (p, d) = (world.node("p", 16 * MIB), world.node("d", 16 * MIB));
    let proxy = Proxy::to(d.addr).await;
    let writing = stuck_write(p, &d, &proxy).await;
    // Closing lets running writes finish, but this one cannot.
    d.backend.close().await;
    proxy.mend();
    d.ledger.until(&lease(1), |granted| granted.quiet == 1).await;
    // Either the peer's close arrived, or the cut dropped it.
    let result = writing.await.unwrap();
    assert!(matches!(result, Err(PathError::PeerGone { .. } | PathError::TimedOut { .. })), "{result:?}");
    assert_eq!(d.ledger.of(&lease(1)).delivered, None);
}

async fn a_peer_that_crashes_mid_transfer_times_out(world: World) {
    let p = world.node("p", 16 * MIB);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let d = runtime.block_on_here(async { world.node("d", 16 * MIB) }).await;
    let proxy = Proxy::to(d.addr).await;
    let writing = stuck_write(p, &d, &proxy).await;
    kill(runtime).await;
    proxy.mend();
    let result = writing.await.unwrap();
    assert_eq!(result, Err(PathError::TimedOut { peer: name("d"), limit_ms: 5_000, doubt: None }));
}

async fn a_peer_that_restarted_is_used_again(world: World) {
    let p = world.node("p", MIB);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let d = runtime.block_on_here(async { world.node("d", MIB) }).await;
    p.fill(3);
    p.probe(&d.peer, 64).await.unwrap();
    d.ledger.grant(lease(1), "p", &[extent(0, 100)]);
    p.write(&d.peer, lease(1), &[extent(0, 100)]).await.unwrap();
    let addr = d.addr;
    kill(runtime).await;
    drop(d);
    // The sender does not know of the restart, so its cached connections lead to the old incarnation.
    let again = world.node_at(addr, "d", MIB);
    for (number, blocks) in [(2, in_chunks(&[extent(5, 60), extent(200, 40)])), (3, Blocks::from(vec![extent(0, 100)]))]
    {
        again.ledger.grant(lease(number), "p", &[extent(0, 100)]);
        let write =
            Write { lease: lease(number), blocks: blocks.clone(), checksum: Checksum::default(), deadline: AMPLE };
        p.backend.write(&again.peer, write).await.unwrap();
        assert!(again.bytes(&[extent(0, 100)]) == p.bytes(&blocks.so_far()), "write {number}");
    }
    p.probe(&again.peer, 64).await.unwrap();
}

/// Streamed blocks whose remainder is supplied immediately.
fn in_chunks(blocks: &[Extent]) -> Blocks {
    let bytes = blocks.iter().map(|block| block.bytes).sum();
    let (feed, coming) = Blocks::coming(bytes, blocks[..1].to_vec());
    feed.give(&blocks[1..], true);
    coming
}

async fn a_cancelled_write_leaves_the_lease_quiet_and_no_byte_lands_later(world: World) {
    let (p, d) = (world.node("p", 16 * MIB), world.node("d", 16 * MIB));
    p.fill(5);
    let (sender, peer) = (p.backend.clone(), d.peer.clone());
    let proxy = Proxy::to(d.addr).await;
    let writing = stuck_write(p, &d, &proxy).await;
    writing.abort();
    assert!(writing.await.unwrap_err().is_cancelled());
    proxy.mend();
    d.ledger.until(&lease(1), |granted| granted.quiet == 1).await;
    let served = async {
        while d.quic().counters().broken + d.quic().counters().refused == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(AMPLE, served).await.expect("the stream was never ended");
    assert_eq!(d.quic().counters().refused, 0, "a cancelled write counts as broken, not as refused");
    let at_quiet = d.bytes(&[extent(0, 16 * MIB)]);
    // After a full round trip on the same connections, anything that was in flight has arrived.
    let through = Peer { address: proxy.addr.to_string(), ..peer };
    sender.probe(&through, 1_000_000, AMPLE).await.unwrap();
    assert!(d.bytes(&[extent(0, 16 * MIB)]) == at_quiet, "bytes landed after quiet");
    assert_eq!(d.ledger.of(&lease(1)).delivered, None);
}

async fn a_partitioned_peer_times_out_and_is_used_again_after_recovery(world: World) {
    let (p, d) = (world.node("p", MIB), world.node("d", MIB));
    let proxy = Proxy::to(d.addr).await;
    let through = Peer { address: proxy.addr.to_string(), ..d.peer.clone() };
    p.probe(&through, 64).await.unwrap();
    proxy.cut_after(0);
    let deadline = Duration::from_millis(250);
    let expected = PathError::TimedOut { peer: name("d"), limit_ms: 250, doubt: None };
    assert_eq!(p.backend.probe(&through, 64, deadline).await, Err(expected.clone()));
    assert_eq!(p.write_within(deadline, &through, lease(1), &[extent(0, 9)]).await, Err(expected));
    proxy.mend();
    p.probe(&through, 64).await.unwrap();
    d.ledger.grant(lease(1), "p", &[extent(0, 9)]);
    p.write(&through, lease(1), &[extent(0, 9)]).await.unwrap();
}

#[tokio::test]
async fn a_rail_that_listens_everywhere_is_reached_at_every_address_of_its_host() {
    let world = World::new(Kind::Quic);
    let (arena, ledger) = (Arc::new(Arena::anonymous(1).unwrap()), Arc::new(Ledger::default()));
    let start =
        |node, bind: &str| QuicRail::start(bind.parse().unwrap(), &world.identity(node), arena.clone(), ledger.clone());
    let Ok(p) = start("p", "[::]:0") else { return println!("skipped: this machine has no IPv6") };
    for (bind, hosts) in [("[::]:0", ["127.0.0.1", "[::1]"].as_slice()), ("0.0.0.0:0", &["127.0.0.1", "127.0.0.2"])] {
        let d = start("d", bind).unwrap();
        for host in hosts {
            let peer = Peer { node: name("d"), address: format!("{host}:{}", d.local_addr().port()) };
            p.probe(&peer, 64, AMPLE).await.unwrap_or_else(|error| panic!("{bind} at {host}: {error}"));
        }
    }
}

trait BlockOnHere {
    /// Runs `work` on the runtime, from within another one.
    async fn block_on_here<T: Send>(&self, work: impl Future<Output = T> + Send) -> T;
}

impl BlockOnHere for tokio::runtime::Runtime {
    async fn block_on_here<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        std::thread::scope(|scope| scope.spawn(|| self.block_on(work)).join().unwrap())
    }
}

/// Ends every task of a node at once, like a crash, without notifying its peers.
async fn kill(runtime: tokio::runtime::Runtime) {
    tokio::task::spawn_blocking(move || runtime.shutdown_timeout(AMPLE)).await.unwrap();
}
