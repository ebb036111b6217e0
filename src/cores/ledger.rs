//! The ledger core: grants leases on a decode host, and is the only authority on its sessions and arena extents. A
//! request needs a lease before its KV cache is sent there.
//!
//! ```text
//!            Ask                    Delivered                 Release (decode engine),
//!                                                              or its report that it is idle
//!  (free) ─────────▶ GRANTED ──────────────────▶ DELIVERED ──────────────────────────▶ (free)
//!                     │   │ Release by its holder, nothing in flight
//!                     │   └───────────────────────────────────────────────────────────▶ (free)
//!                     │ expired · given up · holder down
//!                     ├─ no write can still land ─────────────────────────────────────▶ (free)
//!                     └─ a write may still land ──▶ FENCED ── quiet · fence_max ───────▶ (free)
//! ```
//!
//! If a lease expires while a stream writes into it, the transfer fails. A fenced lease counts as used, and its pages
//! are not reallocated. While one of Seam's own streams still writes, the fence has no time limit and ends only with
//! that stream. Sessions in use are the engine's reported count plus the leases that the report does not include yet.
//!
//! After a crash, the ledger does not know which leases its previous incarnation granted. On [`Input::Recover`] it
//! counts everything as used until its engine reports, or until the longest possible lease and its fence have expired.

mod delivery;
mod ending;
mod engine;
mod headroom;
mod messages;
mod pages;
mod polled;
mod recovery;
mod silence;
mod terms;

use std::collections::{BTreeMap, BTreeSet};

use seam_types::core::{Core, Mono, Now};
use seam_types::model::{
    Generation, Lease, LeaseAsk, LeaseCall, LeaseCallReply, LeaseId, LeaseRefusal, LeaseReply, LoadRecord, NodeName,
};
use serde::{Deserialize, Serialize};

pub use delivery::Landed;
pub use messages::{Arrived, Input, LongestLease, OpenRefusal, Output, Stage};
pub use pages::MAX_EXTENTS;
use pages::Pages;
use recovery::Recovery;
use silence::ReportCadence;
pub use terms::{EngineWord, Settings};

/// One lease as the ledger keeps it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Held {
    /// The grant.
    pub lease: Lease,
    /// The lease request.
    pub ask: LeaseAsk,
    /// The lease's state.
    pub stage: Stage,
    /// The time at which this stage expires, if it does.
    pub until: Option<Mono>,
    /// Whether a stream writes into it.
    open: bool,
    /// The delivery time, in milliseconds since the Unix epoch.
    delivered_ms: u64,
    /// Whether the engine's reported counts include this lease, so that the ledger no longer counts it separately.
    absorbed: bool,
    /// The size and hash of the delivered bytes, if Seam moved them.
    #[serde(default)]
    landed: Option<Landed>,
    /// Whether the engine has listed this lease as adopted in a report.
    #[serde(default)]
    taken_up: bool,
    /// The time since which the engine has reported being idle although this lease was delivered.
    #[serde(default)]
    idle_since: Option<Mono>,
    /// Whether the engine is known to have run this lease's request. That is inferred when, after this lease's
    /// delivery, the engine reports at least as many sessions as there are delivered leases.
    #[serde(default)]
    has_run: bool,
}

/// The ledger: see the [module documentation](self).
///
/// The struct is its own snapshot. Fields that serde skips are derived, and [`restore`](Core::restore) rebuilds them.
/// All others are journaled by name: never rename one, and mark a new one `#[serde(default)]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ledger {
    /// This host's name. `generation` is its incarnation.
    node: NodeName,
    generation: Generation,
    /// The wall time at the monotonic clock's zero, as of the first step: see [`Ledger::steady_time`].
    #[serde(default)]
    epoch_ms: Option<u64>,
    /// The settings in effect.
    settings: Settings,
    /// The engine's latest report.
    engine: EngineWord,
    #[serde(default)]
    polled: polled::PolledSessions,
    /// The engine's reporting pattern.
    #[serde(default)]
    habit: ReportCadence,
    /// The start time that the engine's previous incarnation reported.
    #[serde(default)]
    earlier_started_ms: Option<u64>,
    /// The host takes no new work.
    draining: bool,
    /// Set while the leases of an earlier incarnation are unknown.
    recovery: Option<Recovery>,
    /// The maximum lease duration that the ledger last asked its caller to persist.
    noted: LongestLease,
    /// The number of the next lease.
    next_number: u64,
    /// Every lease that is not free, by its number.
    held: BTreeMap<u64, Held>,
    /// The latest lease that was granted for each lease request. This makes requests idempotent: a repeated request
    /// gets the same lease as long as that lease is in the granted stage, and a new lease afterwards.
    asks: BTreeMap<(NodeName, Generation, u64), u64>,
    /// One entry for each lease that can expire.
    #[serde(skip)]
    deadlines: BTreeSet<(Mono, u64)>,
    /// The free pages.
    #[serde(skip)]
    pages: Pages,
    /// Running sums over `held`, so that a quote need not iterate over the leases.
    #[serde(skip)]
    unabsorbed_sessions: u32,
    #[serde(skip)]
    unabsorbed_bytes: u64,
    #[serde(skip)]
    inbound_bytes: u64,
    /// Counts the inputs, so that every change of headroom has its own revision.
    revision: u64,
    /// The load record last published to the mesh, with its time.
    told: Option<(Mono, LoadRecord)>,
    /// Forces the next publication even if the load is unchanged. Set when a caller got a newer quote than the
    /// published record, or the engine went silent or resumed.
    quoted: bool,
    /// The time of the next publication, if one is pending.
    tell_at: Option<Mono>,
}

impl Core for Ledger {
    type Input = Input;
    type Output = Output;
    type Snapshot = Self;

    fn step(&mut self, now: Now, mut input: Input, out: &mut Vec<Output>) {
        let now = self.steady_time(now, &mut input);
        self.revision += 1;
        self.fire_deadlines(now, out);
        match input {
            Input::Call { key, from, call } => {
                let reply = self.handle_call(now, &from, call, out);
                self.quoted |= matches!(reply, LeaseCallReply::Lease(_));
                out.push(Output::Reply { key, reply });
            }
            Input::Open { key, lease, sender, bytes } => {
                let result = self.open_write(&lease, &sender, bytes);
                out.push(Output::Opened { key, lease, result });
            }
            Input::Delivered { key, lease, bytes, hash } => {
                let result = self.accept_delivery(now, &lease, Landed { bytes, hash }, out);
                out.push(Output::Accepted { key, result });
            }
            Input::Quiet { lease } => self.on_stream_closed(&lease, out),
            Input::EngineRelease { key, lease } => {
                if lease.node == self.node && lease.generation == self.generation {
                    self.polled.end(lease.number);
                }
                let changed = self.release(now, &lease, out);
                out.push(Output::Reply { key, reply: LeaseCallReply::Changed(changed) });
            }
            Input::Engine { key, word } => {
                let changed = self.apply_engine_report(now, word, out);
                out.push(Output::Reply { key, reply: LeaseCallReply::Changed(changed) });
            }
            Input::Drain(on) => self.draining = on,
            Input::Configure(settings) => self.configure(*settings, out),
            Input::Recover(longest) => self.recover(now, longest),
            Input::HolderDown { node, generation } => self.on_holder_down(now, &node, generation, out),
            Input::Tick => {}
            Input::Begun(leases) => leases.iter().for_each(|lease| self.mark_begun(now, lease, out)),
            Input::Read { word, contained } => {
                self.apply_engine_report(now, word, out);
                contained.iter().for_each(|lease| self.free_counted(lease, out));
            }
        }
        self.publish_load(now, out);
    }

    fn deadline(&self) -> Option<Mono> {
        let first = self.deadlines.first().map(|&(at, _)| at);
        first.into_iter().chain(self.tell_at).chain(self.recovered_at()).chain(self.silence_at()).min()
    }

    fn snapshot(&self) -> Self {
        self.clone()
    }

    fn restore(snapshot: Self) -> Self {
        let held = &snapshot.held;
        let arena_bytes = snapshot.settings.arena_bytes.unwrap_or(0);
        let extents = held.values().flat_map(|held| &held.lease.extents);
        let unabsorbed = || held.values().filter(|held| !held.absorbed);
        let granted = held.values().filter(|held| held.stage == Stage::Granted);
        Self {
            deadlines: held.iter().filter_map(|(number, held)| Some((held.until?, *number))).collect(),
            pages: Pages::with_allocated(arena_bytes, extents),
            unabsorbed_sessions: u32::try_from(unabsorbed().count()).unwrap_or(u32::MAX),
            unabsorbed_bytes: unabsorbed().map(|held| held.lease.kv_bytes).sum(),
            inbound_bytes: granted.map(|held| held.lease.kv_bytes).sum(),
            ..snapshot
        }
    }
}

impl Ledger {
    /// Creates an empty ledger for one incarnation of a node.
    #[must_use]
    pub fn new(node: NodeName, generation: Generation, settings: Settings) -> Self {
        Self {
            node,
            generation,
            epoch_ms: None,
            engine: EngineWord::default(),
            polled: polled::PolledSessions::default(),
            habit: ReportCadence::default(),
            earlier_started_ms: None,
            draining: false,
            recovery: None,
            noted: LongestLease::default(),
            next_number: 1,
            held: BTreeMap::new(),
            asks: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            pages: Pages::new(settings.arena_bytes.unwrap_or(0)),
            unabsorbed_sessions: 0,
            unabsorbed_bytes: 0,
            inbound_bytes: 0,
            revision: 0,
            told: None,
            quoted: false,
            tell_at: None,
            settings,
        }
    }

    /// Applies the reloadable settings; the arena, the model and write gating are fixed. A lower limit applies only to
    /// new leases.
    fn configure(&mut self, settings: Settings, out: &mut Vec<Output>) {
        let Settings { max_sessions, soft_fraction, kv_bytes, fence_max_ms, .. } = settings;
        self.settings = Settings { max_sessions, soft_fraction, kv_bytes, fence_max_ms, ..self.settings.clone() };
        if self.noted != LongestLease::default() {
            // A longer fence also applies to existing leases.
            self.persist_longest_lease(0, out);
        }
    }

    /// Returns `now` with its wall time derived from the monotonic clock, so that a jump of the wall clock cannot
    /// affect the comparison of delivery times with engine reports. If `input` is an engine report, also converts the
    /// report's timestamp to the derived time, so that the report keeps its age. A timestamp in the future is replaced
    /// with the present. Such a report would otherwise appear to include leases that the engine has not seen, and would
    /// block later reports.
    fn steady_time(&mut self, now: Now, input: &mut Input) -> Now {
        let passed_ms = now.mono.ms_since(Mono(0));
        let epoch_ms = *self.epoch_ms.get_or_insert(now.wall_ms.saturating_sub(passed_ms));
        let wall_ms = epoch_ms.saturating_add(passed_ms);
        if let Input::Engine { word, .. } | Input::Read { word, .. } = input {
            word.as_of_ms =
                word.as_of_ms.map(|reported_ms| wall_ms.saturating_sub(now.wall_ms.saturating_sub(reported_ms)));
        }
        Now { wall_ms, ..now }
    }

    /// Every lease that is not free, in the order in which they were granted.
    pub fn held(&self) -> impl Iterator<Item = &Held> {
        self.held.values()
    }

    fn handle_call(&mut self, now: Now, from: &NodeName, call: LeaseCall, out: &mut Vec<Output>) -> LeaseCallReply {
        match call {
            LeaseCall::Ask(ask) => LeaseCallReply::Lease(self.handle_lease_request(now, from, ask, out)),
            LeaseCall::Release(lease) => {
                let ours = self.find(&lease).is_some_and(|held| held.ask.holder == *from);
                LeaseCallReply::Changed(ours && self.release(now, &lease, out))
            }
            LeaseCall::GiveUp(lease) => {
                let ours = self.find(&lease).is_some_and(|held| held.ask.holder == *from);
                LeaseCallReply::Changed(ours && self.void(now, lease.number, out))
            }
            LeaseCall::Renew { lease, ttl_ms } => {
                let ours = self.find(&lease).is_some_and(|held| held.ask.holder == *from);
                LeaseCallReply::Changed(ours && self.renew(now, &lease, ttl_ms, out))
            }
        }
    }

    fn handle_lease_request(&mut self, now: Now, from: &NodeName, ask: LeaseAsk, out: &mut Vec<Output>) -> LeaseReply {
        if ask.holder != *from {
            return LeaseReply::Refused { refusal: LeaseRefusal::NotHolder, quote: None };
        }
        let key = (ask.holder.clone(), ask.holder_generation, ask.ask);
        if let Some(held) = self.asks.get(&key).and_then(|number| self.held.get(number))
            && held.stage == Stage::Granted
        {
            return LeaseReply::Granted { lease: held.lease.clone(), quote: self.quote() };
        }
        match self.grant(now, ask, out) {
            Ok(lease) => LeaseReply::Granted { lease, quote: self.quote() },
            Err(refusal) => LeaseReply::Refused { refusal, quote: Some(self.quote()) },
        }
    }

    fn grant(&mut self, now: Now, ask: LeaseAsk, out: &mut Vec<Output>) -> Result<Lease, LeaseRefusal> {
        if self.draining {
            return Err(LeaseRefusal::Draining);
        }
        if self.recovery.is_some() {
            return Err(LeaseRefusal::Recovering);
        }
        if let (Some(ours), Some(theirs)) = (&self.settings.model, &ask.model)
            && ours != theirs
        {
            return Err(LeaseRefusal::Model);
        }
        if ask.kv_bytes == 0 || ask.kv_bytes > self.kv_bytes_total() {
            return Err(LeaseRefusal::Size);
        }
        if self.used_sessions() >= self.max_sessions() {
            return Err(LeaseRefusal::Sessions);
        }
        if ask.kv_bytes > self.kv_bytes_free() {
            return Err(LeaseRefusal::KvBytes);
        }
        if self.held.len() >= self.settings.max_leases {
            return Err(LeaseRefusal::Overloaded);
        }
        let extents = match self.settings.arena_bytes {
            Some(_) => self.pages.allocate(ask.kv_bytes).ok_or(LeaseRefusal::KvBytes)?,
            None => Vec::new(),
        };
        let number = self.next_number;
        self.next_number += 1;
        let ttl_ms = ask.ttl_ms.clamp(1, self.settings.max_ttl_ms);
        let id = LeaseId { node: self.node.clone(), generation: self.generation, number };
        let lease = Lease { id: id.clone(), kv_bytes: ask.kv_bytes, extents, ttl_ms };
        self.persist_longest_lease(ttl_ms, out);
        let until = now.mono.plus_ms(ttl_ms);
        self.asks.insert((ask.holder.clone(), ask.holder_generation, ask.ask), number);
        self.deadlines.insert((until, number));
        self.unabsorbed_sessions += 1;
        self.unabsorbed_bytes += lease.kv_bytes;
        self.inbound_bytes += lease.kv_bytes;
        let held = Held {
            lease: lease.clone(),
            ask,
            stage: Stage::Granted,
            until: Some(until),
            open: false,
            delivered_ms: 0,
            absorbed: false,
            landed: None,
            taken_up: false,
            idle_since: None,
            has_run: false,
        };
        self.held.insert(number, held);
        out.push(Output::Staged { lease: id, from: None, to: Some(Stage::Granted) });
        Ok(lease)
    }

    /// Finds a lease, if this incarnation granted it.
    fn find(&self, lease: &LeaseId) -> Option<&Held> {
        let ours = lease.node == self.node && lease.generation == self.generation;
        if ours { self.held.get(&lease.number) } else { None }
    }

    fn renew(&mut self, now: Now, lease: &LeaseId, ttl_ms: u64, out: &mut Vec<Output>) -> bool {
        let ttl_ms = ttl_ms.clamp(1, self.settings.max_ttl_ms);
        let Some(held) = self.held.get_mut(&lease.number) else { return false };
        match held.stage {
            Stage::Granted => {
                let until = now.mono.plus_ms(ttl_ms);
                if let Some(old) = held.until.replace(until) {
                    self.deadlines.remove(&(old, lease.number));
                }
                self.deadlines.insert((until, lease.number));
                self.persist_longest_lease(ttl_ms, out);
                true
            }
            Stage::Delivered | Stage::Fenced => false,
        }
    }
}

#[cfg(test)]
mod tests;
