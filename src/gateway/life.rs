//! The life of one request: what is tried next, and what follows from how it went.
//!
//! ```text
//!            short, cannot be split                     ┌──── no engine is free: WAIT ◀──┐
//! (begun) ───────────────────────────────────────────▶ ALONE ─────────────────────────────┤
//!    │                        no prefill host, no path ▲  │ failed before its first byte  │
//!    ├─ a decode host has room ─▶ PREFILL ─────────────┤  └─▶ another one ────────────────┘
//!    │                            ▲   │ computed, and placed
//!    └─ all are full ─▶ PLACE ────┘   ▼
//!                                   DECODE ── failed before its first byte ─▶ anew, elsewhere
//! ```
//!
//! Where both legs go at once, PLACE always comes first, and TOGETHER stands for PREFILL and DECODE.
//!
//! What a prefill engine hands over is used once, at once: every other try begins with a new prompt. How many
//! requests may begin anew is bounded for all together; whoever is beyond that waits its turn.

mod failing;
mod steps;
mod together;
mod waiting;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::ask::{Ask, Parts};
use super::class::Class;
use super::fleet::{Chosen, Fleet, NoHost, Ticket};
use super::record::{Try, Way, Why};
use crate::core::Mono;
use crate::model::NodeName;
pub use steps::{Failure, NoPlace, Place, Refusal, Step, Told};
pub use waiting::LINE_FULL;

/// Tries that are remembered: one that waits for room may have many.
const MAX_TRIES: usize = 8;
/// A request that no engine may serve alone asks so often again for a place that should be there: a decode host that
/// was late once, or is full by a reading of half a second ago, is no reason to refuse it.
const MAX_UNPLACED: u32 = 30;
/// And so long after the last time at most, in milliseconds.
const UNPLACED_MS: u64 = 50;
/// What a client that was sent away should wait, in seconds.
const RETRY_AFTER_S: u64 = 5;

const NO_PAIR: &str = "no decode engine is up that fits a prefill engine (see `seamctl status` of the gateway)";

/// The gateway's part of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Whether a decode engine may compute a prompt itself.
    pub local: bool,
    /// It computes shorter ones in any case, in tokens.
    pub local_below_tokens: u64,
    /// How long a request waits for room, in milliseconds.
    pub wait_ms: u64,
}

impl Rules {
    /// Whether a request for several answers is served in its parts, rather than by one engine.
    #[must_use]
    pub fn takes_apart(&self, fleet: &Fleet, ask: &Ask, parts: &Parts) -> bool {
        let is_worth = parts.longest >= self.local_below_tokens && !parts.is_pointless && fleet.can_split(ask);
        is_worth || !self.may_be_alone(fleet, ask)
    }

    /// Whether one engine may serve all of a request.
    fn may_be_alone(&self, fleet: &Fleet, ask: &Ask) -> bool {
        (self.local || ask.route.is_whole()) && !fleet.needs_pair(ask)
    }
}

/// One request on its way.
#[derive(Clone, Debug)]
pub struct Life {
    ask: Arc<Ask>,
    rules: Rules,
    name: String,
    stage: Stage,
    tries: Vec<Try>,
    why: Option<Why>,
    /// Hosts that failed it, as the one that computes and as the one that answers.
    failed: [BTreeSet<NodeName>; 2],
    /// Pairs that failed it, where either host may be at fault.
    failed_pairs: Vec<(NodeName, NodeName)>,
    failures: u32,
    /// How often in a row it got no place, though not all are full.
    unplaced: u32,
    class: Class,
    ticket: Ticket,
    waits_since: Option<Mono>,
    /// When its answer has to have begun.
    deadline: Option<Mono>,
    /// The engine that does all of it has begun to answer.
    is_computed: bool,
    /// How many tries there were.
    number: u32,
}

#[derive(Clone, Debug)]
enum Stage {
    Begun,
    Waiting(Again),
    Placing(Chosen),
    /// And since when.
    Computing(Chosen, Option<Place>, Mono),
    Decoding {
        prefill: Chosen,
        node: NodeName,
    },
    /// Both legs are under way.
    Together {
        prefill: Chosen,
        node: NodeName,
        since: Mono,
    },
    Alone(Chosen),
    Over,
}

/// What is tried once a wait is over.
#[derive(Clone, Copy, Debug)]
enum Again {
    /// There may be room.
    Room { split: bool },
    /// An engine had failed it.
    Retry { split: bool },
}

impl Life {
    /// A request that has come; `name` is its own among all requests of all gateways.
    #[must_use]
    pub fn new(ask: Arc<Ask>, rules: Rules, name: String) -> Self {
        Self {
            ask,
            rules,
            name,
            stage: Stage::Begun,
            // Most have one, and hold it for as long as their answer lasts.
            tries: Vec::with_capacity(1),
            why: None,
            failed: Default::default(),
            failed_pairs: Vec::new(),
            failures: 0,
            unplaced: 0,
            class: Class::FIRST,
            ticket: Ticket::default(),
            waits_since: None,
            deadline: None,
            is_computed: false,
            number: 0,
        }
    }

    /// The same of this class, and of no use unless its answer begins by `deadline`.
    #[must_use]
    pub fn within(self, class: Class, deadline: Option<Mono>) -> Self {
        Self { class, deadline, ..self }
    }

    /// What it asks for.
    #[must_use]
    pub fn ask(&self) -> &Arc<Ask> {
        &self.ask
    }

    /// What engines and agents call the try that is under way.
    #[must_use]
    pub fn try_name(&self) -> &str {
        self.tries.last().map_or("", |this| &this.name)
    }

    /// Every try so far.
    #[must_use]
    pub fn tries(&self) -> &[Try] {
        &self.tries
    }

    /// The KV bytes that it needs on a decode host, and the decode hosts that cannot go on from `prefill`.
    #[must_use]
    pub fn demand(&self, now: Mono, fleet: &Fleet, prefill: &NodeName) -> (u64, Vec<NodeName>) {
        (fleet.kv_bytes(&self.ask), fleet.unfit(now, &self.ask, prefill, &self.passed_from(prefill)))
    }

    /// How it is being answered, and why it is not split.
    #[must_use]
    pub fn way(&self) -> (Way, Option<Why>) {
        match self.why {
            _ if self.ask.route.is_whole() => (Way::Whole, None),
            None => (Way::Split, None),
            why => (Way::Local, why),
        }
    }

    /// The first step.
    pub fn begin(&mut self, now: Mono, fleet: &mut Fleet) -> Step {
        fleet.came(now);
        if !fleet.knows(&self.ask) {
            return self.unknown(now, fleet);
        }
        self.ticket = fleet.lines.ticket(self.ask.model.clone(), self.class.urgency);
        let is_short = self.ask.tokens < self.rules.local_below_tokens && self.rules.may_be_alone(fleet, &self.ask);
        self.why = self.ask.whole.map(|_| Why::CannotSplit).or(is_short.then_some(Why::Short));
        self.again(now, fleet, Again::Room { split: self.why.is_none() })
    }

    /// The step after one that went like this.
    pub fn next(&mut self, now: Mono, fleet: &mut Fleet, told: Told) -> Step {
        match (std::mem::replace(&mut self.stage, Stage::Over), told) {
            (Stage::Placing(prefill), Told::Placed(placed)) => match self.place(now, fleet, &prefill, placed) {
                Ok(place) => self.compute(now, fleet, prefill, Some(place)),
                Err(why) => {
                    fleet.computed(&prefill);
                    self.no_place(now, fleet, why)
                }
            },
            (Stage::Computing(prefill, known, since), Told::Computed(leg, asked)) => {
                fleet.computed(&prefill);
                if let Err(failure) = leg {
                    return self.fail(now, fleet, &prefill.node, None, &failure, true);
                }
                fleet.worked(&prefill.node, None);
                fleet.took(now, &prefill, since);
                if let Some(refusal) = self.too_late(now, 0) {
                    return refusal;
                }
                let placed = known.map(Ok).or(asked).unwrap_or(Err(NoPlace::Silent));
                match self.place(now, fleet, &prefill, placed) {
                    Ok(place) => self.decode(now, fleet, prefill, place),
                    Err(why) => self.no_place(now, fleet, why),
                }
            }
            (Stage::Decoding { prefill, node }, Told::Failed(failure)) => {
                fleet.answered(&node, false);
                if let Some(host) = self.instead(now, fleet, &prefill, &node, &failure) {
                    let place = Place { node: host.node, lease: None, decision: None, why: host.why };
                    return self.decode(now, fleet, prefill, place);
                }
                self.fail(now, fleet, &node, Some(&prefill.node), &failure, true)
            }
            (Stage::Together { prefill, node, .. }, Told::Computed(Err(failure), _)) => {
                together::failed(now, fleet, &prefill, &node, &failure);
                self.fail(now, fleet, &prefill.node, None, &failure, true)
            }
            (Stage::Together { prefill, node, .. }, Told::Failed(failure)) => {
                together::failed(now, fleet, &prefill, &node, &failure);
                self.fail(now, fleet, &node, Some(&prefill.node), &failure, true)
            }
            (Stage::Alone(host), Told::Failed(failure)) => {
                fleet.answered(&host.node, self.is_long());
                self.fail(now, fleet, &host.node, None, &failure, false)
            }
            (Stage::Alone(host), Told::NoRoom(why)) => {
                fleet.answered(&host.node, self.is_long());
                // The next look is for another one.
                fleet.has_no_room(now, &host.node);
                self.note(|this| this.failed = Some(why));
                self.elsewhere(now, fleet, Again::Room { split: false })
            }
            (Stage::Waiting(again), Told::Waited) => {
                fleet.lines.leave(&self.ticket);
                let is_far_back = self.class.leaves > 0.0 && fleet.lines.is_far_back(&self.ticket);
                if is_far_back || matches!(again, Again::Room { split: true }) && fleet.is_full(now, &self.ask) {
                    return self.wait(now, fleet, again, None);
                }
                self.again(now, fleet, again)
            }
            // Whoever tells something else has lost count: nothing it says can be relied on.
            (stage, told) => {
                self.stage = stage;
                self.leave(fleet);
                self.refuse(500, "gateway_error", format!("the gateway lost its place: {told:?}"), None)
            }
        }
    }

    /// The first bytes of an answer are there.
    pub fn answered(&mut self, fleet: &mut Fleet) {
        let is_long = self.is_long();
        match &self.stage {
            Stage::Decoding { prefill, node } => fleet.worked(node, Some(&prefill.node)),
            Stage::Alone(host) => {
                fleet.worked(&host.node, None);
                if is_long && !std::mem::replace(&mut self.is_computed, true) {
                    fleet.long_is_computed(&host.node);
                }
            }
            Stage::Begun
            | Stage::Waiting(_)
            | Stage::Placing(_)
            | Stage::Computing(..)
            | Stage::Together { .. }
            | Stage::Over => {}
        }
    }

    /// Its answer will take a while, and no other engine is tried: it lets go of what it asked.
    pub fn forget_prompt(&mut self) {
        self.ask = Arc::new(self.ask.hollow());
    }

    /// Who gives the answer.
    #[must_use]
    pub fn answers(&self) -> Option<&NodeName> {
        match &self.stage {
            Stage::Decoding { node, .. } => Some(node),
            Stage::Alone(host) => Some(&host.node),
            Stage::Begun
            | Stage::Waiting(_)
            | Stage::Placing(_)
            | Stage::Computing(..)
            | Stage::Together { .. }
            | Stage::Over => None,
        }
    }

    /// It is over, however: nothing counts for it any more. To be called once, at the end of its answer too.
    pub fn leave(&mut self, fleet: &mut Fleet) {
        match std::mem::replace(&mut self.stage, Stage::Over) {
            Stage::Begun | Stage::Over => {}
            Stage::Waiting(_) => fleet.lines.leave(&self.ticket),
            Stage::Placing(prefill) | Stage::Computing(prefill, ..) => fleet.computed(&prefill),
            Stage::Together { prefill, node, .. } => together::ended(fleet, &prefill, &node),
            Stage::Decoding { node, .. } => fleet.answered(&node, false),
            Stage::Alone(host) => fleet.answered(&host.node, self.is_long() && !self.is_computed),
        }
    }

    /// Prefill and decode on two hosts.
    fn split(&mut self, now: Mono, fleet: &mut Fleet) -> Step {
        if fleet.fetches_nothing(&self.ask) {
            return self.alone(now, fleet, Why::NoPath);
        }
        let is_full = fleet.is_full(now, &self.ask);
        let mut passed = self.failed[0].clone();
        if self.failures + self.unplaced > 0 {
            passed.extend(fleet.cut_off(now, &self.ask, |prefill, decode| self.passed_from(prefill).contains(decode)));
        }
        let prefill = match fleet.prefill(now, &self.ask, &passed) {
            Ok(prefill) => prefill,
            Err(NoHost::Busy) => return self.wait(now, fleet, Again::Room { split: true }, None),
            Err(NoHost::None) => return self.alone(now, fleet, Why::NoPrefill),
        };
        self.why = None;
        self.try_anew();
        self.note(|this| (this.prefill, this.prefill_why) = (Some(prefill.node.clone()), prefill.why.clone()));
        if !prefill.has_agent {
            return match self.place(now, fleet, &prefill, Err(NoPlace::Silent)) {
                Ok(place) => self.compute(now, fleet, prefill, Some(place)),
                Err(why) => {
                    fleet.computed(&prefill);
                    self.no_place(now, fleet, why)
                }
            };
        }
        if is_full || self.unplaced > 0 || prefill.connector.is_together() {
            // Nobody computes what cannot be taken.
            self.stage = Stage::Placing(prefill.clone());
            return Step::Place { prefill };
        }
        self.compute(now, fleet, prefill, None)
    }

    fn compute(&mut self, now: Mono, fleet: &mut Fleet, prefill: Chosen, mut place: Option<Place>) -> Step {
        if let Some(place) = place.take_if(|_| prefill.connector.is_together()) {
            return self.decode(now, fleet, prefill, place);
        }
        let is_placed = place.is_some();
        self.stage = Stage::Computing(prefill.clone(), place, now);
        Step::Prefill { prefill, is_placed }
    }

    /// The place that was named; where none was since an agent is gone, the gateway chooses by load alone.
    fn place(
        &self,
        now: Mono,
        fleet: &mut Fleet,
        prefill: &Chosen,
        placed: Result<Place, NoPlace>,
    ) -> Result<Place, String> {
        let why = match placed {
            Ok(place) => return Ok(place),
            Err(why) => why,
        };
        let (only_left, words) = match why {
            NoPlace::Refused(words) => (true, words),
            NoPlace::Silent => {
                if prefill.has_agent {
                    fleet.is_silent(now, &prefill.node);
                }
                (false, format!("the agent of {} does not answer", prefill.node))
            }
        };
        let host = fleet
            .decode(now, &self.ask, &prefill.node, &self.passed_from(&prefill.node), only_left)
            .ok_or_else(|| words.clone())?;
        Ok(Place { node: host.node, lease: None, decision: None, why: format!("{words}; {}", host.why) })
    }

    fn decode(&mut self, now: Mono, fleet: &mut Fleet, mut prefill: Chosen, mut place: Place) -> Step {
        if !fleet.still_serves(&place.node)
            && let Some(host) = fleet.decode(now, &self.ask, &prefill.node, &self.passed_from(&prefill.node), false)
        {
            let why = format!("{} was decided on, and is not up any more; {}", place.node, host.why);
            place = Place { node: host.node, lease: None, decision: place.decision, why };
        }
        let Some(url) = fleet.url(&place.node).map(str::to_owned) else {
            if prefill.connector.is_together() {
                fleet.computed(&prefill);
            }
            let why = format!("{} was decided on, and has no engine that is known here", place.node);
            return self.no_path(now, fleet, why);
        };
        self.note(|this| {
            (this.decode, this.decode_why) = (Some(place.node.clone()), place.why.clone());
            (this.decision, this.lease) = (place.decision.clone(), place.lease.clone());
        });
        fleet.answers(now, &place.node, &prefill.node);
        if prefill.connector.is_together() {
            fleet.has_come(&mut prefill);
            self.stage = Stage::Together { prefill: prefill.clone(), node: place.node.clone(), since: now };
            return Step::Together { prefill, place, url };
        }
        self.stage = Stage::Decoding { prefill: prefill.clone(), node: place.node.clone() };
        Step::Decode { prefill, place, url }
    }

    /// Nobody can take the KV: because all are full, which passes, or because no path leads to them.
    fn no_place(&mut self, now: Mono, fleet: &mut Fleet, why: String) -> Step {
        self.unplaced = if fleet.is_full(now, &self.ask) { 0 } else { self.unplaced + 1 };
        if self.unplaced > if self.rules.may_be_alone(fleet, &self.ask) { 0 } else { MAX_UNPLACED } {
            return self.no_path(now, fleet, why);
        }
        self.note(|this| this.failed = Some(why));
        let turn = (self.unplaced > 0).then(|| now.plus_ms(UNPLACED_MS));
        self.wait(now, fleet, Again::Room { split: true }, turn)
    }

    fn no_path(&mut self, now: Mono, fleet: &mut Fleet, why: String) -> Step {
        self.note(|this| this.failed = Some(why));
        self.alone(now, fleet, Why::NoPath)
    }

    /// One engine for all of it.
    fn alone(&mut self, now: Mono, fleet: &mut Fleet, why: Why) -> Step {
        self.why = Some(why);
        if !self.rules.may_be_alone(fleet, &self.ask) {
            return if why == Why::Short { self.split(now, fleet) } else { self.not_alone(fleet, why) };
        }
        let host = match fleet.alone(now, &self.ask, self.is_long(), &self.failed[1]) {
            Ok(host) => host,
            // Engines that serve only in pairs may have room.
            Err(_) if why == Why::Short && fleet.has_rooms(&self.ask) => {
                return self.again(now, fleet, Again::Room { split: true });
            }
            Err(NoHost::Busy) => return self.wait(now, fleet, Again::Room { split: false }, None),
            Err(NoHost::None) => return self.nobody(fleet),
        };
        self.try_anew();
        let asked = self.ask.whole;
        let has_no_pair = why == Why::NoPath && fleet.fetches_nothing(&self.ask);
        self.note(|this| {
            this.prefill_why = match why {
                Why::Short => "the prompt is short".to_owned(),
                Why::NoPrefill => "no prefill engine can compute it".to_owned(),
                Why::NoPath if has_no_pair => NO_PAIR.to_owned(),
                Why::NoPath => "no path has room for it".to_owned(),
                Why::CannotSplit => asked.unwrap_or("it cannot be split").to_owned(),
            };
            (this.decode, this.decode_why) = (Some(host.node.clone()), host.why.clone());
        });
        self.stage = Stage::Alone(host.clone());
        Step::Alone { host }
    }

    fn refuse(&mut self, status: u16, code: &'static str, message: String, retry_after_s: Option<u64>) -> Step {
        self.stage = Stage::Over;
        Step::Refuse(Refusal { status, code, message, retry_after_s })
    }

    fn is_long(&self) -> bool {
        !self.ask.route.is_whole() && self.ask.tokens >= self.rules.local_below_tokens
    }

    fn try_anew(&mut self) {
        self.number += 1;
        if self.tries.len() >= MAX_TRIES {
            // The first says how it began, the last how it went on.
            self.tries.remove(1);
        }
        let name = [&self.name, ".", &self.number.to_string()].concat();
        self.tries.push(Try { name, ..Try::default() });
    }

    fn note(&mut self, change: impl FnOnce(&mut Try)) {
        if let Some(this) = self.tries.last_mut() {
            change(this);
        }
    }
}

#[cfg(test)]
mod tests;
