//! The gossip actor: it owns the mesh core, and is the only one that steps it.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::exchange;
use super::mailbox::Latest;
use super::message::Message;
use super::peers::Peers;
use super::stats::MeshStats;
use super::views::{self, View};
use crate::agent::actors::journal::{TapeOf, Turn};
use crate::agent::clock::Clock;
use crate::base::codec::Blob;
use crate::base::core::{Core, Mono};
use crate::base::model::{Generation, NodeName, NodeRecord};
use crate::cores::mesh::{Input, MemberState, MeshCore, MeshEvent, Output, RecordSigner};

/// Called with every event, in order, on the mesh's thread. It must not block.
pub type EventSink = Arc<dyn Fn(MeshEvent) + Send + Sync>;

/// State shared by the handle and the actor.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) generation: AtomicU64,
    pub(super) joined: AtomicBool,
    /// The stop was requested.
    pub(super) left: AtomicBool,
    /// The cause of an unexpected stop, if known.
    pub(super) fault: OnceLock<String>,
    /// Members that recently left cleanly. Each is added before its `Gone` event is sent.
    departed: Mutex<BTreeSet<NodeName>>,
}

impl Shared {
    pub(super) fn has_left(&self, node: &NodeName) -> bool {
        self.departed.lock().unwrap_or_else(PoisonError::into_inner).contains(node)
    }
}

/// The gossip actor's dependencies.
pub(super) struct Parts {
    pub(super) core: MeshCore,
    pub(super) tape: TapeOf<MeshCore>,
    pub(super) clock: Clock,
    pub(super) signer: RecordSigner,
    /// The certificate of the key that the signer has, DER.
    pub(super) certificate: Vec<u8>,
    pub(super) peers: Arc<Peers>,
    pub(super) latest: Arc<Latest>,
    pub(super) shared: Arc<Shared>,
    pub(super) stats: Arc<MeshStats>,
    pub(super) events: EventSink,
    /// Receives addresses at which peers report another process with this node's name.
    pub(super) rivals: mpsc::Sender<SocketAddr>,
    /// This node has no seeds to join.
    pub(super) alone: bool,
    /// Stores a generation.
    pub(super) persist: Box<dyn Fn(Generation) + Send>,
}

pub(super) struct Gossip;

pub(super) struct State {
    parts: Parts,
    myself: ActorRef<Message>,
    deadline: watch::Sender<Option<Mono>>,
    asked: u64,
    /// The last published node record.
    node: Option<NodeRecord>,
}

/// Channels for the exchange messages that one step produces.
#[derive(Default)]
struct Answers {
    reply: Option<oneshot::Sender<Vec<u8>>>,
    push: Option<oneshot::Sender<Vec<u8>>>,
}

impl Actor for Gossip {
    type Msg = Message;
    type State = State;
    type Arguments = Parts;

    async fn pre_start(&self, myself: ActorRef<Message>, parts: Parts) -> Result<State, ActorProcessingErr> {
        let deadline = watch::Sender::new(None);
        tokio::spawn(wake(parts.clock, deadline.subscribe(), myself.clone()));
        parts.shared.joined.store(parts.alone, Ordering::Relaxed);
        Ok(State { parts, myself, deadline, asked: 0, node: None })
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            // The permit is released after the input is processed.
            Message::Input(input, _permit) => state.turn(input, Answers::default()),
            Message::SyncAsked { from, bytes, reply, permit: _permit } => {
                state.asked += 1;
                let input = Input::SyncAsked { exchange: state.asked, from, bytes: Blob(bytes) };
                state.turn(input, Answers { reply: Some(reply), push: None });
            }
            Message::SyncReplied { exchange, from, bytes, push } => {
                let input = Input::SyncReplied { exchange, from, bytes: Blob(bytes) };
                state.turn(input, Answers { reply: None, push: Some(push) });
            }
            Message::Publish => {
                for input in state.parts.latest.take() {
                    match input {
                        Input::PublishNode(record) => state.publish_node(record),
                        other => state.turn(other, Answers::default()),
                    }
                }
            }
            Message::Renewed { signer, certificate } => {
                state.parts.signer = *signer;
                state.parts.certificate = certificate;
                if let Some(record) = state.node.take() {
                    state.publish_node(record);
                }
            }
            Message::View(view, _permit) => {
                // The members are counted once a second, which also passes on a farewell that arrived late.
                if matches!(view, View::Counts(_)) {
                    state.share_departures();
                }
                views::answer(&state.parts.core, state.parts.clock.now(), view);
            }
            Message::Leave(done) => {
                for packet in state.parts.core.farewell_packets() {
                    state.carry_out(packet, &mut Answers::default());
                }
                state.turn(Input::Leave, Answers::default());
                state.parts.shared.left.store(true, Ordering::Relaxed);
                // The receiver may be gone.
                let _ = done.send(());
                myself.stop(None);
            }
        }
        Ok(())
    }
}

impl State {
    /// Publishes the node record with the certificate of the current signing key.
    fn publish_node(&mut self, record: NodeRecord) {
        let record = NodeRecord { certificate: self.parts.certificate.clone(), ..record };
        self.node = Some(record.clone());
        self.turn(Input::PublishNode(record), Answers::default());
    }

    fn turn(&mut self, input: Input, mut answers: Answers) {
        let now = self.parts.clock.now();
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut outputs = Vec::new();
            let turn = Turn::begin(&mut self.parts.tape, &self.parts.core, now, &input);
            self.parts.core.step(now, input, &mut outputs);
            turn.end(&outputs);
            if outputs.iter().any(|it| matches!(it, Output::Member { .. } | Output::Event(MeshEvent::Gone { .. }))) {
                self.share_departures();
            }
            for output in outputs {
                inputs.extend(self.carry_out(output, &mut answers));
            }
        }
        if self.parts.core.live_count() > 0 {
            self.parts.shared.joined.store(true, Ordering::Relaxed);
        }
        let next = self.parts.core.deadline();
        self.deadline.send_if_modified(|deadline| std::mem::replace(deadline, next) != next);
    }

    fn share_departures(&self) {
        let departed = self.parts.core.members_that_left().cloned().collect();
        *self.parts.shared.departed.lock().unwrap_or_else(PoisonError::into_inner) = departed;
    }

    /// Performs one output. A signature is returned as the core's next input.
    fn carry_out(&mut self, output: Output, answers: &mut Answers) -> Option<Input> {
        let parts = &self.parts;
        match output {
            Output::Packet { to, addr, bytes } => parts.peers.send(&to, addr, Bytes::from(bytes)),
            Output::SyncAsk { exchange, to, addr, bytes } => {
                let peers = Arc::clone(&parts.peers);
                let stats = Arc::clone(&parts.stats);
                tokio::spawn(exchange::ask(peers, stats, self.myself.clone(), exchange, to, addr, bytes));
            }
            // The receiver may have timed out.
            Output::SyncReply { bytes, .. } => _ = answers.reply.take().map(|reply| reply.send(bytes)),
            Output::SyncPush { bytes, .. } => _ = answers.push.take().map(|push| push.send(bytes)),
            Output::Sign { kind, seq, bytes } => {
                return Some(Input::Signed { kind, seq, signature: Blob(parts.signer.sign(&bytes)) });
            }
            Output::Event(event) => (parts.events)(event),
            Output::Member { member, state } => {
                match state {
                    MemberState::Alive | MemberState::Suspect => parts.peers.up(&member.name, member.addr),
                    MemberState::Down => parts.peers.down(&member.name),
                }
                let state = if parts.shared.has_left(&member.name) { "left" } else { state.as_str() };
                tracing::info!(node = %member.name, generation = member.generation, state, "member");
            }
            Output::Renewed(identity) => {
                tracing::warn!(generation = identity.generation, renewals = identity.renewals, "rejoined the mesh");
                let before = parts.shared.generation.swap(identity.generation, Ordering::Relaxed);
                if before != identity.generation {
                    (parts.persist)(identity.generation);
                }
            }
            // One check at a time is enough, and the checks stop some time after startup.
            Output::Rival { addr } => _ = parts.rivals.try_send(addr),
            Output::Refused { reason, from } => {
                parts.stats.count_refusal(reason);
                tracing::debug!(%reason, from = from.as_ref().map(NodeName::as_str), "mesh input refused");
            }
        }
        None
    }
}

/// Sends the actor a tick at each of the core's deadlines.
async fn wake(clock: Clock, mut deadline: watch::Receiver<Option<Mono>>, actor: ActorRef<Message>) {
    let one = Arc::new(Semaphore::new(1));
    loop {
        let due = *deadline.borrow_and_update();
        let sleep = async {
            match due {
                Some(due) => tokio::time::sleep_until(clock.instant(due)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = deadline.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = sleep => {
                // One tick at a time: wait until this one is processed.
                let Ok(permit) = Arc::clone(&one).acquire_owned().await else { return };
                if actor.cast(Message::Input(Input::Tick, Some(permit))).is_err() {
                    return;
                }
                let Ok(_dealt_with) = one.acquire().await else { return };
            }
        }
    }
}
