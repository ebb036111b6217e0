//! Tests of the worker's event loop, with a mock library whose requests end as scripted.

use std::cell::RefCell;

use tokio_util::sync::CancellationToken;

use super::*;
use crate::arena::{Arena, Segment};
use crate::transport::fabric::Put;
use crate::transport::fabric::{Piece, scratch};
use crate::transport::worker::put::{Caller, Job};
use crate::transport::worker::{Announcement, Area, Ends, Span};

/// Timeouts that are short, but leave time for a few steps of the event loop on a busy machine. The tests keep stepping
/// the loop until the timeouts have passed.
const SHORT: AbortTimeouts = AbortTimeouts { drain: Duration::from_millis(20), stuck: Duration::from_millis(60) };

const AMPLE: Duration = Duration::from_secs(600);

/// The outcome of posts to each peer: `None` refuses them, `Some(true)` completes them.
type Script = Rc<RefCell<HashMap<u32, Option<bool>>>>;

#[derive(Default)]
pub(in crate::transport::worker) struct Scripted {
    ends: Script,
    aborted: Rc<RefCell<Vec<u32>>>,
}

impl Engine for Scripted {
    type Peer = u32;
    type ConnectionInfo = u32;
    /// The request's peer.
    type Request = u32;

    const NAME: &'static str = "Scripted";
    const WELCOME: &'static str = "Scripted welcome";
    const BUSY_SLEEP: Duration = Duration::from_millis(1);
    const IDLE_SLEEP: Duration = Duration::from_millis(1);

    fn version_rule(ours: &str, theirs: &str) -> Option<&'static str> {
        (ours.split('.').next() != theirs.split('.').next()).then_some("both must have the same major version")
    }

    fn register(&mut self, info: &u32, _: &NodeName, _: impl Fn(&u32) -> bool) -> Result<u32, FabricError> {
        Ok(*info)
    }

    fn forget(&mut self, _: &u32) {}

    fn abort(&mut self, peer: &u32) {
        self.aborted.borrow_mut().push(*peer);
    }

    unsafe fn post(&mut self, peer: &u32, _: Ends, _: &[Span]) -> Result<u32, FabricError> {
        match self.ends.borrow().get(peer) {
            Some(None) => Err(FabricError::PeerGone("refused".to_owned())),
            _ => Ok(*peer),
        }
    }

    fn progress(&self, request: &mut u32) -> Progress {
        match self.ends.borrow().get(request) {
            Some(Some(true)) => Progress::Done,
            _ => Progress::InFlight,
        }
    }

    fn flush(&mut self, _: &u32) -> Result<Option<u32>, FabricError> {
        Ok(None)
    }

    fn announce(&mut self, _: &u32, _: &Announcement) -> Result<Option<u32>, FabricError> {
        Ok(None)
    }

    fn poll(&mut self, _: &Members, _: bool) -> bool {
        false
    }
}

struct Bench {
    event_loop: EventLoop<Scripted>,
    ends: Script,
    aborted: Rc<RefCell<Vec<u32>>>,
}

/// A submitted put.
struct Submitted {
    cancel: CancellationToken,
    over: Arc<std::sync::atomic::AtomicBool>,
    put: oneshot::Receiver<Put>,
}

impl Submitted {
    fn is_over(&self) -> bool {
        self.over.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Bench {
    fn new() -> Self {
        let memory = Memory { arena: Arc::new(Arena::anonymous(64).unwrap()), scratch: scratch::map().unwrap() };
        let ends = Script::default();
        let aborted = Rc::default();
        let engine = Scripted { ends: Rc::clone(&ends), aborted: Rc::clone(&aborted) };
        let mut event_loop = EventLoop::new(engine, Rc::new(memory), Arc::default());
        event_loop.timeouts = SHORT;
        for peer in [1, 2] {
            let (reply, _known) = oneshot::channel();
            event_loop.execute(Command::Register(peer, "d".parse().unwrap(), reply));
            event_loop.known.entry(peer).or_default().users = 1;
        }
        Self { event_loop, ends, aborted }
    }

    fn put(&mut self, peer: u32) -> Submitted {
        self.put_on_link(peer, Instant::now())
    }

    fn put_on_link(&mut self, peer: u32, linked_at: Instant) -> Submitted {
        self.submit(peer, linked_at, None)
    }

    fn put_segment(&mut self, peer: u32, number: u64) -> Submitted {
        let write = Announcement { number, ..Announcement::from_bytes(&[0; Announcement::BYTES]).unwrap() };
        self.submit(peer, Instant::now(), Some(write))
    }

    fn submit(&mut self, peer: u32, linked_at: Instant, segment_of: Option<Announcement>) -> Submitted {
        let (done, put) = oneshot::channel();
        let cancel = CancellationToken::new();
        let over = Arc::default();
        let pieces = vec![Piece { local: 0, remote: 0, bytes: 64 }];
        let remote = (Segment::Dram, 0);
        let job = Job { pieces, remote, area: Area::Arena, announcement: None, segment_of, deadline: AMPLE };
        let caller = Caller { cancel: cancel.clone(), over: Arc::clone(&over), linked_at, done: Some(done) };
        self.event_loop.execute(Command::Put(peer, job, caller));
        Submitted { cancel, over, put }
    }

    /// Simulates a stall of `gap`.
    fn stall(&mut self, gap: Duration) {
        self.event_loop.stall_detector.last = Instant::now().checked_sub(gap).unwrap();
    }

    /// Steps until `put` has ended.
    fn end(&mut self, put: &mut oneshot::Receiver<Put>) -> Put {
        loop {
            self.event_loop.step();
            if let Ok(put) = put.try_recv() {
                return put;
            }
        }
    }
}

#[test]
fn a_refused_post_ends_the_put_and_its_link() {
    let mut bench = Bench::new();
    bench.ends.borrow_mut().insert(1, None);
    let mut submitted = bench.put(1);
    let put = bench.end(&mut submitted.put);
    assert!(put.over && submitted.is_over(), "{put:?}");
    assert_eq!(put.result, Err(FabricError::PeerGone("refused".to_owned())));
    assert!(!bench.put(2).is_over());
}

#[test]
fn a_put_that_hangs_after_cancellation_aborts_only_its_peer() {
    let mut bench = Bench::new();
    let mut submitted = bench.put(1);
    bench.event_loop.step();
    submitted.cancel.cancel();
    let put = bench.end(&mut submitted.put);
    assert!(!put.over && put.result == Err(FabricError::Cancelled) && submitted.is_over(), "{put:?}");
    while bench.aborted.borrow().is_empty() {
        bench.event_loop.step();
    }
    assert_eq!((bench.aborted.borrow().as_slice(), bench.event_loop.abandoned.len()), ([1].as_slice(), 0));
}

#[test]
fn a_hung_peer_is_aborted_even_with_another_put_in_flight() {
    let mut bench = Bench::new();
    let mut hangs = bench.put(1);
    let mut other = bench.put(1);
    bench.event_loop.step();
    hangs.cancel.cancel();
    let put = bench.end(&mut hangs.put);
    assert_eq!((put.result, put.over), (Err(FabricError::Cancelled), false));
    // The peer is aborted without waiting for the other put, which has been stuck as long as the cancelled one.
    while bench.aborted.borrow().is_empty() {
        bench.event_loop.step();
    }
    assert!(!other.is_over());
    // The library ends the remaining requests of an aborted peer.
    bench.ends.borrow_mut().insert(1, Some(true));
    assert_eq!(bench.end(&mut other.put).result, Ok(()));
}

#[test]
fn a_completed_put_keeps_its_link_usable() {
    let mut bench = Bench::new();
    bench.ends.borrow_mut().insert(1, Some(true));
    let mut submitted = bench.put(1);
    let put = bench.end(&mut submitted.put);
    assert!(put.result == Ok(()) && put.over && !submitted.is_over(), "{put:?}");
    assert!(bench.aborted.borrow().is_empty() && bench.event_loop.abandoned.is_empty());
}

#[test]
fn an_abandoned_request_that_ends_clears_the_stuck_timer() {
    let mut bench = Bench::new();
    // Keep another put to this peer in flight, so that the peer is not aborted immediately.
    bench.event_loop.timeouts = AbortTimeouts { drain: AMPLE, stuck: AMPLE };
    let _moves = bench.put(1);
    bench.event_loop.abandoned.push((1, 1));
    bench.event_loop.known.get_mut(&1).unwrap().stuck = Some(Instant::now());
    bench.event_loop.step();
    assert!(bench.event_loop.known[&1].stuck.is_some());
    bench.ends.borrow_mut().insert(1, Some(true));
    while !bench.event_loop.abandoned.is_empty() {
        bench.event_loop.step();
    }
    assert!(bench.event_loop.known[&1].stuck.is_none() && bench.aborted.borrow().is_empty());
}

#[test]
fn a_stall_fails_all_puts_before_the_library_is_polled() {
    let mut bench = Bench::new();
    let mut first = bench.put(1);
    let mut other = bench.put(2);
    let mut hangs = bench.put(2);
    bench.event_loop.step();
    hangs.cancel.cancel();
    // Every request would succeed if it were polled.
    bench.stall(MAX_STALL + Duration::from_secs(1));
    bench.ends.borrow_mut().extend([(1, Some(true)), (2, Some(true))]);
    let mut unstarted = bench.put(1);
    bench.event_loop.step();
    for put in [&mut first.put, &mut other.put, &mut hangs.put] {
        let put = put.try_recv().unwrap();
        assert!(!put.over, "{put:?}");
        assert!(matches!(&put.result, Err(FabricError::Local(detail)) if detail.contains("stalled for 5")), "{put:?}");
    }
    let put = unstarted.put.try_recv().unwrap();
    assert!(put.over && put.result.is_err(), "{put:?}");
    assert!(first.is_over() && other.is_over() && unstarted.is_over());
    let mut aborted = bench.aborted.borrow().clone();
    aborted.sort_unstable();
    assert_eq!((aborted, bench.event_loop.abandoned.len(), bench.event_loop.transfers.len()), (vec![1, 2], 0, 0));
}

#[test]
fn a_stall_between_two_puts_ends_their_link_but_not_a_new_one() {
    let mut bench = Bench::new();
    bench.ends.borrow_mut().insert(1, Some(true));
    let linked_at = Instant::now().checked_sub(MAX_STALL * 2).unwrap();
    let mut before = bench.put_on_link(1, linked_at);
    assert_eq!(bench.end(&mut before.put).result, Ok(()));
    bench.stall(MAX_STALL + Duration::from_secs(1));
    bench.event_loop.step();
    let mut after = bench.put_on_link(1, linked_at);
    let put = after.put.try_recv().unwrap();
    assert!(matches!(&put.result, Err(FabricError::Local(detail)) if detail.contains("stalled for 5")), "{put:?}");
    assert!(put.over && after.is_over() && bench.event_loop.transfers.is_empty());
    let mut on_new_link = bench.put(1);
    assert_eq!(bench.end(&mut on_new_link.put).result, Ok(()));
}

#[test]
fn a_short_stall_fails_nothing() {
    let mut bench = Bench::new();
    let mut submitted = bench.put(1);
    bench.event_loop.step();
    bench.stall(MAX_STALL / 2);
    bench.ends.borrow_mut().insert(1, Some(true));
    assert_eq!(bench.end(&mut submitted.put).result, Ok(()));
    assert!(bench.aborted.borrow().is_empty());
}

#[test]
fn a_segment_waits_for_the_earlier_ones_of_its_own_write_only() {
    let mut bench = Bench::new();
    let _earlier = Vec::from_iter((0..MAX_POSTED_SEGMENTS).map(|_| bench.put_segment(1, 7)));
    // The mock completes requests by peer, so these would end at once if they were posted.
    bench.ends.borrow_mut().insert(2, Some(true));
    let mut held = bench.put_segment(2, 7);
    let mut cancelled = bench.put_segment(2, 7);
    let mut of_other_write = bench.put_segment(2, 8);
    let mut whole = bench.put(2);
    cancelled.cancel.cancel();
    let put = bench.end(&mut cancelled.put);
    assert_eq!((put.result, put.over), (Err(FabricError::Cancelled), true));
    assert_eq!(bench.end(&mut of_other_write.put).result, Ok(()));
    assert_eq!(bench.end(&mut whole.put).result, Ok(()));
    assert!(held.put.try_recv().is_err());
    bench.ends.borrow_mut().insert(1, Some(true));
    assert_eq!(bench.end(&mut held.put).result, Ok(()));
}

#[test]
fn only_an_offered_write_keeps_the_thread_awake() {
    let mut bench = Bench::new();
    bench.ends.borrow_mut().insert(1, Some(true));
    let begun = Instant::now();
    let mut probe = bench.put(1);
    bench.end(&mut probe.put);
    assert!(!bench.event_loop.is_write_expected(begun));
    bench.event_loop.execute(Command::StayAwake);
    assert!(bench.event_loop.is_write_expected(begun + AWAKE_FOR / 2));
    assert!(!bench.event_loop.is_write_expected(Instant::now() + AWAKE_FOR));
}
