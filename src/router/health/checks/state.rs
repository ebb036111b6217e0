//! What the output check remembers about endpoints, pairs, models and open cases.

use std::collections::{BTreeMap, BTreeSet};

use seam_engines::copy_prompt::PromptKind;
use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::check::{CheckMode, CheckTarget, Grade, NamedCheckTarget};
use super::checkpoints::{Checkpoint, Suspect};
use super::results::{Finding, NotExcluded};
use crate::engines::{EndpointId, Engine, EngineId, Engines};

/// The number of consecutive confirmed failures that convicts a case. If healthy endpoints fail one prompt in five, a
/// check leads to a false conviction with a probability of 6^-13. That is once in 12 years for 1,000 ranks that are
/// checked every 30 s.
pub(super) const FAILURES_TO_CONVICT: u32 = 13;
/// A kind of prompt that no endpoint has ever passed is given up after this many failures.
pub(super) const FAILURES_TO_GIVE_UP: u32 = 2;
/// At most this many failures before each pass count toward the model's pass rate, so that a transient fault does not
/// distort the rate.
const MAX_COUNTED_FAILURES: u32 = 3;
/// The number of prompts that a meaningful pass rate needs. At `MAX_PROMPTS` the counts are halved, so that older
/// prompts lose weight.
const MIN_PROMPTS: u32 = 16;
pub(super) const MAX_PROMPTS: u32 = 256;

/// A value for each [`PromptKind`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct ByKind<T = Mono>([T; 3]);

impl<T> std::ops::Index<PromptKind> for ByKind<T> {
    type Output = T;

    fn index(&self, kind: PromptKind) -> &T {
        let [short, cached, long] = &self.0;
        match kind {
            PromptKind::Short => short,
            PromptKind::Cached => cached,
            PromptKind::Long => long,
        }
    }
}

impl<T> std::ops::IndexMut<PromptKind> for ByKind<T> {
    fn index_mut(&mut self, kind: PromptKind) -> &mut T {
        let [short, cached, long] = &mut self.0;
        match kind {
            PromptKind::Short => short,
            PromptKind::Cached => cached,
            PromptKind::Long => long,
        }
    }
}

/// The last 16 graded prompts of an endpoint.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct RecentGrades {
    /// One bit for each prompt, set if the answer was wrong. The lowest bit is the newest.
    wrong: u16,
    prompts: u32,
}

impl RecentGrades {
    pub(super) fn record(&mut self, is_wrong: bool) {
        self.wrong = (self.wrong << 1) | u16::from(is_wrong);
        self.prompts = (self.prompts + 1).min(u16::BITS);
    }

    pub(super) fn rate(self) -> PassRate {
        PassRate { passed: self.prompts.saturating_sub(self.wrong.count_ones()), prompts: self.prompts }
    }

    /// The wrong answers among the last eight.
    pub(super) fn lately_wrong(self) -> u32 {
        (self.wrong & 0xff).count_ones()
    }
}

/// The checks of one endpoint. A time of zero means never.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CheckState {
    /// The weights may have changed at this time, so failures before it do not count.
    pub(crate) renewed_at: Mono,
    /// The time of the last renewal or operator's request. The endpoint and its pairs need a check that begins after
    /// this time.
    pub(super) asked_at: Mono,
    /// The time at which an operator last asked for a check. `long_ordered_at` is the time of the last such request
    /// that included long prompts.
    pub(super) ordered_at: Mono,
    pub(super) long_ordered_at: Mono,
    /// The last time that a suspicious response to a client triggered a check.
    pub(super) sign_at: Mono,
    /// The start and the outcome of its last short check.
    pub(super) last: Option<(Mono, Grade)>,
    /// The number of consecutive short checks that returned no output.
    #[serde(default)]
    pub(super) unanswered: u32,
    #[serde(default)]
    pub(super) recent: ByKind<RecentGrades>,
    /// The pass rate of the endpoint's peers. Set only while the endpoint fails far more often than they do.
    #[serde(default)]
    pub(super) worse_than: ByKind<Option<PassRate>>,
    /// The extra prompt (cached or long) to send next. `extra_at` is the time at which that prompt is due. If `extra`
    /// is `None`, it is the time at which the next round of both prompts is due.
    pub(super) extra: Option<PromptKind>,
    pub(super) extra_at: Mono,
    /// The start of the endpoint's last split check. `timed_at` is the start of the last long check in which it was the
    /// prefill endpoint.
    pub(super) paired_at: Mono,
    pub(super) timed_at: Mono,
    /// When the endpoint last passed a check: alone (`passed_at`), as the prefill endpoint (`sent_at`), and as the
    /// decode endpoint (`received_at`).
    pub(super) passed_at: ByKind,
    pub(super) sent_at: ByKind,
    pub(super) received_at: ByKind,
}

impl CheckState {
    /// Records that the endpoint has joined, restarted or woken up.
    pub(crate) fn renew(&mut self, now: Mono) {
        self.renewed_at = now;
        self.asked_at = now;
        self.last = None;
        self.unanswered = 0;
        self.recent = ByKind::default();
        self.worse_than = ByKind::default();
    }

    pub(super) fn grade(&self) -> Option<Grade> {
        self.last.map(|(_, grade)| grade)
    }
}

/// The checks of one prefill/decode pair.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct PairRecord {
    pub(super) grade: Option<Grade>,
    /// As in [`CheckState`].
    #[serde(default)]
    pub(super) unanswered: u32,
    pub(super) began_at: ByKind,
    pub(super) passed_at: ByKind,
}

/// How often the healthy endpoints of a model pass one kind of prompt. An endpoint's failures are added only when it
/// next passes, because only that pass shows that the endpoint is healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PassRate {
    pub(super) passed: u32,
    pub(super) prompts: u32,
}

impl PassRate {
    pub(super) fn add_pass(&mut self, failures_before: u32) {
        // Ignore a failure streak this long, because it was caused by a fault rather than by chance.
        let failures_before = if failures_before >= FAILURES_TO_CONVICT { 0 } else { failures_before };
        let halvings = u32::from(self.prompts >= MAX_PROMPTS);
        self.passed = (self.passed >> halvings) + 1;
        self.prompts = (self.prompts >> halvings) + 1 + failures_before.min(MAX_COUNTED_FAILURES);
    }

    /// Whether at least four prompts in five pass.
    pub(super) fn is_reliable(self) -> bool {
        self.passed > 0 && 5 * self.passed >= 4 * self.prompts
    }

    /// Whether healthy endpoints pass fewer than three in five of these prompts. A failure is then too common to be
    /// worth following up.
    pub(super) fn is_hopeless(self) -> bool {
        self.prompts >= MIN_PROMPTS && 5 * self.passed < 3 * self.prompts
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ModelRecord {
    pub(super) rates: ByKind<PassRate>,
    /// The number of short prompts that have failed since any endpoint passed one. `last_failure` is where the latest
    /// one failed.
    pub(super) failures: u32,
    pub(super) last_failure: Option<CheckTarget>,
    pub(super) passed_at: Mono,
    pub(super) is_rejected: bool,
    /// The last time that an engine had the model.
    pub(super) listed_at: Mono,
}

/// A subject that is suspected or convicted of failing one kind of prompt.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Case {
    pub(super) model: String,
    /// The start of its last check, or the time at which it was opened.
    pub(super) checked_at: Mono,
    /// This gateway opened the case, or ran its last check.
    pub(super) is_own: bool,
    /// The number of consecutive failures. `confirmed` counts those whose prompt a control passed.
    pub(super) failures: u32,
    pub(super) confirmed: u32,
    /// The number of consecutive checks that added no evidence.
    pub(super) fruitless: u32,
    /// Set once the case is convicted. Holds the time of the conviction, and the time at which the subject last passed
    /// before that.
    pub(super) conviction: Option<(Mono, Mono)>,
    /// The passes in a row since the conviction.
    pub(super) passes: u32,
}

impl Case {
    /// Whether the case gets follow-up checks. An inactive case waits for the next routine check of its subject.
    pub(super) fn is_active(&self, rate: PassRate) -> bool {
        let limit = if rate.passed == 0 { FAILURES_TO_GIVE_UP } else { FAILURES_TO_CONVICT };
        self.conviction.is_some() || self.fruitless < limit && !rate.is_hopeless()
    }
}

/// The narrowest part of the fleet whose fault would explain convicted cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Culprit {
    Endpoint(EndpointId),
    Sender(EndpointId),
    Receiver(EndpointId),
    Pair(EngineId, EngineId),
}

impl Culprit {
    /// Everything that could spoil the output of a subject.
    pub(crate) fn all_of(CheckTarget { prefill, target }: CheckTarget) -> impl Iterator<Item = Self> {
        let of_transfer = move |from: EndpointId| {
            [Self::Endpoint(from), Self::Sender(from), Self::Receiver(target), Self::Pair(from.engine, target.engine)]
        };
        [Self::Endpoint(target)].into_iter().chain(prefill.into_iter().flat_map(of_transfer))
    }

    pub(super) fn explains(self, subject: CheckTarget) -> bool {
        Self::all_of(subject).any(|it| it == self)
    }
}

/// A convicted case.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Conviction {
    pub(super) at: Mono,
    pub(super) last_pass: Mono,
    pub(super) subject: CheckTarget,
    pub(super) kind: PromptKind,
}

/// A culprit with its first conviction.
pub(super) struct Blame {
    pub(super) conviction: Conviction,
    pub(super) culprit: Culprit,
    pub(super) not_excluded: Option<NotExcluded>,
}

/// An endpoint or pair that has failed the output check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedVerdict {
    pub(super) subject: NamedCheckTarget,
    /// Identifies the engines' processes, because two gateways may know different engines by one name.
    pub(super) process: u64,
    pub(super) kind: PromptKind,
    /// The model's pass rate, which the receiver needs in order to decide whether to exclude the subject.
    pub(super) rate: PassRate,
}

/// The conclusions that the output check passes to the health component.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Verdicts {
    pub excluded: BTreeSet<Culprit>,
    /// The endpoints that await their first check. Requests avoid each of them until that check, or at most until the
    /// given time.
    pub(crate) unchecked: BTreeMap<EndpointId, Mono>,
}

impl Verdicts {
    #[inline]
    pub(crate) fn excludes(&self, culprit: Culprit) -> bool {
        !self.excluded.is_empty() && self.excluded.contains(&culprit)
    }
}

/// The output check's state together with its read-only inputs. It can change only its own state, and only if `C` is
/// `&mut Checks`.
pub struct Checker<'a, C> {
    pub now: Mono,
    pub engines: &'a Engines,
    pub checks: C,
}

/// The state of the output check.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Checks {
    /// This gateway's ticket. The gateway with the lowest ticket checks first.
    pub(crate) ticket: u64,
    pub verdicts: Verdicts,
    pub(super) endpoints: BTreeMap<EndpointId, CheckState>,
    /// The default state, returned for endpoints that have no entry yet.
    blank: CheckState,
    pub mode: CheckMode,
    /// `gateway.local`.
    pub may_aggregate: bool,
    /// The wall clock at the last input, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    pub(super) cases: BTreeMap<(CheckTarget, PromptKind), Case>,
    pub(super) pairs: BTreeMap<(EngineId, EngineId), PairRecord>,
    pub(super) models: BTreeMap<String, ModelRecord>,
    #[serde(default)]
    pub(super) checkpoints: BTreeMap<u64, Checkpoint>,
    /// The default state, returned for checkpoints that have no entry yet.
    #[serde(skip)]
    pub(super) untried: Checkpoint,
    /// The engines that a synthetic prompt may have crashed, with at most one entry for each.
    #[serde(default)]
    pub(super) suspects: Vec<Suspect>,
    /// The endpoints, KV senders, KV receivers and engine pairs that are blamed for wrong output, whether or not they
    /// are excluded from routing.
    pub(super) culprits: BTreeSet<Culprit>,
    pub(super) findings: Vec<Finding>,
    /// The findings that have ended, oldest first.
    pub(super) past_findings: Vec<Finding>,
    /// A counter that increases with each new exclusion.
    pub exclusions: u64,
    /// The ticket and the verdicts of each other gateway that checks output.
    pub(super) peers: BTreeMap<NodeName, (u64, Vec<SharedVerdict>)>,
    /// The cases and findings that were dropped for lack of space.
    pub dropped: u64,
}

impl Checks {
    pub(super) fn of(&self, id: EndpointId) -> &CheckState {
        self.endpoints.get(&id).unwrap_or(&self.blank)
    }

    pub(super) fn of_mut(&mut self, id: EndpointId) -> &mut CheckState {
        self.endpoints.entry(id).or_default()
    }

    /// The latest of these times among an engine's ranks.
    pub(super) fn latest(&self, engine: &Engine, time: impl Fn(&CheckState) -> Mono) -> Mono {
        let [first, last] = [0, u16::MAX].map(|rank| EndpointId { engine: engine.id, rank });
        self.endpoints.range(first..=last).map(|(_, it)| time(it)).max().unwrap_or(Mono(0))
    }

    pub(super) fn is_convicted(&self, subject: CheckTarget, kind: PromptKind) -> bool {
        self.cases.get(&(subject, kind)).is_some_and(|case| case.conviction.is_some())
    }

    pub(super) fn rate(&self, model: &str, kind: PromptKind) -> PassRate {
        self.models.get(model).map(|record| record.rates[kind]).unwrap_or_default()
    }

    /// Whether the subject has an active case for this kind of prompt.
    pub(super) fn is_followed_up(&self, subject: CheckTarget, kind: PromptKind) -> bool {
        self.cases.get(&(subject, kind)).is_some_and(|case| case.is_active(self.rate(&case.model, kind)))
    }

    pub(super) fn has_active_case(&self, subject: CheckTarget) -> bool {
        !self.cases.is_empty() && PromptKind::ALL.iter().any(|kind| self.is_followed_up(subject, *kind))
    }

    /// Whether the endpoint is to blame, alone or in its KV transfers.
    pub fn is_wrong(&self, id: EndpointId) -> bool {
        [Culprit::Endpoint(id), Culprit::Sender(id), Culprit::Receiver(id)].iter().any(|it| self.culprits.contains(it))
    }
}
