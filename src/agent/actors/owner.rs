//! The actor that owns one core. It is the only caller of `step`, and journals inputs in mailbox order.
//!
//! ```text
//! tell, ask, read ──permit──▶ mailbox ──▶ Now::read ──▶ core.step ──▶ tape ──▶ effects.perform (each output)
//!                                ▲                          │
//!                                └── Tick ◀── alarm ◀── deadline
//! ```

use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::agent::actors::journal::{TapeOf, Turn};
use crate::agent::clock::Clock;
use crate::base::core::{Core, Mono, Now};

/// Performs a core's outputs.
pub(crate) trait Effects: Send + 'static {
    /// The core.
    type Core: Owned;
    /// The response to a request made with [`Owner::ask`].
    type Answer: Send + 'static;

    /// The input for a timer tick.
    fn tick() -> <Self::Core as Core>::Input;

    /// Reports the duration of a step, before its outputs are performed.
    fn took(&mut self, _: Duration) {}

    /// Handles a response whose caller has gone away.
    fn unheard(&mut self, _: Self::Answer) {}

    /// Performs one output. If it is the response to a request, returns it with the request's key.
    fn perform(
        &mut self,
        core: &Self::Core,
        now: Now,
        output: <Self::Core as Core>::Output,
    ) -> Option<(u64, Self::Answer)>;
}

/// A core that an actor can own.
pub(crate) trait Owned: Core<Input: Send + 'static, Output: Send + 'static> + Send + 'static {}

impl<C: Core<Input: Send + 'static, Output: Send + 'static> + Send + 'static> Owned for C {}

type Question<C> = Box<dyn FnOnce(u64) -> <C as Core>::Input + Send>;
type Hearing<C> = Box<dyn FnOnce(&[<C as Core>::Output]) + Send>;
type Reading<C> = Box<dyn FnOnce(&C, Now) + Send>;

/// A message to the actor.
pub(crate) enum Message<C: Owned, A> {
    Tell(C::Input),
    Hear(C::Input, Hearing<C>),
    Ask(Question<C>, oneshot::Sender<A>),
    AskFor(Question<C>, oneshot::Sender<A>),
    Unheard(A),
    Read(Reading<C>),
    Tick,
}

/// The mailbox is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full {
    pub(crate) limit: usize,
}

/// A handle to the actor. It limits admission, because ractor's mailboxes are unbounded.
pub(crate) struct Owner<C: Owned, A: Send + 'static> {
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
    /// Starts the actor under `supervisor`, with a mailbox of `limit` messages. Each step is recorded on `tape`.
    pub(crate) async fn spawn<E: Effects<Core = C, Answer = A>>(
        supervisor: ActorCell,
        clock: Clock,
        (core, tape): (C, TapeOf<C>),
        effects: E,
        limit: usize,
    ) -> Result<Self, ractor::SpawnErr> {
        let waiting = Arc::new(AtomicUsize::new(0));
        let start = State {
            core,
            tape,
            effects,
            clock,
            waiting: waiting.clone(),
            asked: HashMap::new(),
            next_key: 0,
            out: Vec::new(),
            alarm: watch::channel(None).0,
        };
        let (actor, _) = Actor::spawn_linked(None, CoreActor(PhantomData), start, supervisor).await?;
        Ok(Self { actor, waiting, limit })
    }

    /// Sends an input that must not be dropped. It bypasses the mailbox limit, because its sources (leases, transfers,
    /// members) are bounded themselves.
    pub(crate) fn tell(&self, input: C::Input) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        self.deliver(Message::Tell(input));
    }

    /// Sends an input that may be dropped. Fails if the mailbox is full.
    pub(crate) fn offer(&self, input: C::Input) -> Result<(), Full> {
        self.send(Message::Tell(input))
    }

    /// Offers an input and passes its step's outputs to `hearing`. Returns `None` if the actor has stopped.
    pub(crate) async fn hear<T: Send + 'static>(
        &self,
        input: C::Input,
        hearing: impl FnOnce(&[C::Output]) -> T + Send + 'static,
    ) -> Result<Option<T>, Full> {
        let (sender, receiver) = oneshot::channel();
        let hearing = move |said: &[C::Output]| {
            // The caller may have gone away.
            let _ = sender.send(hearing(said));
        };
        self.send(Message::Hear(input, Box::new(hearing)))?;
        Ok(receiver.await.ok())
    }

    /// Sends a request and waits for its response. Returns `None` if the actor has stopped.
    pub(crate) async fn ask(&self, question: impl FnOnce(u64) -> C::Input + Send + 'static) -> Result<Option<A>, Full> {
        let (sender, receiver) = oneshot::channel();
        self.send(Message::Ask(Box::new(question), sender))?;
        Ok(receiver.await.ok())
    }

    /// As [`ask`](Self::ask), but the request is skipped if the caller goes away while it is queued.
    pub(crate) async fn ask_for(
        &self,
        question: impl FnOnce(u64) -> C::Input + Send + 'static,
    ) -> Result<Option<A>, Full> {
        let (sender, receiver) = oneshot::channel();
        self.send(Message::AskFor(Box::new(question), sender))?;
        let mut awaited = Awaited { owner: self.clone(), receiver };
        Ok((&mut awaited.receiver).await.ok())
    }

    /// Reads the core between two steps.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        reading: impl FnOnce(&C, Now) -> T + Send + 'static,
    ) -> Result<Option<T>, Full> {
        let (sender, receiver) = oneshot::channel();
        self.send(Message::Read(Box::new(move |core, now| {
            let _ = sender.send(reading(core, now));
        })))?;
        Ok(receiver.await.ok())
    }

    /// Waits until the actor has processed the messages queued so far. Returns false if it has stopped. This bypasses
    /// the mailbox limit, so use one caller at a time.
    pub(crate) async fn turn(&self) -> bool {
        let (sender, receiver) = oneshot::channel();
        self.waiting.fetch_add(1, Ordering::Relaxed);
        self.deliver(Message::Read(Box::new(move |_, _| {
            let _ = sender.send(());
        })));
        receiver.await.is_ok()
    }

    fn send(&self, message: Message<C, A>) -> Result<(), Full> {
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

/// A pending response. If it is dropped with the response unread, the response goes to `Effects::unheard`.
struct Awaited<C: Owned, A: Send + 'static> {
    owner: Owner<C, A>,
    receiver: oneshot::Receiver<A>,
}

impl<C: Owned, A: Send + 'static> Drop for Awaited<C, A> {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(answer) = self.receiver.try_recv() {
            self.owner.waiting.fetch_add(1, Ordering::Relaxed);
            self.owner.deliver(Message::Unheard(answer));
        }
    }
}

struct CoreActor<E>(PhantomData<fn() -> E>);

struct State<E: Effects> {
    core: E::Core,
    tape: TapeOf<E::Core>,
    effects: E,
    clock: Clock,
    waiting: Arc<AtomicUsize>,
    asked: HashMap<u64, oneshot::Sender<E::Answer>>,
    next_key: u64,
    out: Vec<<E::Core as Core>::Output>,
    alarm: watch::Sender<Option<Instant>>,
}

impl<E: Effects> Actor for CoreActor<E> {
    type Msg = Message<E::Core, E::Answer>;
    type State = State<E>;
    type Arguments = State<E>;

    async fn pre_start(
        &self,
        myself: ActorRef<Message<E::Core, E::Answer>>,
        state: State<E>,
    ) -> Result<State<E>, ActorProcessingErr> {
        tokio::spawn(ring(myself, state.alarm.subscribe()));
        state.arm();
        Ok(state)
    }

    async fn handle(
        &self,
        _: ActorRef<Message<E::Core, E::Answer>>,
        message: Message<E::Core, E::Answer>,
        state: &mut State<E>,
    ) -> Result<(), ActorProcessingErr> {
        let now = state.clock.now();
        match message {
            Message::Tell(input) => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
                state.turn(now, input, None);
            }
            Message::Hear(input, hearing) => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
                state.turn(now, input, Some(hearing));
            }
            Message::AskFor(_, sender) if sender.is_closed() => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
            }
            Message::Ask(question, sender) | Message::AskFor(question, sender) => {
                // A request counts until its response, so that open requests are bounded too.
                state.next_key += 1;
                state.asked.insert(state.next_key, sender);
                state.turn(now, question(state.next_key), None);
            }
            Message::Unheard(answer) => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
                state.effects.unheard(answer);
            }
            Message::Read(reading) => {
                state.waiting.fetch_sub(1, Ordering::Relaxed);
                reading(&state.core, now);
            }
            Message::Tick => {
                // The alarm has fired, so it must be armed again even for the same deadline.
                state.alarm.send_replace(None);
                state.turn(now, E::tick(), None);
            }
        }
        Ok(())
    }
}

impl<E: Effects> State<E> {
    fn turn(&mut self, now: Now, input: <E::Core as Core>::Input, hearing: Option<Hearing<E::Core>>) {
        let mut out = std::mem::take(&mut self.out);
        let turn = Turn::begin(&mut self.tape, &self.core, now, &input);
        let start = std::time::Instant::now();
        self.core.step(now, input, &mut out);
        self.effects.took(start.elapsed());
        turn.end(&out);
        if let Some(hearing) = hearing {
            hearing(&out);
        }
        for output in out.drain(..) {
            if let Some((key, answer)) = self.effects.perform(&self.core, now, output)
                && let Some(sender) = self.asked.remove(&key)
            {
                self.waiting.fetch_sub(1, Ordering::Relaxed);
                if let Err(answer) = sender.send(answer) {
                    self.effects.unheard(answer);
                }
            }
        }
        self.out = out;
        self.arm();
    }

    /// Moves the alarm earlier if necessary, never later. An early alarm only costs a step, and deadlines mostly move
    /// later.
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
async fn ring<C: Owned, A: Send + 'static>(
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
