//! Feeds `seam_cores::host` the core outputs and external events in one incarnation's journal, and checks that the inputs it
//! derives for the other cores match the recorded ones.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::health::{self, HealthCore, SampleKind};
use seam_cores::host::directory::Directory;
use seam_cores::host::headroom::Headroom;
use seam_cores::host::lease_calls::Call;
use seam_cores::host::policy_steps::policy_said;
use seam_cores::host::reports::Reports;
use seam_cores::host::transfers::Next;
use seam_cores::host::{Heard, Step, Told};
use seam_cores::ledger::{self, Ledger};
use seam_cores::mesh::{self, MeshCore, Output};
use seam_cores::policy::{self, Policy};
use seam_journal::{Entry, Input, Snapshot};
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{HostRecord, LeaseCall, NodeName, NodeRecord, Role};

/// A message that has not reached its core after this many milliseconds counts as lost.
const LATE_MS: u64 = 5_000;

/// The component that sends an input to a core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sender {
    Directory,
    Reports,
    Headroom,
    /// Each call, attempt and probe is a sender of its own.
    Calls,
    Attempts,
    Probes,
}

/// The replay state of one incarnation.
struct Incarnation {
    node: NodeName,
    health: Option<HealthCore>,
    policy: Option<Policy>,
    ledger: Option<Ledger>,
    mesh: Option<MeshCore>,
    reports: Reports,
    headroom: Headroom,
    directory: Directory,
    /// Inputs that were sent to a core and have not reached it yet.
    in_flight: Vec<(Mono, Sender, Told)>,
}

/// The findings for one incarnation.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// The number of messages between cores, by sender.
    pub(crate) told: BTreeMap<Sender, u64>,
    /// The kinds of inputs of each core.
    pub(crate) inputs: BTreeSet<String>,
}

/// Replays one incarnation from its start.
pub(crate) fn check_wiring(node: &NodeName, generation: u64, entries: &[Entry]) -> Found {
    let own = own_record(node, entries);
    let sends = own.roles.iter().any(|role| matches!(role, Role::Prefill | Role::Router));
    let rails = if sends { own.rails.clone() } else { Vec::new() };
    let grants = entries.iter().any(|entry| matches!(entry, Entry::Snapshot(Snapshot::Ledger(_))));
    let mut incarnation = Incarnation {
        node: node.clone(),
        health: None,
        policy: None,
        ledger: None,
        mesh: None,
        reports: Reports::default(),
        headroom: Headroom::new(node.clone(), generation, initial_host_record(entries)),
        directory: Directory::new(node.clone(), rails, grants),
        in_flight: Vec::new(),
    };
    let (mut found, mut end) = (Found::default(), Mono::default());
    for entry in entries {
        end = entry.now().map_or(end, |now| now.mono);
        match entry {
            Entry::Snapshot(snapshot) => incarnation.restore(snapshot.clone()),
            Entry::Turn(turn) => {
                found.inputs.insert(kind(&turn.input));
                incarnation.replay_step(turn.now, &turn.input, &mut found);
            }
            Entry::Heard(heard, now) => incarnation.replay_event(*now, heard.clone()),
            Entry::Closed(_) => {}
            Entry::Gap(_) | Entry::Panicked(..) | Entry::Unknown(_) => panic!("{entry:?}"),
        }
    }
    let lost = |(at, _, told): &&(Mono, Sender, Told)| end.ms_since(*at) > LATE_MS && !is_published(told);
    assert_eq!(incarnation.in_flight.iter().find(lost), None, "{node}: an input never reached its core");
    found
}

/// Whether an input publishes a record, in which case a later one may supersede it.
fn is_published(told: &Told) -> bool {
    matches!(told, Told::Mesh(_))
}

fn kind(input: &Input) -> String {
    let text = match input {
        Input::Health(input) => format!("health {input:?}"),
        Input::Policy(input) => format!("policy {input:?}"),
        Input::Ledger(input) => format!("ledger {input:?}"),
        Input::Mesh(input) => format!("mesh {input:?}"),
    };
    text.split(['(', '{']).next().unwrap().trim().to_owned()
}

fn own_record<'e>(node: &NodeName, entries: &'e [Entry]) -> &'e NodeRecord {
    let own = entries.iter().find_map(|entry| match entry {
        Entry::Turn(turn) => match &turn.input {
            Input::Policy(policy::Input::Peer { record, .. }) if record.node == *node => Some(&**record),
            _ => None,
        },
        _ => None,
    });
    own.unwrap_or_else(|| panic!("{node}: the policy core never received the node's own record"))
}

/// The host record that the host published at start.
fn initial_host_record(entries: &[Entry]) -> HostRecord {
    let published = entries.iter().find_map(|entry| match entry {
        Entry::Turn(turn) => match &turn.input {
            Input::Mesh(mesh::Input::PublishHost(record)) => Some(record.clone()),
            _ => None,
        },
        _ => None,
    });
    HostRecord { recovering: false, ..published.unwrap_or_default() }
}

impl Incarnation {
    fn restore(&mut self, snapshot: Snapshot) {
        match snapshot {
            Snapshot::Health(snapshot) => _ = self.health.get_or_insert_with(|| Core::restore(*snapshot)),
            Snapshot::Policy(snapshot) => _ = self.policy.get_or_insert_with(|| Core::restore(*snapshot)),
            Snapshot::Ledger(snapshot) => _ = self.ledger.get_or_insert_with(|| Core::restore(*snapshot)),
            Snapshot::Mesh(snapshot) => _ = self.mesh.get_or_insert_with(|| Core::restore(*snapshot)),
            Snapshot::MeshRunning => {}
        }
    }

    /// Replays one step of a core, and queues the inputs that its outputs cause.
    fn replay_step(&mut self, now: Now, input: &Input, found: &mut Found) {
        let mut steps = Vec::new();
        match input.clone() {
            Input::Health(input) => {
                self.match_input(Told::Health(input.clone()), found);
                let core = self.health.as_mut().unwrap();
                for output in step(core, now, input) {
                    self.reports.health_said(core, now, output, &mut steps);
                }
            }
            Input::Policy(input) => {
                self.match_input(Told::Policy(input.clone()), found);
                let core = self.policy.as_mut().unwrap();
                step(core, now, input).into_iter().for_each(|output| policy_said(output, &mut steps));
            }
            Input::Ledger(input) => {
                self.match_input(Told::Ledger(input.clone()), found);
                let core = self.ledger.as_mut().unwrap();
                for output in step(core, now, input) {
                    self.headroom.ledger_said(core, output, &mut steps);
                }
            }
            Input::Mesh(input) => {
                self.match_input(Told::Mesh(input.clone()), found);
                for output in step(self.mesh.as_mut().unwrap(), now, input) {
                    if let Output::Event(event) = output {
                        self.directory.mesh_said(event, &mut steps);
                    }
                }
            }
        }
        for step in steps {
            let told = match step {
                Step::Tell(told) => Some(told),
                Step::Offer(input) => Some(Told::Policy(input)),
                _ => None,
            };
            if let Some(told) = told {
                let sender = self.sender(&told).unwrap_or_else(|| panic!("no component is known to send {told:?}"));
                self.in_flight.push((now.mono, sender, told));
            }
        }
    }

    fn replay_event(&mut self, now: Now, heard: Heard) {
        let mut enqueue = |sender, told| self.in_flight.push((now.mono, sender, told));
        let sample = |sample| Told::Health(health::Input::Sample(sample));
        match heard {
            Heard::Called { node, call: LeaseCall::Ask(ask), reply } => {
                let told = Call::ask(node, ask, 0).answered(reply).told();
                enqueue(Sender::Calls, Told::Policy(told.unwrap()));
            }
            Heard::Called { .. } => {}
            Heard::Tried(tried) => {
                tried.sample().into_iter().for_each(|said| enqueue(Sender::Attempts, sample(said)));
                let told = match tried.next() {
                    Next::Over(told) => told,
                    Next::Again { lease, detail } => policy::Input::TransferFailed { key: 0, lease, detail },
                };
                enqueue(Sender::Attempts, Told::Policy(told));
            }
            Heard::Probed(probed) => {
                probed.sample().into_iter().for_each(|said| enqueue(Sender::Probes, sample(said)));
            }
            Heard::Missed(count) => panic!("{count} events are missing from the journal"),
        }
    }

    /// The component that sends such an input; `None` if it comes from outside.
    fn sender(&self, told: &Told) -> Option<Sender> {
        use policy::Input as P;
        let sender_for = |node: &NodeName| if *node == self.node { Sender::Headroom } else { Sender::Directory };
        match told {
            Told::Policy(P::Peer { record, .. }) => (record.node != self.node).then_some(Sender::Directory),
            Told::Policy(P::PeerGone { .. } | P::Paths { .. }) => Some(Sender::Directory),
            Told::Policy(P::Load { node, .. } | P::Host { node, .. }) => Some(sender_for(node)),
            Told::Policy(P::Report(_)) => Some(Sender::Reports),
            Told::Policy(P::LeaseAnswer { .. }) => Some(Sender::Calls),
            Told::Policy(P::TransferFailed { .. } | P::TransferEnded { .. }) => Some(Sender::Attempts),
            Told::Health(health::Input::PathUp(_) | health::Input::PathGone(_)) => Some(Sender::Directory),
            Told::Health(health::Input::Sample(sample)) => match sample.kind {
                SampleKind::Probe | SampleKind::Bulk => Some(Sender::Probes),
                SampleKind::Transfer => Some(Sender::Attempts),
                SampleKind::Reported => None,
            },
            Told::Ledger(ledger::Input::HolderDown { .. }) => Some(Sender::Directory),
            Told::Mesh(mesh::Input::PublishPaths(_)) => Some(Sender::Reports),
            Told::Mesh(mesh::Input::PublishLoad(_)) => Some(Sender::Headroom),
            Told::Mesh(mesh::Input::PublishHost(_)) => self.ledger.is_some().then_some(Sender::Headroom),
            Told::Policy(_) | Told::Health(_) | Told::Ledger(_) | Told::Mesh(_) => None,
        }
    }

    /// Matches a recorded input with the pending ones from its sender, and checks their order.
    fn match_input(&mut self, mut told: Told, found: &mut Found) {
        let Some(sender) = self.sender(&told) else { return };
        if let Told::Policy(policy::Input::TransferFailed { key, .. }) = &mut told {
            *key = 0;
        }
        let same_channel = |(_, from, other): &(Mono, Sender, Told)| {
            *from == sender
                && std::mem::discriminant(other) == std::mem::discriminant(&told)
                && (!is_published(other) || as_published(other) == as_published(&told))
        };
        let waiting: Vec<usize> =
            (0..self.in_flight.len()).filter(|&index| same_channel(&self.in_flight[index])).collect();
        let position = waiting.iter().position(|&index| self.in_flight[index].2 == told);
        let Some(position) = position else {
            let next: Vec<_> = waiting.iter().take(2).map(|&index| &self.in_flight[index].2).collect();
            panic!("{} received an input that was never sent: {told:?}; pending from {sender:?}: {next:?}", self.node);
        };
        let is_unordered = matches!(sender, Sender::Calls | Sender::Attempts | Sender::Probes);
        assert!(
            position == 0 || is_unordered || is_published(&told),
            "{} received {told:?} ahead of an input that was sent earlier",
            self.node
        );
        // Superseded publications are never delivered.
        let first = if is_published(&told) { 0 } else { position };
        waiting[first..=position].iter().rev().for_each(|&index| _ = self.in_flight.remove(index));
        *found.told.entry(sender).or_default() += 1;
    }
}

fn as_published(told: &Told) -> Option<std::mem::Discriminant<mesh::Input>> {
    match told {
        Told::Mesh(input) => Some(std::mem::discriminant(input)),
        Told::Health(_) | Told::Policy(_) | Told::Ledger(_) => None,
    }
}

fn step<C: Core>(core: &mut C, now: Now, input: C::Input) -> Vec<C::Output> {
    let mut out = Vec::new();
    core.step(now, input, &mut out);
    out
}
