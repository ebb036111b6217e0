//! Tests of granting, writing and ending leases, with the harness that all ledger tests share.

mod abandoned;
mod engine;
mod random;
mod read;
mod recovery;

use seam_types::model::{Extent, PAGE_BYTES, RequestId};

use super::*;

fn name(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

fn settings() -> Settings {
    Settings {
        max_sessions: 2,
        soft_fraction: 0.75,
        kv_bytes: 8 * PAGE_BYTES,
        arena_bytes: Some(8 * PAGE_BYTES),
        model: None,
        max_leases: 100,
        max_ttl_ms: 60_000,
        fence_max_ms: 5_000,
        writes_are_gated: true,
        load_interval_ms: 100,
    }
}

struct Harness {
    ledger: Ledger,
    now: Now,
    asks: u64,
}

impl Harness {
    fn new(settings: Settings) -> Self {
        let now = Now { mono: Mono(1), wall_ms: 1_000_000 };
        Self { ledger: Ledger::new(name("d0"), 7, settings), now, asks: 0 }
    }

    fn step(&mut self, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.ledger.step(self.now, input, &mut out);
        out
    }

    fn advance_ms(&mut self, ms: u64) {
        self.now = Now { mono: self.now.mono.plus_ms(ms), wall_ms: self.now.wall_ms + ms };
    }

    fn call(&mut self, from: &str, call: LeaseCall) -> LeaseCallReply {
        let out = self.step(Input::Call { key: 1, from: name(from), call });
        out.into_iter().find_map(|o| if let Output::Reply { reply, .. } = o { Some(reply) } else { None }).unwrap()
    }

    fn tick(&mut self) -> Vec<Output> {
        self.step(Input::Tick)
    }

    fn ask_as(&mut self, ask: u64, kv_bytes: u64) -> LeaseReply {
        let ask = LeaseAsk {
            holder: name("p0"),
            holder_generation: 3,
            ask,
            request_id: RequestId::new("r").unwrap(),
            kv_bytes,
            ttl_ms: 1_000,
            model: None,
        };
        match self.call("p0", LeaseCall::Ask(ask)) {
            LeaseCallReply::Lease(reply) => reply,
            LeaseCallReply::Changed(_) => unreachable!(),
        }
    }

    fn ask(&mut self, kv_bytes: u64) -> LeaseReply {
        self.asks += 1;
        self.ask_as(self.asks, kv_bytes)
    }

    fn grant(&mut self, kv_bytes: u64) -> Lease {
        match self.ask(kv_bytes) {
            LeaseReply::Granted { lease, .. } => lease,
            LeaseReply::Refused { refusal, .. } => panic!("refused: {refusal}"),
        }
    }

    fn refusal(&mut self, kv_bytes: u64) -> LeaseRefusal {
        match self.ask(kv_bytes) {
            LeaseReply::Granted { lease, .. } => panic!("granted {lease:?}"),
            LeaseReply::Refused { refusal, .. } => refusal,
        }
    }

    fn open(&mut self, lease: &Lease, sender: &str, bytes: u64) -> Result<Vec<Extent>, OpenRefusal> {
        let out = self.step(Input::Open { key: 1, lease: lease.id.clone(), sender: name(sender), bytes });
        out.into_iter().find_map(|o| if let Output::Opened { result, .. } = o { Some(result) } else { None }).unwrap()
    }

    fn deliver(&mut self, lease: &Lease) -> Result<Arrived, OpenRefusal> {
        let bytes = lease.kv_bytes;
        let out = self.step(Input::Delivered { key: 1, lease: lease.id.clone(), bytes, hash: None });
        out.into_iter().find_map(|o| if let Output::Accepted { result, .. } = o { Some(result) } else { None }).unwrap()
    }

    fn engine(&mut self, word: EngineWord) -> bool {
        let out = self.step(Input::Engine { key: 1, word });
        out.contains(&Output::Reply { key: 1, reply: LeaseCallReply::Changed(true) })
    }

    fn release(&mut self, lease: &Lease) -> bool {
        let out = self.step(Input::EngineRelease { key: 1, lease: lease.id.clone() });
        out.contains(&Output::Reply { key: 1, reply: LeaseCallReply::Changed(true) })
    }

    fn stage(&self, lease: &Lease) -> Option<Stage> {
        self.ledger.find(&lease.id).map(|held| held.stage)
    }
}

#[test]
fn the_last_session_is_granted_once_and_the_refusal_carries_the_quote() {
    let mut harness = Harness::new(settings());
    harness.grant(1);
    harness.grant(1);
    let LeaseReply::Refused { refusal, quote } = harness.ask(1) else { panic!("over-committed") };
    assert_eq!(refusal, LeaseRefusal::Sessions);
    let quote = quote.unwrap();
    assert_eq!((quote.active_sessions, quote.max_sessions, quote.inbound_bytes), (2, 2, 2));
}

#[test]
fn a_repeated_request_gets_the_same_lease() {
    let mut harness = Harness::new(settings());
    let granted = |reply| match reply {
        LeaseReply::Granted { lease, .. } => lease,
        LeaseReply::Refused { refusal, .. } => panic!("refused: {refusal}"),
    };
    let first = granted(harness.ask_as(9, 10));
    assert_eq!(granted(harness.ask_as(9, 10)), first);
    assert_eq!(harness.ledger.held().count(), 1);
}

#[test]
fn request_repeated_after_delivery_gets_a_new_lease_that_ends_with_its_holder() {
    let moves_itself = Settings { arena_bytes: None, writes_are_gated: false, ..settings() };
    for (settings, delivered) in [(settings(), true), (moves_itself, false)] {
        let mut harness = Harness::new(settings);
        let granted = |reply| match reply {
            LeaseReply::Granted { lease, .. } => lease,
            LeaseReply::Refused { refusal, .. } => panic!("refused: {refusal}"),
        };
        let first = granted(harness.ask_as(9, 10));
        if delivered {
            harness.deliver(&first).unwrap();
        } else {
            assert_eq!(harness.call("p0", LeaseCall::GiveUp(first.id.clone())), LeaseCallReply::Changed(true));
            assert_eq!(harness.stage(&first), Some(Stage::Fenced));
        }
        let second = granted(harness.ask_as(9, 10));
        assert_ne!(second.id, first.id);
        assert!(harness.release(&first));
        assert_eq!(granted(harness.ask_as(9, 10)), second, "releasing the first lease keeps the second");

        harness.step(Input::HolderDown { node: name("p0"), generation: 3 });
        assert_eq!(harness.stage(&second), (!delivered).then_some(Stage::Fenced), "the lease ends with its holder");
    }
}

#[test]
fn zero_and_oversized_leases_are_refused() {
    let mut harness = Harness::new(settings());
    assert_eq!(harness.refusal(0), LeaseRefusal::Size);
    assert_eq!(harness.refusal(8 * PAGE_BYTES + 1), LeaseRefusal::Size);
    harness.grant(7 * PAGE_BYTES + 1);
    assert_eq!(harness.refusal(1), LeaseRefusal::KvBytes);
}

#[test]
fn only_the_holder_writes_once_and_only_what_it_asked_for() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(100);
    assert!(matches!(harness.open(&lease, "p1", 100), Err(OpenRefusal::NotHolder(_))));
    assert!(matches!(harness.open(&lease, "p0", 101), Err(OpenRefusal::Size { granted: 100, found: 101, .. })));
    assert_eq!(harness.open(&lease, "p0", 100).unwrap(), lease.extents);
    assert!(matches!(harness.open(&lease, "p0", 100), Err(OpenRefusal::Busy(_))));
    assert_eq!(harness.deliver(&lease).unwrap().source, name("p0"));
    assert!(matches!(harness.open(&lease, "p0", 100), Err(OpenRefusal::Stage { stage: Stage::Delivered, .. })));
    assert!(matches!(harness.deliver(&lease), Err(OpenRefusal::Stage { .. })));
}

#[test]
fn an_expired_lease_is_free_at_once_or_fenced_while_a_stream_still_writes() {
    let mut harness = Harness::new(settings());
    let idle = harness.grant(1);
    let open = harness.grant(1);
    harness.open(&open, "p0", 1).unwrap();
    harness.advance_ms(1_000);
    harness.step(Input::Tick);
    assert_eq!((harness.stage(&idle), harness.stage(&open)), (None, Some(Stage::Fenced)));
    harness.step(Input::Quiet { lease: open.id.clone() });
    assert_eq!(harness.stage(&open), None, "free as soon as nothing writes into it");
}

#[test]
fn no_time_limit_ends_the_fence_of_a_lease_that_a_stream_still_writes_into() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    harness.open(&lease, "p0", 1).unwrap();
    assert_eq!(harness.call("p0", LeaseCall::GiveUp(lease.id.clone())), LeaseCallReply::Changed(true));
    harness.advance_ms(1_000_000);
    harness.step(Input::Tick);
    assert_eq!(harness.stage(&lease), Some(Stage::Fenced));
    assert_eq!(harness.ledger.quote().active_sessions, 1);
    assert!(matches!(harness.deliver(&lease), Err(OpenRefusal::Stage { stage: Stage::Fenced, .. })));
    harness.step(Input::Quiet { lease: lease.id.clone() });
    assert_eq!(harness.stage(&lease), None);
}

#[test]
fn a_holder_that_gives_up_voids_what_was_granted_but_not_what_was_delivered() {
    let mut harness = Harness::new(settings());
    let granted = harness.grant(1);
    let delivered = harness.grant(1);
    harness.open(&delivered, "p0", 1).unwrap();
    harness.deliver(&delivered).unwrap();
    assert_eq!(harness.call("p1", LeaseCall::GiveUp(granted.id.clone())), LeaseCallReply::Changed(false));
    assert_eq!(harness.call("p0", LeaseCall::GiveUp(granted.id.clone())), LeaseCallReply::Changed(true));
    assert_eq!(harness.call("p0", LeaseCall::GiveUp(delivered.id.clone())), LeaseCallReply::Changed(false));
    assert_eq!((harness.stage(&granted), harness.stage(&delivered)), (None, Some(Stage::Delivered)));
}

#[test]
fn future_dated_report_absorbs_nothing_and_blocks_no_later_report() {
    let mut harness = Harness::new(settings());
    let early = EngineWord { as_of_ms: Some(harness.now.wall_ms + 60_000), ..EngineWord::default() };
    assert!(harness.engine(early));
    let lease = harness.grant(1);
    harness.deliver(&lease).unwrap();
    let ahead = EngineWord { as_of_ms: Some(harness.now.wall_ms + 60_000), ..EngineWord::default() };
    assert!(harness.engine(ahead));
    assert_eq!(harness.ledger.quote().active_sessions, 1, "not delivered before now");
    harness.advance_ms(10);
    let right = EngineWord { active_sessions: 1, as_of_ms: Some(harness.now.wall_ms), ..EngineWord::default() };
    assert!(harness.engine(right));
    assert_eq!(harness.ledger.quote().active_sessions, 1);
}

#[test]
fn fence_expires_after_fence_max() {
    let mut harness = Harness::new(Settings { writes_are_gated: false, ..settings() });
    let lease = harness.grant(1);
    harness.advance_ms(1_000);
    harness.step(Input::Tick);
    assert_eq!(harness.stage(&lease), Some(Stage::Fenced));
    harness.advance_ms(4_999);
    harness.step(Input::Tick);
    assert_eq!(harness.stage(&lease), Some(Stage::Fenced));
    harness.advance_ms(1);
    harness.step(Input::Tick);
    assert_eq!(harness.stage(&lease), None);
}

#[test]
fn an_overdue_deadline_fires_before_the_input_of_its_step() {
    let mut harness = Harness::new(settings());
    let first = harness.grant(1);
    harness.grant(1);
    harness.advance_ms(10_000);
    let third = harness.grant(1);
    assert_eq!(harness.stage(&first), None);
    assert_eq!(harness.stage(&third), Some(Stage::Granted));
}

#[test]
fn a_lease_counts_until_the_engine_adopts_it() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    harness.deliver(&lease).unwrap();
    let early = EngineWord { as_of_ms: Some(harness.now.wall_ms - 150), ..EngineWord::default() };
    assert!(harness.engine(early));
    assert_eq!(harness.ledger.quote().active_sessions, 1, "delivered after the reading");
    harness.advance_ms(10);
    let adopted = EngineWord {
        active_sessions: 1,
        adopted: Some(vec![lease.id.clone()]),
        as_of_ms: Some(harness.now.wall_ms),
        ..EngineWord::default()
    };
    assert!(harness.engine(adopted));
    assert_eq!(harness.ledger.quote().active_sessions, 1, "counted once, by the engine");
    assert!(harness.release(&lease));
    assert_eq!(harness.ledger.quote().active_sessions, 1, "counted until the engine's next report");
    assert!(!harness.engine(EngineWord { as_of_ms: Some(1), ..EngineWord::default() }), "an older report is ignored");
    harness.advance_ms(10);
    assert!(harness.engine(EngineWord { as_of_ms: Some(harness.now.wall_ms), ..EngineWord::default() }));
    assert_eq!(harness.ledger.quote().active_sessions, 0);
}

#[test]
fn a_delivered_lease_that_the_engine_does_not_name_keeps_its_session() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    harness.deliver(&lease).unwrap();
    harness.advance_ms(10);
    harness.engine(EngineWord { adopted: Some(vec![]), as_of_ms: Some(harness.now.wall_ms), ..EngineWord::default() });
    assert_eq!(harness.ledger.quote().active_sessions, 1);
}

#[test]
fn dead_holders_leases_are_freed_unless_delivered() {
    let mut harness = Harness::new(settings());
    let granted = harness.grant(1);
    let delivered = harness.grant(1);
    harness.deliver(&delivered).unwrap();
    harness.step(Input::HolderDown { node: name("p0"), generation: 2 });
    assert!(harness.stage(&granted).is_some(), "no earlier incarnation held a lease");
    harness.step(Input::HolderDown { node: name("p0"), generation: 3 });
    assert_eq!((harness.stage(&granted), harness.stage(&delivered)), (None, Some(Stage::Delivered)));
}

#[test]
fn only_the_holder_can_release_or_renew() {
    let mut harness = Harness::new(settings());
    let lease = harness.grant(1);
    let id = lease.id.clone();
    assert_eq!(harness.call("p1", LeaseCall::Release(id.clone())), LeaseCallReply::Changed(false));
    assert_eq!(harness.call("p1", LeaseCall::Renew { lease: id.clone(), ttl_ms: 9 }), LeaseCallReply::Changed(false));
    assert_eq!(
        harness.call("p0", LeaseCall::Renew { lease: id.clone(), ttl_ms: 9_000 }),
        LeaseCallReply::Changed(true)
    );
    harness.advance_ms(8_000);
    harness.step(Input::Tick);
    assert_eq!(harness.stage(&lease), Some(Stage::Granted));
    assert_eq!(harness.call("p0", LeaseCall::Release(id.clone())), LeaseCallReply::Changed(true));
    assert_eq!(harness.call("p0", LeaseCall::Release(id)), LeaseCallReply::Changed(false));
}

#[test]
fn a_draining_host_grants_nothing_and_publishes_that_it_is_draining() {
    let mut harness = Harness::new(settings());
    harness.step(Input::Tick);
    harness.advance_ms(100);
    let out = harness.step(Input::Drain(true));
    assert!(out.iter().any(|o| matches!(o, Output::Load(load) if load.draining)));
    assert_eq!(harness.refusal(1), LeaseRefusal::Draining);
}

#[test]
fn load_is_published_at_most_once_per_interval() {
    let mut harness = Harness::new(settings());
    let loads = |out: &[Output]| out.iter().filter(|o| matches!(o, Output::Load(_))).count();
    assert_eq!(loads(&harness.step(Input::Tick)), 1);
    harness.grant(1);
    harness.grant(1);
    assert_eq!(harness.ledger.deadline(), Some(harness.now.mono.plus_ms(100)));
    harness.advance_ms(100);
    assert_eq!(loads(&harness.step(Input::Tick)), 1);
    harness.advance_ms(100);
    assert_eq!(loads(&harness.step(Input::Tick)), 0);
}

#[test]
fn unchanged_load_is_republished_after_a_different_quote() {
    let mut harness = Harness::new(settings());
    harness.step(Input::Tick);
    let lease = harness.grant(1);
    harness.release(&lease);
    harness.advance_ms(100);
    let out = harness.step(Input::Tick);
    let published = out.iter().find_map(|o| if let Output::Load(load) = o { Some(load) } else { None }).unwrap();
    assert_eq!(published.active_sessions, 0);
    assert!(published.revision > 2, "newer than the quote");
}

#[test]
fn rounding_of_inbound_bytes_does_not_grow_with_host_size() {
    let mut harness = Harness::new(Settings { kv_bytes: 64 << 40, arena_bytes: None, ..settings() });
    harness.grant(1);
    harness.ledger.publish_load(Now { mono: Mono(u64::MAX / 2), wall_ms: 0 }, &mut Vec::new());
    assert_eq!(harness.ledger.told.unwrap().1.inbound_bytes, 1);
}
