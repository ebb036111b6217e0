use std::sync::Mutex;

use serde::{Deserialize, Serialize};

use super::*;
use crate::actors::journal::Tape;
use crate::supervisor;

/// A timer core that rings once after the last requested delay, and responds with its ring count.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Bell {
    due: Option<Mono>,
    rung: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Input {
    RingIn { key: u64, ms: u64 },
    Silent { key: u64 },
    Break,
    Tick,
}

#[derive(Clone, Debug, PartialEq)]
enum Output {
    Rang(Mono),
    Answer { key: u64, rung: u32 },
}

impl Core for Bell {
    type Input = Input;
    type Output = Output;
    type Snapshot = Self;

    fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        if self.due.is_some_and(|due| due <= now.mono) {
            self.due = None;
            self.rung += 1;
            out.push(Output::Rang(now.mono));
        }
        match input {
            Input::RingIn { key, ms } => {
                self.due = Some(now.mono.plus_ms(ms));
                out.push(Output::Answer { key, rung: self.rung });
            }
            Input::Break => panic!("on purpose"),
            Input::Silent { key: _ } | Input::Tick => {}
        }
    }

    fn deadline(&self) -> Option<Mono> {
        self.due
    }

    fn snapshot(&self) -> Self {
        self.clone()
    }

    fn restore(snapshot: Self) -> Self {
        snapshot
    }
}

/// The times of the rings, and the responses that no caller received.
#[derive(Clone, Default)]
struct Recorded(Arc<Mutex<Vec<Mono>>>, Arc<Mutex<Vec<u32>>>);

impl Effects for Recorded {
    type Core = Bell;
    type Response = u32;

    fn tick() -> Input {
        Input::Tick
    }

    fn undelivered(&mut self, rung: u32) {
        self.1.lock().unwrap().push(rung);
    }

    fn perform(&mut self, _: &Bell, _: Now, output: Output) -> Option<(u64, u32)> {
        match output {
            Output::Rang(at) => {
                self.0.lock().unwrap().push(at);
                None
            }
            Output::Answer { key, rung } => Some((key, rung)),
        }
    }
}

/// A supervisor that survives the failure of what it supervises.
struct Failures;

impl Failures {
    async fn start() -> ActorRef<()> {
        Actor::spawn(None, Self, ()).await.unwrap().0
    }
}

impl Actor for Failures {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<()>,
        _: ractor::SupervisionEvent,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}

/// An input log in memory.
#[derive(Clone, Default)]
struct Written(Arc<Mutex<Vec<String>>>);

impl Written {
    fn add(&self, line: String) {
        self.0.lock().unwrap().push(line);
    }
}

impl Tape<Bell> for Written {
    fn begin(&mut self, core: &Bell, _: Now, input: &Input) {
        self.add(format!("{} rung, {input:?}", core.rung));
    }

    fn end(&mut self, outputs: &[Output]) {
        self.add(format!("{} outputs", outputs.len()));
    }

    fn panicked(&mut self) {
        self.add("panicked".to_owned());
    }
}

async fn owner(limit: usize) -> (Owner<Bell, u32>, Recorded, Clock) {
    let clock = Clock::start();
    let recorded = Recorded::default();
    let (supervisor, _) = supervisor::start().await.unwrap();
    let owner =
        Owner::spawn(supervisor.get_cell(), clock, (Bell::default(), None), recorded.clone(), limit).await.unwrap();
    (owner, recorded, clock)
}

#[tokio::test(start_paused = true)]
async fn deadline_fires_on_time_after_moving_later_and_earlier() {
    let (owner, recorded, clock) = owner(10).await;
    let started = clock.now().mono;
    for ms in [100, 500, 200] {
        owner.request(move |key| Input::RingIn { key, ms }).await.unwrap().unwrap();
    }
    tokio::time::sleep(Duration::from_millis(199)).await;
    assert!(recorded.0.lock().unwrap().is_empty(), "the replaced deadline of 100 ms must not fire");
    tokio::time::sleep(Duration::from_millis(2)).await;
    let late_ms = recorded.0.lock().unwrap()[0].ms_since(started.plus_ms(200));
    assert_eq!(late_ms, 0);
    assert_eq!(owner.request(|key| Input::RingIn { key, ms: 1 }).await, Ok(Some(1)));
}

#[tokio::test(start_paused = true)]
async fn observe_returns_the_outputs_and_fails_on_a_full_mailbox() {
    let (owner, _, _) = owner(1).await;
    let outputs = owner.observe(Input::RingIn { key: 7, ms: 1 }, <[Output]>::to_vec).await;
    assert_eq!(outputs, Ok(Some(vec![Output::Answer { key: 7, rung: 0 }])));
    let requester = owner.clone();
    let waiting = tokio::spawn(async move { requester.request(|key| Input::Silent { key }).await });
    tokio::task::yield_now().await;
    assert_eq!(owner.observe(Input::Tick, <[Output]>::len).await, Err(Full { limit: 1 }));
    waiting.abort();
}

#[tokio::test(start_paused = true)]
async fn abandoned_request_is_skipped_and_unread_response_is_reported() {
    let (owner, recorded, _) = owner(1).await;
    let mut requester = Box::pin(owner.request_cancellable(|key| Input::RingIn { key, ms: 1_000 }));
    assert!(futures_util::poll!(&mut requester).is_pending());
    owner.ping().await;
    drop(requester);
    owner.ping().await;
    assert_eq!(*recorded.1.lock().unwrap(), [0], "the unread response must be reported");

    let mut requester = Box::pin(owner.request_cancellable(|_| Input::Break));
    assert!(futures_util::poll!(&mut requester).is_pending());
    drop(requester);
    assert!(owner.ping().await, "the request must be skipped");
    assert_eq!(
        owner.request_cancellable(|key| Input::RingIn { key, ms: 1 }).await,
        Ok(Some(0)),
        "its slot must be free"
    );
    assert_eq!(recorded.1.lock().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn open_requests_count_towards_the_limit_and_send_bypasses_it() {
    let (owner, _, _) = owner(2).await;
    let silent =
        |owner: Owner<Bell, u32>| tokio::spawn(async move { owner.request(|key| Input::Silent { key }).await });
    let waiting = [silent(owner.clone()), silent(owner.clone())];
    tokio::task::yield_now().await;
    assert_eq!(owner.request(|key| Input::RingIn { key, ms: 1 }).await, Err(Full { limit: 2 }));
    assert_eq!(owner.offer(Input::Tick), Err(Full { limit: 2 }));
    owner.send(Input::Tick);
    assert!(owner.ping().await, "the liveness check bypasses the limit");
    for request in waiting {
        request.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn every_step_is_recorded_including_a_panic() {
    let supervisor = Failures::start().await;
    let written = Written::default();
    let core = (Bell::default(), Some(Box::new(written.clone()) as Box<dyn Tape<Bell>>));
    let owner = Owner::spawn(supervisor.get_cell(), Clock::start(), core, Recorded::default(), 10).await.unwrap();
    assert_eq!(owner.request(|key| Input::RingIn { key, ms: 1 }).await, Ok(Some(0)));
    tokio::time::sleep(Duration::from_millis(5)).await;
    owner.send(Input::Break);
    assert!(!owner.ping().await, "a core that has panicked must not respond");
    let expected =
        ["0 rung, RingIn { key: 1, ms: 1 }", "1 outputs", "0 rung, Tick", "1 outputs", "1 rung, Break", "panicked"];
    assert_eq!(*written.0.lock().unwrap(), expected);
}
