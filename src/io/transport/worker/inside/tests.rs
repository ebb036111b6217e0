//! Tests of the worker's event loop, with a mock library whose requests end as scripted.

use std::cell::RefCell;

use tokio_util::sync::CancellationToken;

use super::*;
use crate::io::arena::{Arena, Segment};
use crate::io::transport::fabric::{Piece, scratch};
use crate::io::transport::worker::put::{Asker, Job};
use crate::io::transport::worker::{Announcement, Ends, Place, Span};

/// Long enough for a few steps on a busy machine. Tests keep stepping until it has passed.
const SHORT: Patience = Patience { drain: Duration::from_millis(20), stuck: Duration::from_millis(60) };

const AMPLE: Duration = Duration::from_secs(600);

/// The fate of posts to each peer: `None` refuses them, `Some(true)` completes them.
type Script = Rc<RefCell<HashMap<u32, Option<bool>>>>;

#[derive(Default)]
pub(in crate::io::transport::worker) struct Scripted {
    ends: Script,
    given_up: Rc<RefCell<Vec<u32>>>,
}

impl Engine for Scripted {
    type Peer = u32;
    type Words = u32;
    /// The request's peer.
    type Request = u32;

    const NAME: &'static str = "Scripted";
    const WELCOME: &'static str = "Scripted welcome";
    const NAP: Duration = Duration::from_millis(1);
    const WAIT: Duration = Duration::from_millis(1);

    fn refuses(ours: &str, theirs: &str) -> Option<&'static str> {
        (ours.split('.').next() != theirs.split('.').next()).then_some("allowed are two of one generation")
    }

    fn know(&mut self, words: &u32, _: &NodeName, _: impl Fn(&u32) -> bool) -> Result<u32, FabricError> {
        Ok(*words)
    }

    fn forget(&mut self, _: &u32) {}

    fn give_up(&mut self, peer: &u32) {
        self.given_up.borrow_mut().push(*peer);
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
            _ => Progress::UnderWay,
        }
    }

    fn flush(&mut self, _: &u32) -> Result<Option<u32>, FabricError> {
        Ok(None)
    }

    fn announce(&mut self, _: &u32, _: &Announcement) -> Result<Option<u32>, FabricError> {
        Ok(None)
    }

    fn turn(&mut self, _: &Members, _: bool) -> bool {
        false
    }
}

struct Bench {
    inside: Inside<Scripted>,
    ends: Script,
    given_up: Rc<RefCell<Vec<u32>>>,
}

/// A submitted put.
struct Asked {
    cancel: CancellationToken,
    over: Arc<std::sync::atomic::AtomicBool>,
    put: oneshot::Receiver<Put>,
}

impl Asked {
    fn is_over(&self) -> bool {
        self.over.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Bench {
    fn new() -> Self {
        let memory = Memory { arena: Arc::new(Arena::anonymous(64).unwrap()), scratch: scratch::map().unwrap() };
        let (ends, given_up) = (Script::default(), Rc::default());
        let engine = Scripted { ends: Rc::clone(&ends), given_up: Rc::clone(&given_up) };
        let mut inside = Inside::new(engine, Rc::new(memory), Arc::default());
        inside.patience = SHORT;
        for peer in [1, 2] {
            let (answer, _known) = oneshot::channel();
            inside.take(Command::Know(peer, "d".parse().unwrap(), answer));
            inside.known.entry(peer).or_default().users = 1;
        }
        Self { inside, ends, given_up }
    }

    fn put(&mut self, peer: u32) -> Asked {
        let (done, put) = oneshot::channel();
        let (cancel, over) = (CancellationToken::new(), Arc::default());
        let pieces = vec![Piece { local: 0, remote: 0, bytes: 64 }];
        let remote = (Segment::Dram, 0);
        let job = Job { pieces, remote, place: Place::Arena, announcement: None, deadline: AMPLE };
        let asker = Asker { cancel: cancel.clone(), over: Arc::clone(&over), done: Some(done) };
        self.inside.take(Command::Put(peer, job, asker));
        Asked { cancel, over, put }
    }

    /// Simulates a stall of `gap`.
    fn stands_still(&mut self, gap: Duration) {
        self.inside.pulse.last = Instant::now().checked_sub(gap).unwrap();
    }

    /// Steps until `put` has ended.
    fn end(&mut self, put: &mut oneshot::Receiver<Put>) -> Put {
        loop {
            self.inside.step();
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
    let mut asked = bench.put(1);
    let put = bench.end(&mut asked.put);
    assert!(put.over && asked.is_over(), "{put:?}");
    assert_eq!(put.result, Err(FabricError::PeerGone("refused".to_owned())));
    assert!(!bench.put(2).is_over());
}

#[test]
fn a_put_that_hangs_after_cancellation_aborts_only_its_peer() {
    let mut bench = Bench::new();
    let mut asked = bench.put(1);
    bench.inside.step();
    asked.cancel.cancel();
    let put = bench.end(&mut asked.put);
    assert!(!put.over && put.result == Err(FabricError::Cancelled) && asked.is_over(), "{put:?}");
    while bench.given_up.borrow().is_empty() {
        bench.inside.step();
    }
    assert_eq!((bench.given_up.borrow().as_slice(), bench.inside.left.len()), ([1].as_slice(), 0));
}

#[test]
fn a_hung_peer_is_aborted_even_with_another_put_in_flight() {
    let mut bench = Bench::new();
    let (mut hangs, mut other) = (bench.put(1), bench.put(1));
    bench.inside.step();
    hangs.cancel.cancel();
    let put = bench.end(&mut hangs.put);
    assert_eq!((put.result, put.over), (Err(FabricError::Cancelled), false));
    // The other put has been stuck as long as the cancelled one, so there is no reason to wait.
    while bench.given_up.borrow().is_empty() {
        bench.inside.step();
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
    let mut asked = bench.put(1);
    let put = bench.end(&mut asked.put);
    assert!(put.result == Ok(()) && put.over && !asked.is_over(), "{put:?}");
    assert!(bench.given_up.borrow().is_empty() && bench.inside.left.is_empty());
}

#[test]
fn an_abandoned_request_that_ends_clears_the_stuck_timer() {
    let mut bench = Bench::new();
    // Keep another put to this peer in flight, so that it is not aborted immediately.
    bench.inside.patience = Patience { drain: AMPLE, stuck: AMPLE };
    let _moves = bench.put(1);
    bench.inside.left.push((1, 1));
    bench.inside.known.get_mut(&1).unwrap().stuck = Some(Instant::now());
    bench.inside.step();
    assert!(bench.inside.known[&1].stuck.is_some());
    bench.ends.borrow_mut().insert(1, Some(true));
    while !bench.inside.left.is_empty() {
        bench.inside.step();
    }
    assert!(bench.inside.known[&1].stuck.is_none() && bench.given_up.borrow().is_empty());
}

#[test]
fn a_stall_fails_started_puts_before_the_library_is_polled() {
    let mut bench = Bench::new();
    let (mut first, mut other, mut hangs) = (bench.put(1), bench.put(2), bench.put(2));
    bench.inside.step();
    hangs.cancel.cancel();
    // Every request would succeed if it were polled.
    bench.stands_still(STILL + Duration::from_secs(1));
    bench.ends.borrow_mut().extend([(1, Some(true)), (2, Some(true))]);
    let later = bench.put(1);
    bench.inside.step();
    for put in [&mut first.put, &mut other.put, &mut hangs.put] {
        let put = put.try_recv().unwrap();
        assert!(!put.over, "{put:?}");
        assert!(
            matches!(&put.result, Err(FabricError::Local(words)) if words.contains("stood still for 5")),
            "{put:?}"
        );
    }
    assert!(first.is_over() && other.is_over() && !later.is_over());
    let mut given_up = bench.given_up.borrow().clone();
    given_up.sort_unstable();
    assert_eq!((given_up, bench.inside.left.len(), bench.inside.transfers.len()), (vec![1, 2], 0, 1));
}

#[test]
fn an_idle_sleep_or_a_short_stall_fails_nothing() {
    let mut bench = Bench::new();
    bench.stands_still(STILL * 10);
    bench.inside.wake(Instant::now());
    let mut asked = bench.put(1);
    bench.inside.step();
    bench.stands_still(STILL / 2);
    bench.inside.wake(Instant::now());
    bench.ends.borrow_mut().insert(1, Some(true));
    assert_eq!(bench.end(&mut asked.put).result, Ok(()));
    assert!(bench.given_up.borrow().is_empty());
}
