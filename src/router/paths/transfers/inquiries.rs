//! Identifies the responsible sender when a decode rank has counted failed or slow reads while several senders were
//! using it.
//!
//! During an *inquiry*, the senders take turns to have the rank to themselves. The current sender gets test transfers,
//! and the paths of the other senders get a penalty, so the next polls reflect that one sender. An inquiry stores no
//! health state. It only produces conclusive observations, which go to the estimates like any others.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::Context;
use crate::engines::{EndpointId, EngineId};
use crate::paths::estimates::{Estimates, PathCondition};
use crate::paths::observation::{Observation, Outcome};
use crate::paths::part::Path;
use crate::paths::scales::{LARGE_TOKENS, MAX_BESIDE, MEMORY, RECENT_MS};

/// An inquiry is abandoned after this many polls. No new inquiry then starts on that rank for a while.
const MAX_POLLS: u32 = 20;

/// What an inquiry investigates: slow reads or failed fetches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Question {
    Delay,
    Failure,
}

/// A sender that has not been cleared.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Sender {
    path: Path,
    since: Mono,
    /// The start of its latest transfer that was confirmed as late.
    late_at: Option<Mono>,
    /// The sort key for taking turns. A sender that is failing elsewhere goes first. Ties are broken by a hash that is
    /// the same on all gateways, but differs between ranks.
    order: (bool, u64),
}

impl Sender {
    fn has_sent(&self, path: Path) -> bool {
        let ranks = self.path.from.rank.zip(path.from.rank);
        self.path.from.engine == path.from.engine && ranks.is_none_or(|(own, other)| own == other)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Inquiry {
    question: Question,
    senders: Vec<Sender>,
    polls: u32,
}

impl Inquiry {
    /// The sender whose turn it is. The senders rotate, so that a fault of the receiving rank shows up with more than
    /// one of them.
    fn turn(&self) -> Option<&Sender> {
        self.senders.iter().min_by_key(|it| (it.late_at, it.order))
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Inquiries {
    open: BTreeMap<EndpointId, Inquiry>,
    /// The ranks whose last inquiry was abandoned without a result, and when that happened.
    given_up: BTreeMap<EndpointId, Mono>,
    /// The last time that each rank has counted failures which could not be attributed to any sender.
    unattributed: BTreeMap<EndpointId, Mono>,
}

impl Inquiries {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether a rank of this engine is under an inquiry, so that its next poll is awaited.
    pub(crate) fn awaits_poll(&self, engine: EngineId) -> bool {
        self.open.range(engine.first_rank()..).next().is_some_and(|(rank, _)| rank.engine == engine)
    }

    /// For each open inquiry, the path of the sender whose turn it is.
    pub(crate) fn turns(&self) -> impl Iterator<Item = Path> {
        self.open.values().filter_map(|inquiry| Some(inquiry.turn()?.path))
    }

    /// If an inquiry at the receiver of `path` is currently testing a different sender, returns that sender's path.
    pub(crate) fn other_turn(&self, path: Path) -> Option<Path> {
        path.to.rank?;
        let turn = self.open.get(&path.to.endpoint())?.turn()?;
        if turn.has_sent(path) { None } else { Some(turn.path) }
    }

    /// The ranks that have lately counted failures whose sender is not known.
    pub(crate) fn unattributed(&self) -> impl Iterator<Item = EndpointId> {
        self.unattributed.keys().copied()
    }

    /// Whether the path has been under an inquiry about failures since before this time.
    pub(super) fn has_asked(&self, path: Path, before: Mono) -> bool {
        let inquiry = self.open.get(&path.to.endpoint()).filter(|it| it.question == Question::Failure);
        inquiry.is_some_and(|it| it.senders.iter().any(|sender| sender.has_sent(path) && sender.since < before))
    }

    /// Adds the path's sender to the inquiry at the path's receiver, and opens that inquiry if necessary.
    pub(super) fn add_sender(&mut self, cx: Context<'_>, estimates: &Estimates, path: Path, question: Question) {
        let rank = path.to.endpoint();
        if self.given_up.contains_key(&rank) {
            return self.give_up(cx.now, rank, question);
        }
        let Some((prefill, decode)) = cx.engines.by_id(path.from.engine).zip(cx.engines.by_id(rank.engine)) else {
            return;
        };
        // Slow reads need no inquiry if the rank has a gray sender, because they are expected while tolerant requests
        // use that sender.
        if path.to.rank.is_none() || question == Question::Delay && estimates.has_gray_path_to(path) {
            return;
        }
        let inquiry = self.open.entry(rank).or_insert(Inquiry { question, senders: Vec::new(), polls: 0 });
        inquiry.question = inquiry.question.max(question);
        if inquiry.senders.len() < MAX_BESIDE && !inquiry.senders.iter().any(|it| it.has_sent(path)) {
            let numbers = [
                prefill.contact.process,
                decode.contact.process,
                path.from.rank.map_or(0, u64::from),
                rank.rank.into(),
            ];
            let hash = twox_hash::XxHash64::oneshot(0, numbers.map(u64::to_le_bytes).as_flattened());
            let order = (!estimates.has_losing_path_from(path.from), hash);
            inquiry.senders.push(Sender { path, since: cx.now, late_at: None, order });
        }
    }

    /// Records that a rank's failures could not be attributed to a sender. Unattributed delays are not recorded.
    pub(super) fn give_up(&mut self, now: Mono, rank: EndpointId, question: Question) {
        if question == Question::Failure {
            self.unattributed.insert(rank, now);
        }
    }

    pub(super) fn count_poll(&mut self, now: Mono, rank: EndpointId) {
        let Some(inquiry) = self.open.get_mut(&rank) else { return };
        inquiry.polls += 1;
        if inquiry.polls >= MAX_POLLS {
            let question = inquiry.question;
            self.open.remove(&rank);
            self.given_up.insert(rank, now);
            self.give_up(now, rank, question);
        }
    }

    /// Clears a sender whose transfer was timely, and ends the turn of one whose transfer was late.
    pub(super) fn record(&mut self, Observation { path, began, outcome, .. }: Observation) {
        let rank = path.to.endpoint();
        if path.to.rank.is_none() {
            return;
        }
        let Some(inquiry) = self.open.get_mut(&rank) else { return };
        match outcome {
            Outcome::Timely { tokens } if inquiry.question == Question::Failure || tokens >= LARGE_TOKENS => {
                inquiry.senders.retain(|it| !it.has_sent(path) || began < it.since);
            }
            Outcome::Late(late) | Outcome::Revised(late) if late.is_confirmed => {
                for sender in inquiry.senders.iter_mut().filter(|it| it.has_sent(path)) {
                    sender.late_at = sender.late_at.max(Some(began));
                }
            }
            _ => {}
        }
        if inquiry.senders.is_empty() {
            self.open.remove(&rank);
        }
    }

    /// Ends the inquiries that a finding has answered.
    pub(crate) fn close_explained(&mut self, estimates: &Estimates) {
        self.open.retain(|_, inquiry| {
            !inquiry.senders.iter().any(|it| match inquiry.question {
                Question::Delay => estimates.condition(it.path) == PathCondition::Gray,
                Question::Failure => estimates.explains_failures_on(it.path),
            })
        });
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.given_up.retain(|_, at| now.ms_since(*at) < RECENT_MS);
        self.unattributed.retain(|_, at| now.ms_since(*at) < RECENT_MS);
        // Inquiries also expire by age, because a rank that is down has no polls and would never reach `MAX_POLLS`.
        self.open.retain(|_, inquiry| inquiry.senders.iter().any(|it| now.since(it.since) < MEMORY));
    }

    pub(super) fn forget(&mut self, id: EngineId) {
        self.open.retain(|rank, inquiry| {
            inquiry.senders.retain(|it| it.path.from.engine != id);
            rank.engine != id && !inquiry.senders.is_empty()
        });
    }
}
