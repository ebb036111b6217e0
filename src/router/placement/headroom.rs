//! Whether a prompt that yields would leave enough of the fleet to the requests that are due before it.

use super::Placer;
use crate::engines::{Endpoint, EndpointId, Engine, StreamPace};
use crate::health::EndpointHealth;
use crate::queue::Rivals;
use crate::request::RequestProfile;

/// The endpoints that are kept free of long prompts should be at most this busy with the urgent ones, in percent.
const FREE_LOAD_PERCENT: u32 = 50;

impl<'a> Placer<'a> {
    fn usable_ranks(self, engine: &'a Engine) -> impl Iterator<Item = (EndpointId, &'a Endpoint)> {
        let is_usable = self.health.of_engine(self.now, engine) == EndpointHealth::Usable;
        engine.ranks().filter(move |rank| is_usable && self.health.of_rank(self.now, *rank) == EndpointHealth::Usable)
    }

    /// Whether a prompt that cannot be sliced, and that would make its rivals late, may occupy the endpoint `chosen`.
    /// It may if enough others stay free. It also may if all endpoints are free, so that long prompts always get one,
    /// or if none is, because there is then nothing to protect.
    pub(crate) fn may_occupy(self, chosen: EndpointId, rivals: Rivals) -> bool {
        let Some(own) = self.engines.by_id(chosen.engine) else { return true };
        let is_occupied = |rank: &Endpoint| rank.owed_us(self.now) > rivals.measure_us / 2;
        let (mut occupied, mut free, mut taken) = (0, 0, 0);
        for engine in self.engines.peers_of(own).filter(|peer| peer.role() == own.role()).chain([own]) {
            // A long prompt on one of the ranks that run in lockstep holds up all of them.
            let is_lockstep =
                engine.status.steps_together || engine.endpoints.iter().any(|it| it.shared_step.is_some());
            let is_held_up = is_lockstep && engine.endpoints.iter().any(is_occupied);
            for (id, rank) in self.usable_ranks(engine) {
                if is_held_up || is_occupied(rank) {
                    occupied += 1;
                } else if id == chosen || is_lockstep && engine.id == own.id {
                    taken += 1;
                } else {
                    free += 1;
                }
            }
        }
        occupied == 0 || taken == 0 || free >= rivals.load_percent.div_ceil(FREE_LOAD_PERCENT).max(1)
    }

    /// Whether prompts of this urgency have recently had their minimum share of `chosen`, or of an endpoint like it.
    pub(crate) fn has_had_share(self, chosen: EndpointId, urgency: u8) -> bool {
        let Some(own) = self.engines.by_id(chosen.engine) else { return false };
        let engines = self.engines.peers_of(own).filter(|peer| peer.role() == own.role()).chain([own]);
        engines.flat_map(|it| &it.endpoints).any(|it| it.turns.share_due_at.get(&urgency) > Some(&self.now))
    }

    /// Whether the request has usable decode endpoints, and would make protected streams miss their target on each.
    pub(crate) fn are_decodes_strained(self, demand: &RequestProfile, pace: StreamPace) -> bool {
        let mut ranks = self.engines.paired_decodes(demand).flat_map(|engine| self.usable_ranks(engine)).peekable();
        ranks.peek().is_some() && ranks.all(|(_, rank)| rank.is_strained(pace))
    }
}
