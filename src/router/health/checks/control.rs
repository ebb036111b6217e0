//! Chooses the control for a failed check: a peer that gets the same prompt, to show that the model can pass it.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use seam_engines::copy_prompt::PromptKind;

use super::check::{CheckMode, CheckTarget, Grade};
use super::state::{Checker, Checks, Culprit};
use crate::engines::{EndpointId, Engine, Target};

impl Checker<'_, &Checks> {
    /// Chooses the peer that is most likely to be healthy as the control. `seed` breaks ties. Returns `None` for a
    /// subject that is already excluded, because it needs no control.
    pub fn control_for(&self, (failed, kind): (CheckTarget, PromptKind), seed: u64) -> Option<CheckTarget<Target>> {
        if Culprit::all_of(failed).any(|culprit| self.checks.verdicts.excludes(culprit))
            && self.checks.is_convicted(failed, kind)
        {
            return None;
        }
        if self.checks.mode == CheckMode::Off {
            return None;
        }
        let own = self.engines.by_id(failed.target.engine)?;
        let model = own.base_model();
        let key = own.checkpoint();
        let is_chat = self.checkpoint(own).is_chat;
        // An engine with a different checkpoint can be the control only if it uses the same form of prompt (completion
        // or chat), and this kind of prompt is known not to crash that checkpoint.
        let takes_prompt = |engine: &&Engine| {
            let checkpoint = self.checkpoint(engine);
            engine.checkpoint() == key || checkpoint.is_chat == is_chat && checkpoint.trials[kind].is_harmless
        };
        let peers = || {
            let is_peer =
                |it: &&Engine| self.model_to_check(it) == model && !it.status.is_balancer && it.has_one_model();
            self.engines.iter().filter(is_peer)
        };
        let best = |engines: &mut dyn Iterator<Item = &Engine>, avoided: Option<EndpointId>| {
            let ranks = engines.filter(takes_prompt).flat_map(Engine::ranks_up);
            let ranks = ranks.filter(|(id, rank)| !rank.silence.is_silent() && !self.checks.is_wrong(*id));
            let ranked = ranks.map(|(id, _)| {
                let grade = self.checks.of(id).grade();
                let is_involved = failed.endpoints().any(|it| it.engine == id.engine);
                let doubts =
                    (Some(id) == avoided, grade == Some(Grade::Wrong), grade != Some(Grade::Right), is_involved);
                (doubts, FixedState::with_seed(seed).hash_one((id.engine, id.rank)), id)
            });
            ranked.min().map(|((is_avoided, has_failed, ..), _, id)| (id, is_avoided, has_failed))
        };
        // Avoid the endpoint that has just failed, because it may have a corrupt copy of the prompt cached.
        let alone = best(&mut peers().filter(|it| it.status.serves_aggregated()), Some(failed.target));
        let alone = alone.filter(|(_, is_avoided, _)| !is_avoided);
        let split = || {
            let sends = |it: &&Engine| self.check_partners(it, true).next().is_some();
            let (prefill, ..) = best(&mut peers().filter(sends), failed.prefill)?;
            let mut partners = self.check_partners(self.engines.by_id(prefill.engine)?, true);
            let (decode, is_same, _) = best(&mut partners, Some(failed.target))?;
            (!is_same || failed.prefill.is_some_and(|it| it != prefill)).then(|| CheckTarget::split(prefill, decode))
        };
        let control = match alone {
            Some((id, _, false)) => CheckTarget::aggregated(id),
            Some((id, _, true)) if failed.prefill.is_none() => CheckTarget::aggregated(id),
            _ => split().or(alone.map(|(id, ..)| CheckTarget::aggregated(id)))?,
        };
        self.legs(control)
    }
}
