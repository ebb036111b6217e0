//! What the output check has learned about each checkpoint: the weights behind a model's name, which a rollout changes.
//!
//! A check prompt can crash an engine, or be too hard for a healthy model. Each kind of prompt is therefore tried on a
//! few engines first, and is paused if it crashes them. A failure counts against an engine only after the same
//! checkpoint has passed that kind of prompt.

use std::collections::BTreeSet;
use std::ops::Deref;

use seam_engines::copy_prompt::PromptKind;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::check::{CheckResult, CheckTarget, Grade};
use super::state::{ByKind, Checker, Checks};
use crate::engines::{Engine, EngineId};
use crate::health::poison::{MAX_CRASHES, NOTICED_WITHIN_MS};
use crate::request::hash_of;

/// How long a prompt is paused the first time that it crashes engines, in milliseconds. Each later pause is four times
/// as long, up to about two days.
const FIRST_PAUSE_MS: u64 = 600_000;
const MAX_PAUSE_STEPS: u32 = 4;
/// A checkpoint that has never passed switches between the completion and chat forms of the prompt after this many
/// failures. A rejection counts twice.
const FAILURES_TO_SWITCH: u32 = 4;

/// The track record of one kind of prompt, in the form (completion or chat) that the checkpoint currently uses.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Trial {
    pub(super) has_passed: bool,
    /// An engine has survived the prompt since the last pause.
    pub(super) is_harmless: bool,
    /// The number of crashes since an engine last survived the prompt.
    crashes: usize,
    /// The engines that crashed on the prompt, and have not survived it since.
    crashed: BTreeSet<EngineId>,
    pub(super) paused_until: Mono,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) is_chat: bool,
    pub(super) trials: ByKind<Trial>,
    /// The track record of the prompt that test transfers use.
    tests: Trial,
    /// The number of short prompts that have failed in the current form. Counted only until one passes.
    failures: u32,
    has_switched: bool,
    pauses: u32,
    /// The end of the pause for the prompt form that is not in use, if that form has crashed engines.
    other_paused_until: Mono,
    /// The last time that an engine served this checkpoint.
    pub(super) listed_at: Mono,
}

/// A synthetic prompt that the gateway sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum OwnPrompt {
    Check { kind: PromptKind, is_chat: bool },
    TestTransfer,
}

/// An engine that may have been crashed by one of the gateway's synthetic prompts.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Suspect {
    engine: EngineId,
    process: u64,
    pub(super) checkpoint: u64,
    prompt: OwnPrompt,
    at: Mono,
}

impl Trial {
    fn record_survivor(&mut self, engine: EngineId) {
        self.crashed.remove(&engine);
        self.is_harmless = true;
        self.crashes = 0;
    }
}

impl Checkpoint {
    /// The track record of a prompt; `None` if the checkpoint has since switched to the other form.
    fn trial(&mut self, prompt: OwnPrompt) -> Option<&mut Trial> {
        match prompt {
            OwnPrompt::Check { kind, is_chat } if is_chat == self.is_chat => Some(&mut self.trials[kind]),
            OwnPrompt::Check { .. } => None,
            OwnPrompt::TestTransfer => Some(&mut self.tests),
        }
    }
}

impl Engine {
    /// The key of its checkpoint.
    pub(super) fn checkpoint(&self) -> u64 {
        hash_of((self.base_model(), self.status.weights_path().unwrap_or_default()))
    }

    fn continues_chats(&self) -> bool {
        self.contact.kind.is_some_and(|kind| kind.adapter().continues_chats)
    }
}

impl<C: Deref<Target = Checks>> Checker<'_, C> {
    pub(super) fn checkpoint(&self, engine: &Engine) -> &Checkpoint {
        self.checks.checkpoints.get(&engine.checkpoint()).unwrap_or(&self.checks.untried)
    }

    /// Whether the engine may get this kind of prompt now, in addition to the `running` checks.
    pub(super) fn may_try(
        &self,
        engine: &Engine,
        kind: PromptKind,
        running: impl Iterator<Item = CheckTarget>,
    ) -> bool {
        let trial = &self.checkpoint(engine).trials[kind];
        let has_room = || {
            let key = engine.checkpoint();
            let most = MAX_CRASHES.saturating_sub(trial.crashes).max(1);
            let is_alike = |other: &CheckTarget| {
                (kind == PromptKind::Short || self.checks.of(other.target).extra == Some(kind))
                    && self.engines.by_id(other.target.engine).is_some_and(|it| it.checkpoint() == key)
            };
            let suspects = self.suspects_of(key, OwnPrompt::Check { kind, is_chat: self.checkpoint(engine).is_chat });
            suspects + running.filter(is_alike).take(most).count() < most
        };
        trial.paused_until <= self.now && (trial.is_harmless || has_room())
    }

    /// Whether this prefill engine may get a test transfer now, while `running` others are in flight. Test transfers
    /// are completion requests, so a pause of completions applies to them too.
    pub(crate) fn may_test(&self, engine: &Engine, running: usize) -> bool {
        let Checkpoint { tests, trials, is_chat, other_paused_until, .. } = self.checkpoint(engine);
        let completions_paused_until =
            if *is_chat { *other_paused_until } else { trials[PromptKind::Short].paused_until };
        let at_risk = running + self.suspects_of(engine.checkpoint(), OwnPrompt::TestTransfer);
        let has_room =
            tests.is_harmless && tests.crashes == 0 || at_risk < MAX_CRASHES.saturating_sub(tests.crashes).max(1);
        has_room && tests.paused_until.max(completions_paused_until) <= self.now
    }

    /// The models whose test transfers are paused, because engines have crashed under them.
    pub(crate) fn models_without_tests(&self) -> BTreeSet<&str> {
        let paused = self.engines.iter().filter(|engine| self.checkpoint(engine).tests.paused_until > self.now);
        paused.filter_map(Engine::base_model).collect()
    }

    fn suspects_of(&self, checkpoint: u64, prompt: OwnPrompt) -> usize {
        self.checks.suspects.iter().filter(|it| (it.checkpoint, it.prompt) == (checkpoint, prompt)).count()
    }

    /// What an operator should know about the checks of this model.
    pub(super) fn warning(&self, model: &str) -> Option<String> {
        let engines = || self.engines.iter().filter(|it| it.is_listed() && it.base_model() == Some(model));
        let has_passed = |engine: &Engine| self.checkpoint(engine).trials[PromptKind::Short].has_passed;
        let is_passable = engines().any(has_passed);
        engines().find_map(|engine| {
            let checkpoint = self.checkpoint(engine);
            let paused = PromptKind::ALL.iter().find(|kind| checkpoint.trials[**kind].paused_until > self.now);
            match paused {
                Some(kind) => Some(format!("its engines crashed during {kind} prompts, so those are paused")),
                None if checkpoint.other_paused_until > self.now => {
                    Some("its engines crashed during prompts to /v1/completions, so it is asked as a chat".to_owned())
                }
                None if is_passable && checkpoint.has_switched && !has_passed(engine) => Some(format!(
                    "no engine with {:?} has copied the words; those weights may be unable to, or be broken",
                    engine.status.weights_path().unwrap_or_default()
                )),
                None => None,
            }
        })
    }
}

impl Checks {
    fn add_suspect(&mut self, suspect: Suspect) {
        if self.suspects.iter().all(|other| other.engine != suspect.engine) {
            self.suspects.push(suspect);
        }
    }
}

impl Checker<'_, &mut Checks> {
    /// Remembers the engines on which a check failed midway, so that their next polls can show whether they crashed.
    pub(super) fn suspect_crash(&mut self, result: &CheckResult) {
        let engines = || result.subject.endpoints().filter_map(|(name, _)| self.engines.named(name));
        let Some(checkpoint) = engines().next().map(Engine::checkpoint) else { return };
        for engine in engines() {
            let Some(&process) = result.processes.get(&engine.contact.name) else { continue };
            let prompt = OwnPrompt::Check { kind: result.kind, is_chat: result.is_chat };
            self.checks.add_suspect(Suspect { engine: engine.id, process, checkpoint, prompt, at: self.now });
        }
        self.settle_suspects();
    }

    /// Like `suspect_crash`, for a test transfer. Each leg is given as an engine and the identity of its process.
    pub(crate) fn suspect_test(&mut self, legs: &CheckTarget<(EngineId, u64)>) {
        let Some(source) = legs.prefill.and_then(|(engine, _)| self.engines.by_id(engine)) else { return };
        let checkpoint = source.checkpoint();
        let prompt = OwnPrompt::TestTransfer;
        for &(engine, process) in legs.endpoints() {
            self.checks.add_suspect(Suspect { engine, process, checkpoint, prompt, at: self.now });
        }
        self.settle_suspects();
    }

    pub(crate) fn record_harmless_test(&mut self, legs: CheckTarget) {
        if let Some(source) = legs.prefill.and_then(|rank| self.engines.by_id(rank.engine))
            && let Some(trial) = self.trial(source.checkpoint(), OwnPrompt::TestTransfer)
        {
            legs.endpoints().for_each(|rank| trial.record_survivor(rank.engine));
        }
    }

    /// Decides for each suspected engine whether the prompt has crashed it. A crash is counted against the prompt. If
    /// the engine has not crashed within `NOTICED_WITHIN_MS`, the prompt is marked as harmless.
    pub(super) fn settle_suspects(&mut self) {
        for suspect in std::mem::take(&mut self.checks.suspects) {
            let Some(engine) = self.engines.by_id(suspect.engine) else { continue };
            let status = &engine.status;
            let is_replaced = engine.contact.process != suspect.process && !status.is_balancer;
            if is_replaced || status.is_crashed() && !status.is_paused && !status.is_finishing {
                self.count_crash(engine, suspect);
            } else if self.now.ms_since(suspect.at) < NOTICED_WITHIN_MS {
                self.checks.suspects.push(suspect);
            } else if let Some(trial) = self.trial(suspect.checkpoint, suspect.prompt) {
                trial.is_harmless = true;
            }
        }
    }

    fn trial(&mut self, checkpoint: u64, prompt: OwnPrompt) -> Option<&mut Trial> {
        let listed_at = self.now;
        let new = || Checkpoint { listed_at, ..Checkpoint::default() };
        self.checks.checkpoints.entry(checkpoint).or_insert_with(new).trial(prompt)
    }

    fn count_crash(&mut self, engine: &Engine, Suspect { checkpoint: key, prompt, .. }: Suspect) {
        let now = self.now;
        let engines = self.engines;
        let Some(trial) = self.trial(key, prompt).filter(|trial| trial.paused_until <= now) else { return };
        trial.crashed.retain(|id| engines.by_id(*id).is_some());
        trial.crashes += 1;
        if trial.crashed.insert(engine.id) && trial.crashes < MAX_CRASHES {
            return;
        }
        self.checks.models.entry(engine.base_model().unwrap_or_default().to_owned()).or_default();
        let Some(checkpoint) = self.checks.checkpoints.get_mut(&key) else { return };
        let until = now.plus_ms(FIRST_PAUSE_MS << (2 * checkpoint.pauses.min(MAX_PAUSE_STEPS)));
        checkpoint.pauses = checkpoint.pauses.saturating_add(1);
        let Some(trial) = checkpoint.trial(prompt) else { return };
        trial.paused_until = until;
        trial.is_harmless = false;
        trial.crashes = MAX_CRASHES;
        let is_first_form = prompt == OwnPrompt::Check { kind: PromptKind::Short, is_chat: false };
        if is_first_form && !trial.has_passed && engine.continues_chats() {
            checkpoint.other_paused_until = until;
            self.switch_form(key);
        }
    }

    /// Records the result of a prompt that the engine has survived. Returns false if the result is stale, as it is once
    /// the checkpoint has switched to the other prompt form.
    pub(super) fn learn(&mut self, id: EngineId, (kind, is_chat): (PromptKind, bool), grade: Grade) -> bool {
        let Some(engine) = self.engines.by_id(id) else { return false };
        let Some(trial) = self.trial(engine.checkpoint(), OwnPrompt::Check { kind, is_chat }) else { return false };
        trial.has_passed |= grade == Grade::Right;
        if grade != Grade::Failed {
            trial.record_survivor(id);
        }
        true
    }

    /// Counts a failure of a checkpoint that has never passed, and switches to the other prompt form after several
    /// failures.
    pub(super) fn count_towards_switch(&mut self, id: EngineId, is_chat: bool, grade: Grade) {
        let Some(key) = self.engines.by_id(id).filter(|it| it.continues_chats()).map(Engine::checkpoint) else {
            return;
        };
        let is_open = |it: &&mut Checkpoint| it.is_chat == is_chat && !it.trials[PromptKind::Short].has_passed;
        let Some(checkpoint) = self.checks.checkpoints.get_mut(&key).filter(is_open) else { return };
        let weight = u32::from(grade == Grade::Wrong) + 2 * u32::from(grade == Grade::Rejected);
        checkpoint.failures = checkpoint.failures.saturating_add(weight);
        if checkpoint.failures >= FAILURES_TO_SWITCH && checkpoint.other_paused_until <= self.now {
            self.switch_form(key);
        }
    }

    /// Switches a checkpoint between completion and chat prompts. Only the first switch triggers immediate checks, so
    /// that a model that passes neither form is not checked in a loop.
    fn switch_form(&mut self, key: u64) {
        let Some(checkpoint) = self.checks.checkpoints.get_mut(&key) else { return };
        checkpoint.is_chat = !checkpoint.is_chat;
        checkpoint.failures = 0;
        checkpoint.trials = ByKind::default();
        let is_first = !std::mem::replace(&mut checkpoint.has_switched, true);
        let has_it = |id: EngineId| self.engines.by_id(id).is_some_and(|engine| engine.checkpoint() == key);
        for (_, case) in self.checks.cases.iter_mut().filter(|((subject, _), _)| has_it(subject.target.engine)) {
            case.failures = 0;
        }
        for (_, state) in self.checks.endpoints.iter_mut().filter(|(id, _)| is_first && has_it(id.engine)) {
            state.asked_at = self.now;
        }
    }
}
