//! Property tests: random operations in random order, with random pauses.

use std::collections::BTreeSet;

use proptest::prelude::*;
use seam_types::sweep::sweep;

use super::*;

#[derive(Clone, Debug)]
enum Op {
    Ask(u64),
    Open(usize),
    Deliver(usize),
    Quiet(usize),
    Release(usize),
    GiveUp(usize),
    Renew(usize),
    EngineRelease(usize),
    Engine(bool),
    Down,
    Drain(bool),
    Sessions(u32),
    /// Time passes, and the ledger's deadlines fire.
    Pass(u64),
    /// The host stalls, so deadlines fire only at the next input.
    Stall(u64),
}

/// The highest session limit that these tests configure.
const MAX_SESSIONS: u32 = 4;

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let op = prop_oneof![
        4 => (0..3 * PAGE_BYTES).prop_map(Op::Ask),
        3 => (0usize..8).prop_map(Op::Open),
        3 => (0usize..8).prop_map(Op::Deliver),
        2 => (0usize..8).prop_map(Op::Quiet),
        2 => (0usize..8).prop_map(Op::Release),
        2 => (0usize..8).prop_map(Op::GiveUp),
        1 => (0usize..8).prop_map(Op::Renew),
        2 => (0usize..8).prop_map(Op::EngineRelease),
        1 => any::<bool>().prop_map(Op::Engine),
        1 => Just(Op::Down),
        1 => any::<bool>().prop_map(Op::Drain),
        1 => (1u32..=MAX_SESSIONS).prop_map(Op::Sessions),
        2 => (0u64..2_000).prop_map(Op::Pass),
        1 => (0u64..20_000).prop_map(Op::Stall),
    ];
    prop::collection::vec(op, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sweep(32, ProptestConfig::default().cases)))]

    #[test]
    fn nothing_is_handed_out_twice_whatever_happens(ops in ops(), gated: bool) {
        let mut harness = Harness::new(Settings { writes_are_gated: gated, max_sessions: MAX_SESSIONS, ..settings() });
        let mut limit = MAX_SESSIONS;
        let mut known: Vec<Lease> = Vec::new();
        let mut writing: BTreeSet<LeaseId> = BTreeSet::new();
        for op in ops {
            let pick = |index: usize| known.get(index % known.len().max(1)).cloned();
            match op {
                Op::Ask(bytes) => {
                    if let LeaseReply::Granted { lease, .. } = harness.ask(bytes) {
                        prop_assert!(harness.ledger.held().count() <= limit as usize,
                            "granted beyond {} sessions", limit);
                        prop_assert!(harness.ledger.held().all(|h| h.stage != Stage::Granted
                            || h.until.is_some_and(|until| until > harness.now.mono)),
                            "overdue leases go first");
                        known.push(lease);
                    }
                }
                Op::Open(index) => if let Some(lease) = pick(index) && harness.open(&lease, "p0", 1).is_ok() {
                    writing.insert(lease.id);
                },
                Op::Deliver(index) => if let Some(lease) = pick(index)
                    && writing.contains(&lease.id) && harness.deliver(&lease).is_ok() {
                    // The delivery is complete, so the stream has stopped writing.
                    writing.remove(&lease.id);
                },
                Op::Quiet(index) => if let Some(lease) = pick(index) {
                    writing.remove(&lease.id);
                    harness.step(Input::Quiet { lease: lease.id });
                },
                Op::Release(index) => if let Some(lease) = pick(index) {
                    harness.call("p0", LeaseCall::Release(lease.id));
                },
                Op::GiveUp(index) => if let Some(lease) = pick(index) {
                    harness.call("p0", LeaseCall::GiveUp(lease.id));
                },
                Op::Renew(index) => if let Some(lease) = pick(index) {
                    harness.call("p0", LeaseCall::Renew { lease: lease.id, ttl_ms: 700 });
                },
                Op::EngineRelease(index) => if let Some(lease) = pick(index) { harness.release(&lease); },
                Op::Engine(named) => {
                    // An accurate engine: its session count equals the number of delivered leases.
                    let delivered: Vec<LeaseId> = harness.ledger.held()
                        .filter(|h| h.stage == Stage::Delivered).map(|h| h.lease.id.clone()).collect();
                    let word = EngineWord {
                        active_sessions: u32::try_from(delivered.len()).unwrap(),
                        adopted: named.then_some(delivered),
                        as_of_ms: Some(harness.now.wall_ms + 1),
                        ..EngineWord::default()
                    };
                    harness.advance_ms(2);
                    harness.engine(word);
                }
                Op::Down => { harness.step(Input::HolderDown { node: name("p0"), generation: 3 }); }
                Op::Drain(on) => { harness.step(Input::Drain(on)); }
                Op::Sessions(max_sessions) => {
                    limit = max_sessions;
                    harness.step(Input::Configure(Box::new(Settings { max_sessions, ..settings() })));
                }
                Op::Pass(ms) => {
                    harness.advance_ms(ms);
                    harness.tick();
                }
                Op::Stall(ms) => harness.advance_ms(ms),
            }
            let held: Vec<&Held> = harness.ledger.held().collect();
            let mut extents: Vec<Extent> = held.iter().flat_map(|h| h.lease.extents.clone()).collect();
            extents.sort_unstable();
            prop_assert!(extents.windows(2).all(|pair| pair[0].end().unwrap() <= pair[1].offset));
            for lease in &writing {
                prop_assert!(held.iter().any(|h| h.lease.id == *lease),
                    "{} is free while a stream writes into it", lease);
            }
            prop_assert!(held.len() <= MAX_SESSIONS as usize, "{} sessions of {}", held.len(), MAX_SESSIONS);
            let used: u64 = extents.iter().map(|extent| extent.bytes).sum();
            prop_assert_eq!(used + harness.ledger.pages.free_bytes(), harness.ledger.pages.total_bytes());
            let timed = held.iter().filter(|h| h.until.is_some()).count();
            prop_assert_eq!(timed, harness.ledger.deadlines.len());
            let inbound: u64 = held.iter().filter(|h| h.stage == Stage::Granted).map(|h| h.lease.kv_bytes).sum();
            prop_assert_eq!(inbound, harness.ledger.inbound_bytes);
            let unabsorbed = held.iter().filter(|h| !h.absorbed).count();
            prop_assert_eq!(unabsorbed, harness.ledger.unabsorbed_sessions as usize);
            let bytes: u64 = held.iter().filter(|h| !h.absorbed).map(|h| h.lease.kv_bytes).sum();
            prop_assert_eq!(bytes, harness.ledger.unabsorbed_bytes);
            prop_assert_eq!(held.len(), harness.ledger.asks.len());
        }
    }

    #[test]
    fn the_same_inputs_give_the_same_outputs(ops in ops()) {
        let mut harness = Harness::new(settings());
        let mut input_log = Vec::new();
        let mut outputs_seen = Vec::new();
        let start = harness.ledger.snapshot();
        for (number, op) in ops.into_iter().enumerate() {
            let lease = LeaseId { node: name("d0"), generation: 7, number: number as u64 / 3 };
            let input = match op {
                Op::Ask(kv_bytes) => Input::Call { key: 1, from: name("p0"), call: LeaseCall::Ask(LeaseAsk {
                    holder: name("p0"), holder_generation: 3, ask: number as u64,
                    request_id: RequestId::new("r").unwrap(), kv_bytes, ttl_ms: 500, model: None,
                }) },
                Op::Open(_) => Input::Open { key: 2, lease, sender: name("p0"), bytes: 1 },
                Op::Deliver(_) => Input::Delivered { key: 3, lease, bytes: 1, hash: None },
                Op::Quiet(_) => Input::Quiet { lease },
                Op::GiveUp(_) => Input::Call { key: 5, from: name("p0"), call: LeaseCall::GiveUp(lease) },
                Op::Renew(_) => Input::Call { key: 6, from: name("p0"), call: LeaseCall::Renew { lease, ttl_ms: 700 } },
                Op::Release(_) | Op::EngineRelease(_) => Input::EngineRelease { key: 4, lease },
                Op::Engine(on) => Input::Drain(on),
                Op::Down => Input::HolderDown { node: name("p0"), generation: 3 },
                Op::Drain(_) => Input::Recover(LongestLease { ttl_ms: 100, fence_max_ms: 0 }),
                Op::Sessions(max_sessions) => Input::Configure(Box::new(Settings { max_sessions, ..settings() })),
                Op::Pass(ms) | Op::Stall(ms) => { harness.advance_ms(ms); Input::Tick }
            };
            input_log.push((harness.now, input.clone()));
            outputs_seen.push(harness.step(input));
        }
        let mut again = Ledger::restore(start);
        for ((now, input), expected) in input_log.into_iter().zip(outputs_seen) {
            let mut out = Vec::new();
            again.step(now, input, &mut out);
            prop_assert_eq!(out, expected);
        }
        prop_assert_eq!(again, harness.ledger);
    }
}
