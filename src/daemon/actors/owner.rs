//! The actor that owns one core. It is the only caller of `step`, and journals inputs in mailbox order.
//!
//! ```text
//! send, request, read ──────▶ mailbox ──▶ Now::read ──▶ core.step ──▶ journal ──▶ effects.perform (each output)
//!                                ▲                          │
//!                                └── Tick ◀── alarm ◀── deadline
//! ```

use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef};
use seam_types::core::{Core, Mono, Now};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::actors::journal::{TapeOf, Turn};
use crate::clock::Clock;

/// Performs a core's outputs.
pub(crate) trait Effects: Send + 'static {
    /// The core.
    type Core: Owned;
    /// The response to a request made with [`Owner::request`].
    type Response: Send + 'static;

    /// The input for a timer tick.
    fn tick() -> <Self::Core as Core>::Input;

    /// Reports the duration of a step, before its outputs are performed.
    fn step_took(&mut self, _: Duration) {}

    /// Handles a response whose caller has gone away.
    fn undelivered(&mut self, _: Self::Response) {}

    /// Performs one output. If it is the response to a request, returns it with the request's key.
    fn perform(
        &mut self,
        core: &Self::Core,
        now: Now,
        output: <Self::Core as Core>::Output,
    ) -> Option<(u64, Self::Response)>;
}

/// A core that an actor can own.
pub trait Owned: Core<Input: Send + 'static, Output: Send + 'static> + Send + 'static {}

impl<C: Core<Input: Send + 'static, Output: Send + 'static> + Send + 'static> Owned for C {}

type MakeInput<C> = Box<dyn FnOnce(u64) -> <C as Core>::Input + Send>;
type Observer<C> = Box<dyn FnOnce(&[<C as Core>::Output]) + Send>;
type Reader<C> = Box<dyn FnOnce(&C, Now) + Send>;

/// A message to the actor.
pub(crate) enum Message<C: Owned, A> {
    Input(C::Input),
    Observe(C::Input, Observer<C>),
    Request(MakeInput<C>, oneshot::Sender<A>),
    CancellableRequest(MakeInput<C>, oneshot::Sender<A>),
    Undelivered(A),
    Read(Reader<C>),
    Tick,
}

/// The mailbox is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full {
    pub limit: usize,
}

/// A handle to the actor. It limits the number of queued messages, because ractor's mailboxes are unbounded.
pub struct Owner<C: Owned, A: Send + 'static> {
    actor: ActorRef<Message<C, A>>,
    waiting: Arc<AtomicUsize>,
    limit: usize,
}

impl<C: Owned, A: Send + 'static> Clone for Owner<C, A> {
    fn clone(&self) -> Self {
        Self { actor: self.actor.clone(), waiting: self.waiting.clone(), limit: self.limit }
    }
}

impl<C: Owned, A: Send + 'static> Owner<C, A> {
    /// Starts the actor under `supervisor`, with a mailbox of `limit` messages. Each step is recorded on `input_log`.
    pub(crate) async fn spawn<E: Effects<Core = C, Response = A>>(
        supervisor: ActorCell,
        clock: Clock,
        (core, input_log): (C, TapeOf<C>),
        effects: E,
        limit: usize,
    ) -> Result<Self, ractor::SpawnErr> {
        let waiting = Arc::new(AtomicUsize::new(0));
        let start = State {
            core,
            input_log,
            effects,
            clock,
            waiting: waiting.clone(),
            pending: HashMap::new(),
            next_key: 0,
            out: Vec::new(),
            alarm: watch::channel(None).0,
        };
        let (actor, _) = Actor::spawn_linked(None, CoreActor(PhantomData), start, supervisor).await?;
        Ok(Self { actor, waiting, limit })
    }

    /// Sends an input that must not be dropped. Such an input bypasses the mailbox limit. That is safe because these
    /// inputs come from leases, transfers and members, whose numbers are already limited.
    pub(crate) fn send(&self, input: C::Input) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        self.deliver(Message::Input(input));
    }

    /// Sends an input that may be dropped. Fails if the mailbox is full.
    pub(crate) fn offer(&self, input: C::Input) -> Result<(), Full> {
        self.admit(Message::Input(input))
    }

    /// Offers an input and passes its step's outputs to `observer`. Returns `None` if the actor has stopped.
    pub(crate) async fn observe<T: Send + 'static>(
        &self,
        input: C::Input,
        observer: impl FnOnce(&[C::Output]) -> T + Send + 'static,
    ) -> Result<Option<T>, Full> {
        let (sender, receiver) = oneshot::channel();
        let observer = move |outputs: &[C::Output]| {
            // The caller may have gone away.
            let _ = sender.send(observer(outputs));
        };
        self.admit(Message::Observe(input, Box::new(observer)))?;
        Ok(receiver.await.ok())
    }

    /// Sends a request and waits for its response. Returns `None` if the actor has stopped.
    pub(crate) async fn request(
        &self,
        make_input: impl FnOnce(u64) -> C::Input + Send + 'static,
    ) -> Result<Option<A>, Full> {
        let (sender, receiver) = oneshot::channel();
        self.admit(Message::Request(Box::new(make_input), sender))?;
        Ok(receiver.await.ok())
    }

    /// As [`request`](Self::request), but the request is skipped if the caller goes away while it is queued.
    pub(crate) async fn request_cancellable(
        &self,
        make_input: impl FnOnce(u64) -> C::Input + Send + 'static,
    ) -> Result<Option<A>, Full> {
        let (sender, receiver) = oneshot::channel();
        self.admit(Message::CancellableRequest(Box::new(make_input), sender))?;
        let mut awaited = PendingResponse { owner: self.clone(), receiver };
        Ok((&mut awaited.receiver).await.ok())
    }

    /// Reads the core between two steps.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        reader: impl FnOnce(&C, Now) -> T + Send + 'static,
    ) -> Result<Option<T>, Full> {
        let (sender, receiver) = oneshot::channel();
        self.admit(Message::Read(Box::new(move |core, now| {
            let _ = sender.send(reader(core, now));
        })))?;
        Ok(receiver.await.ok())
    }

    /// Waits until the actor has processed the messages queued so far. Returns false if the actor has stopped. A ping
    /// bypasses the mailbox limit, so only one caller at a time should use it.
    pub(crate) async fn ping(&self) -> bool {
        let (sender, receiver) = oneshot::channel();
        self.waiting.fetch_add(1, Ordering::Relaxed);
        self.deliver(Message::Read(Box::new(move |_, _| {
            let _ = sender.send(());
        })));
        receiver.await.is_ok()
    }

    fn admit(&self, message: Message<C, A>) -> Result<(), Full> {
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= self.limit {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return Err(Full { limit: self.limit });
        }
        self.deliver(message);
        Ok(())
    }

    fn deliver(&self, message: Message<C, A>) {
        // If the actor has stopped, the caller sees its response channel close.
        if self.actor.send_message(message).is_err() {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// A pending response. If it is dropped with the response unread, the response goes to `Effects::undelivered`.
struct PendingResponse<C: Owned, A: Send + 'static> {
    owner: Owner<C, A>,
    receiver: oneshot::Receiver<A>,
}

impl<C: Owned, A: Send + 'static> Drop for PendingResponse<C, A> {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(response) = self.receiver.try_recv() {
            self.owner.waiting.fetch_add(1, Ordering::Relaxed);
            self.owner.deliver(Message::Undelivered(response));
        }
    }
}

struct CoreActor<E>(PhantomData<fn() -> E>);

struct State<E: Effects> {
    core: E::Core,
    input_log: TapeOf<E::Core>,
    effects: E,
    clock: Clock,
    waiting: Arc<AtomicUsize>,
    pending: HashMap<u64, oneshot::Sender<E::Response>>,
    next_key: u64,
    out: Vec<<E::Core as Core>::Output>,
    alarm: watch::Sender<Option<Instant>>,
}

impl<E: Effects> Actor for CoreActor<E> {
    type Msg = Message<E::Core, E::Response>;
    type State = State<E>;
    type Arguments = State<E>;

    async fn pre_start(
        &self,
        myself: ActorRef<Message<E::Core, E::Response>>,
        state: State<E>,
    ) -> Result<State<E>, ActorProcessingErr> {
        tokio::spawn(tick_on_alarm(myself, state.alarm.subscribe()));
        state.arm();
        Ok(state)
    }

    async fn handle(
        &self,
        _: ActorRef<Message<E::Core, E::Response>>,
        message: Message<E::Core, E::Response>,
        state: &mut State<E>,
    ) -> Result<(), ActorProcessingErr> {
        let now = state.clock.now();
        match message {
            Message::Input(input) => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
                state.step(now, input, None);
            }
            Message::Observe(input, observer) => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
                state.step(now, input, Some(observer));
            }
            Message::CancellableRequest(_, sender) if sender.is_closed() => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
            }
            Message::Request(make_input, sender) | Message::CancellableRequest(make_input, sender) => {
                // A request counts towards the mailbox limit until it has a response, so that open requests are bounded
                // too.
                state.next_key += 1;
                state.pending.insert(state.next_key, sender);
                state.step(now, make_input(state.next_key), None);
            }
            Message::Undelivered(response) => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
                state.effects.undelivered(response);
            }
            Message::Read(reader) => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
                reader(&state.core, now);
            }
            Message::Tick => {
                // Mark the alarm as unarmed. It has just fired, so it must be armed again even for the same deadline.
                state.alarm.send_replace(None);
                state.step(now, E::tick(), None);
            }
        }
        Ok(())
    }
}

impl<E: Effects> State<E> {
    fn step(&mut self, now: Now, input: <E::Core as Core>::Input, observer: Option<Observer<E::Core>>) {
        let mut out = std::mem::take(&mut self.out);
        let turn = Turn::begin(&mut self.input_log, &self.core, now, &input);
        let start = std::time::Instant::now();
        self.core.step(now, input, &mut out);
        self.effects.step_took(start.elapsed());
        turn.end(&out);
        if let Some(observer) = observer {
            observer(&out);
        }
        for output in out.drain(..) {
            if let Some((key, response)) = self.effects.perform(&self.core, now, output)
                && let Some(sender) = self.pending.remove(&key)
            {
                self.waiting.fetch_sub(1, Ordering::Relaxed);
                if let Err(response) = sender.send(response) {
                    self.effects.undelivered(response);
                }
            }
        }
        self.out = out;
        self.arm();
    }

    /// Moves the alarm earlier if the core's deadline requires it, but never later. Most changes postpone the deadline,
    /// and an alarm that fires too early only causes one extra step.
    fn arm(&self) {
        let Some(deadline) = self.core.deadline().map(|at: Mono| self.clock.instant(at)) else { return };
        self.alarm.send_if_modified(|armed| {
            let late = armed.is_none_or(|armed| deadline < armed);
            if late {
                *armed = Some(deadline);
            }
            late
        });
    }
}

/// Sends a tick when the alarm fires.
async fn tick_on_alarm<C: Owned, A: Send + 'static>(
    actor: ActorRef<Message<C, A>>,
    mut alarm: watch::Receiver<Option<Instant>>,
) {
    loop {
        let armed = *alarm.borrow_and_update();
        let changed = match armed {
            None => alarm.changed().await,
            Some(at) => tokio::select! {
                changed = alarm.changed() => changed,
                () = tokio::time::sleep_until(at) => {
                    if actor.send_message(Message::Tick).is_err() {
                        return;
                    }
                    // The actor clears the alarm before it arms it again.
                    alarm.changed().await
                }
            },
        };
        if changed.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
