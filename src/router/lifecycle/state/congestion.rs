//! Notes the load that a request meets, so that a missed target can be explained. None of this affects routing.

use super::RequestState;
use crate::engines::{Engine, EngineRole, Target};
use crate::fleet::Fleet;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::placement::Choice;
use crate::request::is_strict;

/// An aggregated endpoint that owes other prompts more than this many milliseconds is short of prefill time.
const PROMPT_BACKLOG_MS: f64 = 200.0;

impl RequestState {
    /// Notes the time that the chosen endpoint needs for the prompt, including the slices that it has computed.
    pub(super) fn note_prompt(&mut self, fleet: &mut Dispatcher<'_>, choice: &Choice, sliced_tokens: u64) {
        let id = choice.target.endpoint;
        let Some(pace) = fleet.engines.endpoint(id).map(|endpoint| &endpoint.pace) else { return };
        let compute_us =
            pace.compute_us(choice.start, choice.target.uncached_tokens) + pace.compute_us(0, sliced_tokens);
        if pace.is_measured {
            self.trail.congestion.compute_ms = Some((compute_us / 1_000) as f64);
        }
        let busy_us = compute_us + pace.fixed_us;
        if let Some(turns) = fleet.turns_mut(id) {
            turns.unsampled.add(busy_us as f64, is_strict(self.class.urgency));
        }
    }

    /// Notes the state of the endpoint that generates the response. Call this after reserving its session.
    pub(super) fn note_responder(&mut self, fleet: &Fleet, prefill: Option<&Target>, target: &Target) {
        let Some(endpoint) = fleet.engines.endpoint(target.endpoint) else { return };
        self.trail.earlier_long_steps_ms = endpoint.fetches.long_step_ms;
        let congestion = &mut self.trail.congestion;
        // An engine also reports a queue while other prompts use up its steps.
        let others_ms = (endpoint.owed_us(fleet.now) / 1_000) as f64 - congestion.compute_ms.unwrap_or(0.0);
        let is_behind_prompts = prefill.is_none() && others_ms > PROMPT_BACKLOG_MS;
        congestion.was_decode_full = endpoint.may_queue(self.demand.tokens) && !is_behind_prompts;
        congestion.was_path_gray = !self.trail.faults.accepted.is_empty()
            && prefill.is_some_and(|from| fleet.path_health(from.endpoint, target.endpoint).state.is_degraded());
    }

    /// Notes the long steps that the responding endpoint has reported meanwhile, and one of its usual pauses for those
    /// that it has yet to report. Call this when the response begins.
    pub(crate) fn note_long_steps(&mut self, fleet: &Fleet) {
        let Some(endpoint) = self.responder().and_then(|target| fleet.engines.endpoint(target.endpoint)) else {
            return;
        };
        let reported_ms = endpoint.fetches.long_step_ms.saturating_sub(self.trail.earlier_long_steps_ms);
        let usual_ms = endpoint.speed.pauses.map_or(0, |pauses| pauses.ms.into());
        self.trail.congestion.long_steps_ms = Some(reported_ms.saturating_add(usual_ms)).filter(|ms| *ms > 0);
    }

    /// The role whose capacity the request waits for. It is found once, when the request first waits.
    pub(super) fn awaited_role(&mut self, fleet: &Fleet) -> EngineRole {
        if let Some(role) = self.trail.congestion.queued_for {
            return role;
        }
        let role = if self.lacks_decode(fleet) { EngineRole::Decode } else { EngineRole::Prefill };
        self.trail.congestion.queued_for = Some(role);
        role
    }

    fn lacks_decode(&self, fleet: &Fleet) -> bool {
        let admission = self.excluded.decode.admission;
        let can_respond = |engine: &&Engine| engine.is_serving() && engine.can_decode(&self.demand);
        let mut ranks = fleet.engines.iter().filter(can_respond).flat_map(|engine| &engine.endpoints);
        if ranks.all(|rank| !rank.has_slot(fleet.now, admission) || rank.openings(admission) == 0) {
            return true;
        }
        let placer = fleet.placer();
        self.place.leaves > 0.0 && placer.is_reserved(&self.demand, self.place.leaves, true)
            || self.excluded.decode.spares.is_some_and(|pace| placer.are_decodes_strained(&self.demand, pace))
    }
}
