//! What the output check remembers about endpoints, pairs, models and open cases.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::check::{CheckMode, CheckTarget, Grade, NamedCheckTarget};
use super::checkpoints::{Checkpoint, Suspect};
use super::results::{Finding, NotExcluded};
use crate::base::model::NodeName;
use crate::cores::routing::engines::{EndpointId, Engine, EngineId, Engines};

use crate::base::core::Mono;
use crate::engines::copy_prompt::PromptKind;

/// The confirmed failures in a row that convict. If healthy endpoints fail one prompt in five, a check leads there with
/// a probability of 6^-13, which is once in 12 years for 1,000 ranks that are checked every 30 s.
pub(super) const FAILURES_TO_CONVICT: u32 = 13;
/// A kind of prompt that no endpoint has ever passed is given up after this many failures.
pub(super) const FAILURES_TO_GIVE_UP: u32 = 2;
/// A pass counts at most this many failures before it, so that a passing fault does not spoil the model's record.
const MAX_COUNTED_FAILURES: u32 = 3;
/// The pass rate says little below this many prompts, and older prompts lose half their weight at the larger number.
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
    /// A set bit for each wrong answer, with the newest lowest.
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
    /// The endpoint and its pairs need a check that begins after this time: that of its renewal, or of an order.
    pub(super) asked_at: Mono,
    /// The time of an operator's last order, and of the last one that included long prompts.
    pub(super) ordered_at: Mono,
    pub(super) long_ordered_at: Mono,
    /// The last time that a client's response has started a check.
    pub(super) sign_at: Mono,
    /// The start and the outcome of its last short check.
    pub(super) last: Option<(Mono, Grade)>,
    /// The short checks in a row that have got no output.
    #[serde(default)]
    pub(super) unanswered: u32,
    #[serde(default)]
    pub(super) recent: ByKind<RecentGrades>,
    /// The pass rate of its peers, while it fails far more often than they do.
    #[serde(default)]
    pub(super) worse_than: ByKind<Option<PassRate>>,
    /// The cached or long prompt that is next, and the time at which that or the next round of both is due.
    pub(super) extra: Option<PromptKind>,
    pub(super) extra_at: Mono,
    /// The start of its last split check, and of its last long one as the prefill endpoint.
    pub(super) paired_at: Mono,
    pub(super) timed_at: Mono,
    /// Its last passes: alone, as the prefill endpoint, and as the decode endpoint.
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

/// How often the healthy endpoints of a model pass one kind of prompt. An endpoint's failures are added at its next
/// pass, which shows that it is healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PassRate {
    pub(super) passed: u32,
    pub(super) prompts: u32,
}

impl PassRate {
    pub(super) fn add_pass(&mut self, failures_before: u32) {
        // A run that long was a fault, and no chance.
        let failures_before = if failures_before >= FAILURES_TO_CONVICT { 0 } else { failures_before };
        let halvings = u32::from(self.prompts >= MAX_PROMPTS);
        self.passed = (self.passed >> halvings) + 1;
        self.prompts = (self.prompts >> halvings) + 1 + failures_before.min(MAX_COUNTED_FAILURES);
    }

    /// Whether at least four prompts in five pass.
    pub(super) fn is_reliable(self) -> bool {
        self.passed > 0 && 5 * self.passed >= 4 * self.prompts
    }

    /// Whether fewer than three in five pass, so that a failure is not worth following up.
    pub(super) fn is_hopeless(self) -> bool {
        self.prompts >= MIN_PROMPTS && 5 * self.passed < 3 * self.prompts
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ModelRecord {
    pub(super) rates: ByKind<PassRate>,
    /// The short prompts that have failed since any endpoint passed one, and where the last of them did.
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
    /// This gateway has opened it or made that check.
    pub(super) is_own: bool,
    /// The failures in a row, and those of them whose prompt a control has passed.
    pub(super) failures: u32,
    pub(super) confirmed: u32,
    /// The checks in a row that have changed nothing.
    pub(super) fruitless: u32,
    /// The time of the conviction, and of the last pass before it.
    pub(super) conviction: Option<(Mono, Mono)>,
    /// The passes in a row since the conviction.
    pub(super) passes: u32,
}

impl Case {
    /// Whether the case is followed up. Any other waits for a routine check of its subject.
    pub(super) fn is_active(&self, rate: PassRate) -> bool {
        let limit = if rate.passed == 0 { FAILURES_TO_GIVE_UP } else { FAILURES_TO_CONVICT };
        self.conviction.is_some() || self.fruitless < limit && !rate.is_hopeless()
    }
}

/// The smallest thing that explains convicted cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Culprit {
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
    /// Whether a verdict excludes depends on how well the model passes.
    pub(super) rate: PassRate,
}

/// What the output check tells health.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Verdicts {
    pub(crate) excluded: BTreeSet<Culprit>,
    /// What is wrong, and cannot be excluded because too few endpoints would be left.
    pub(crate) in_service: BTreeSet<Culprit>,
    /// Requests prefer others to each of these endpoints, until this time or its first check.
    pub(crate) unchecked: BTreeMap<EndpointId, Mono>,
}

impl Verdicts {
    #[inline]
    pub(crate) fn excludes(&self, culprit: Culprit) -> bool {
        !self.excluded.is_empty() && self.excluded.contains(&culprit)
    }
}

/// The output check with all that it reads. It can change only its own state, and only if `C` is `&mut Checks`.
pub struct Checker<'a, C> {
    pub(crate) now: Mono,
    pub(crate) engines: &'a Engines,
    pub(crate) checks: C,
}

/// The state of the output check.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Checks {
    /// The gateway with the lowest ticket checks first.
    pub(crate) ticket: u64,
    pub(crate) verdicts: Verdicts,
    pub(super) endpoints: BTreeMap<EndpointId, CheckState>,
    /// The state of an endpoint that has none yet.
    blank: CheckState,
    pub(crate) mode: CheckMode,
    /// `gateway.local`.
    pub(crate) may_aggregate: bool,
    /// The wall clock at the last input, in milliseconds since the Unix epoch.
    pub(crate) wall_ms: u64,
    pub(super) cases: BTreeMap<(CheckTarget, PromptKind), Case>,
    pub(super) pairs: BTreeMap<(EngineId, EngineId), PairRecord>,
    pub(super) models: BTreeMap<String, ModelRecord>,
    #[serde(default)]
    pub(super) checkpoints: BTreeMap<u64, Checkpoint>,
    /// The state of a checkpoint that has none yet.
    #[serde(skip)]
    pub(super) untried: Checkpoint,
    /// At most one for each engine.
    #[serde(default)]
    pub(super) suspects: Vec<Suspect>,
    /// All that is wrong.
    pub(super) culprits: BTreeSet<Culprit>,
    pub(super) findings: Vec<Finding>,
    /// The findings that have ended, oldest first.
    pub(super) past_findings: Vec<Finding>,
    /// Rises whenever something is newly excluded.
    pub(crate) exclusions: u64,
    /// The ticket and the verdicts of each other gateway that checks output.
    pub(super) peers: BTreeMap<NodeName, (u64, Vec<SharedVerdict>)>,
    /// The cases and findings that were dropped for lack of space.
    pub(crate) dropped: u64,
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

    /// Whether a case has the subject checked with this kind of prompt.
    pub(super) fn is_followed_up(&self, subject: CheckTarget, kind: PromptKind) -> bool {
        self.cases.get(&(subject, kind)).is_some_and(|case| case.is_active(self.rate(&case.model, kind)))
    }

    pub(super) fn has_active_case(&self, subject: CheckTarget) -> bool {
        !self.cases.is_empty() && PromptKind::ALL.iter().any(|kind| self.is_followed_up(subject, *kind))
    }

    /// Whether the endpoint is to blame, alone or in its KV transfers.
    pub(crate) fn is_wrong(&self, id: EndpointId) -> bool {
        [Culprit::Endpoint(id), Culprit::Sender(id), Culprit::Receiver(id)].iter().any(|it| self.culprits.contains(it))
    }
}
