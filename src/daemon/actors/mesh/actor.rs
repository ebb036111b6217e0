//! The gossip actor: it owns the mesh core, and is the only one that steps it.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use seam_cores::mesh::{Input, MemberState, MeshCore, MeshEvent, Output, RecordSigner};
use seam_types::codec::Blob;
use seam_types::core::{Core, Mono};
use seam_types::model::{Generation, NodeName, NodeRecord};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::exchange;
use super::mailbox::Latest;
use super::message::Message;
use super::peers::Peers;
use super::stats::MeshStats;
use super::views::{self, View};
use crate::actors::journal::{TapeOf, Turn};
use crate::clock::Clock;

/// Called with every event, in order, on the mesh's thread. It must not block.
pub type EventSink = Arc<dyn Fn(MeshEvent) + Send + Sync>;

/// State shared by the handle and the actor.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) generation: AtomicU64,
    pub(super) joined: AtomicBool,
    /// See [`Dependencies::is_only_seed`].
    pub(super) is_only_seed: AtomicBool,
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
pub(super) struct Dependencies {
    pub(super) core: MeshCore,
    pub(super) tape: TapeOf<MeshCore>,
    pub(super) clock: Clock,
    pub(super) signer: RecordSigner,
    /// The DER certificate of the signer's key.
    pub(super) certificate: Vec<u8>,
    pub(super) peers: Arc<Peers>,
    pub(super) latest: Arc<Latest>,
    pub(super) shared: Arc<Shared>,
    pub(super) stats: Arc<MeshStats>,
    pub(super) events: EventSink,
    /// Receives addresses at which peers report another process with this node's name.
    pub(super) conflicts: mpsc::Sender<SocketAddr>,
    /// This node has no seeds other than itself.
    pub(super) is_only_seed: bool,
    /// Stores a generation.
    pub(super) persist: Box<dyn Fn(Generation) + Send>,
}

pub(super) struct Gossip;

pub(super) struct State {
    deps: Dependencies,
    myself: ActorRef<Message>,
    deadline: watch::Sender<Option<Mono>>,
    last_exchange: u64,
    /// The last published node record.
    node: Option<NodeRecord>,
}

/// Channels for the exchange messages that one step produces.
#[derive(Default)]
struct ReplyChannels {
    reply: Option<oneshot::Sender<Vec<u8>>>,
    push: Option<oneshot::Sender<Vec<u8>>>,
}

impl Actor for Gossip {
    type Msg = Message;
    type State = State;
    type Arguments = Dependencies;

    async fn pre_start(&self, myself: ActorRef<Message>, deps: Dependencies) -> Result<State, ActorProcessingErr> {
        let deadline = watch::Sender::new(None);
        tokio::spawn(send_ticks(deps.clock, deadline.subscribe(), myself.clone()));
        deps.shared.joined.store(deps.is_only_seed, Ordering::Relaxed);
        deps.shared.is_only_seed.store(deps.is_only_seed, Ordering::Relaxed);
        Ok(State { deps, myself, deadline, last_exchange: 0, node: None })
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            // The permit is released after the input is processed.
            Message::Input(input, _permit) => state.step(input, ReplyChannels::default()),
            Message::SyncAsked { from, bytes, reply, permit: _permit } => {
                state.last_exchange += 1;
                let input = Input::SyncAsked { exchange: state.last_exchange, from, bytes: Blob(bytes) };
                state.step(input, ReplyChannels { reply: Some(reply), push: None });
            }
            Message::SyncReplied { exchange, from, bytes, push } => {
                let input = Input::SyncReplied { exchange, from, bytes: Blob(bytes) };
                state.step(input, ReplyChannels { reply: None, push: Some(push) });
            }
            Message::Publish => {
                for input in state.deps.latest.take() {
                    match input {
                        Input::PublishNode(record) => state.publish_node(record),
                        other => state.step(other, ReplyChannels::default()),
                    }
                }
            }
            Message::Renewed { signer, certificate } => {
                state.deps.signer = *signer;
                state.deps.certificate = certificate;
                if let Some(record) = state.node.take() {
                    state.publish_node(record);
                }
            }
            Message::View(view, _permit) => {
                // Also pick up leave announcements that arrived late. This is done on the `Counts` query because that
                // query runs once a second.
                if matches!(view, View::Counts(_)) {
                    state.share_departures();
                }
                views::respond(&state.deps.core, state.deps.clock.now(), view);
            }
            Message::Leave(done) => {
                for packet in state.deps.core.farewell_packets() {
                    state.execute(packet, &mut ReplyChannels::default());
                }
                state.step(Input::Leave, ReplyChannels::default());
                state.deps.shared.left.store(true, Ordering::Relaxed);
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
        let record = NodeRecord { certificate: self.deps.certificate.clone(), ..record };
        self.node = Some(record.clone());
        self.step(Input::PublishNode(record), ReplyChannels::default());
    }

    fn step(&mut self, input: Input, mut channels: ReplyChannels) {
        let now = self.deps.clock.now();
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut outputs = Vec::new();
            let turn = Turn::begin(&mut self.deps.tape, &self.deps.core, now, &input);
            self.deps.core.step(now, input, &mut outputs);
            turn.end(&outputs);
            if outputs.iter().any(|it| matches!(it, Output::Member { .. } | Output::Event(MeshEvent::Gone { .. }))) {
                self.share_departures();
            }
            for output in outputs {
                inputs.extend(self.execute(output, &mut channels));
            }
        }
        if self.deps.core.live_count() > 0 {
            self.deps.shared.joined.store(true, Ordering::Relaxed);
        }
        let next = self.deps.core.deadline();
        self.deadline.send_if_modified(|deadline| std::mem::replace(deadline, next) != next);
    }

    fn share_departures(&self) {
        let departed = self.deps.core.members_that_left().cloned().collect();
        *self.deps.shared.departed.lock().unwrap_or_else(PoisonError::into_inner) = departed;
    }

    /// Performs one output. If the output asks for a signature, returns the input that gives that signature to the
    /// core.
    fn execute(&mut self, output: Output, channels: &mut ReplyChannels) -> Option<Input> {
        let deps = &self.deps;
        match output {
            Output::Packet { to, addr, bytes } => deps.peers.send(&to, addr, Bytes::from(bytes)),
            Output::SyncAsk { exchange, to, addr, bytes } => {
                let peers = Arc::clone(&deps.peers);
                let stats = Arc::clone(&deps.stats);
                tokio::spawn(exchange::initiate(peers, stats, self.myself.clone(), exchange, to, addr, bytes));
            }
            // The receiver may have timed out.
            Output::SyncReply { bytes, .. } => _ = channels.reply.take().map(|reply| reply.send(bytes)),
            Output::SyncPush { bytes, .. } => _ = channels.push.take().map(|push| push.send(bytes)),
            Output::Sign { kind, seq, bytes } => {
                return Some(Input::Signed { kind, seq, signature: Blob(deps.signer.sign(&bytes)) });
            }
            Output::Event(event) => (deps.events)(event),
            Output::Member { member, state } => {
                match state {
                    MemberState::Alive | MemberState::Suspect => deps.peers.mark_up(&member.name, member.addr),
                    MemberState::Down => deps.peers.mark_down(&member.name),
                }
                let state = if deps.shared.has_left(&member.name) { "left" } else { state.as_str() };
                tracing::info!(node = %member.name, generation = member.generation, state, "member state changed");
            }
            Output::Renewed(identity) => {
                tracing::warn!(generation = identity.generation, renewals = identity.renewals, "rejoined the mesh");
                let before = deps.shared.generation.swap(identity.generation, Ordering::Relaxed);
                if before != identity.generation {
                    (deps.persist)(identity.generation);
                }
            }
            // Drop the report if the channel is full or closed: one check for a name conflict at a time is enough, and
            // the checks run only for a while after startup.
            Output::Rival { addr } => _ = deps.conflicts.try_send(addr),
            Output::Refused { reason, from } => {
                deps.stats.count_refusal(reason);
                tracing::debug!(%reason, from = from.as_ref().map(NodeName::as_str), "mesh input refused");
            }
        }
        None
    }
}

/// Sends the actor a tick at each of the core's deadlines.
async fn send_ticks(clock: Clock, mut deadline: watch::Receiver<Option<Mono>>, actor: ActorRef<Message>) {
    let in_flight = Arc::new(Semaphore::new(1));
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
                let Ok(permit) = Arc::clone(&in_flight).acquire_owned().await else { return };
                if actor.cast(Message::Input(Input::Tick, Some(permit))).is_err() {
                    return;
                }
                let Ok(_processed) = in_flight.acquire().await else { return };
            }
        }
    }
}
