//! Session affinity, affinity to the engine that stored a previous response, and detection of hot prefixes, which are
//! too popular for the endpoints that have them cached. The search for an endpoint consults all three.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::{Endpoint, EndpointId, EngineId, Purpose};
use crate::recent::Recent;
use crate::request::{RequestProfile, hash_of};

/// The endpoints that last served a session.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Session {
    prefill: Option<EndpointId>,
    response: Option<EndpointId>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Affinity {
    sessions: Recent<Session>,
    /// The engine that has stored each response.
    responses: Recent<EngineId>,
    /// For each prefix, the total time that its requests have waited beyond what they would have waited on the least
    /// loaded endpoint, in microseconds. The key is the prefix's last block.
    waited_us: Recent<u64>,
    /// The cached prefixes whose requests an outlier has failed, by [`prefix_key`].
    severed: Recent<()>,
}

/// Returns a key for the longest prefix of the prompt that this endpoint has cached, or `None` if it has none cached.
fn prefix_key(demand: &RequestProfile, (id, rank): (EndpointId, &Endpoint)) -> Option<u64> {
    let last_block = demand.blocks.get(rank.prefixes.matching(&demand.blocks).checked_sub(1)?)?;
    Some(hash_of((id.engine, id.rank, last_block)))
}

impl Affinity {
    pub(super) fn session_endpoint(&self, demand: &RequestProfile, purpose: Purpose) -> Option<EndpointId> {
        let session = self.sessions.get(demand.session?)?;
        if purpose == Purpose::Prefill { session.prefill } else { session.response }
    }

    pub(super) fn move_session(&mut self, now: Mono, demand: &RequestProfile, purpose: Purpose, endpoint: EndpointId) {
        let Some(key) = demand.session else { return };
        let mut session = self.sessions.get(key).unwrap_or_default();
        *if purpose == Purpose::Prefill { &mut session.prefill } else { &mut session.response } = Some(endpoint);
        self.sessions.insert_for(demand.client, now, key, session);
    }

    /// Stops routing a request's session and cached prefix to this endpoint. Called when the endpoint has failed the
    /// request and has an unusually high error rate.
    pub(crate) fn sever(&mut self, now: Mono, demand: &RequestProfile, rank: (EndpointId, &Endpoint)) {
        demand.session.into_iter().for_each(|key| self.sessions.remove(key));
        prefix_key(demand, rank).into_iter().for_each(|key| self.severed.insert(now, key, ()));
    }

    /// Whether an endpoint has served the request's session or prefix, and has not failed it since.
    pub(super) fn has_served(&self, demand: &RequestProfile, purpose: Purpose, rank: (EndpointId, &Endpoint)) -> bool {
        self.session_endpoint(demand, purpose) == Some(rank.0)
            || prefix_key(demand, rank).is_some_and(|key| self.severed.get(key).is_none())
    }

    pub(crate) fn forget_sessions(&mut self, is_forgotten: impl Fn(EndpointId) -> bool) {
        self.sessions.change_all(&|Session { prefill, response }| {
            [prefill, response].into_iter().for_each(|endpoint| _ = endpoint.take_if(|id| is_forgotten(*id)));
        });
    }

    pub(super) fn record_response(&mut self, now: Mono, (client, key): (u64, u64), engine: EngineId) {
        self.responses.insert_for(client, now, key, engine);
    }

    /// The number of sessions and responses evicted for lack of space since startup.
    pub(crate) fn dropped(&self) -> u64 {
        self.sessions.dropped_early() + self.responses.dropped_early()
    }

    /// The engine that stores the previous response that this request continues, if known.
    pub(crate) fn storing_engine(&self, demand: &RequestProfile) -> Option<EngineId> {
        self.responses.get(demand.previous_response?)
    }

    pub(crate) fn knows_response(&self, key: u64) -> bool {
        self.responses.get(key).is_some()
    }

    /// Whether a prefix is hot: its requests have together waited as long as computing it on another endpoint would
    /// take. This is the ski-rental rule: whatever requests follow, the total cost is at most twice the optimum.
    pub(super) fn is_hot(&self, last_block: u64, compute_us: u64) -> bool {
        self.waited_us.get(last_block).is_some_and(|waited_us| waited_us >= compute_us)
    }

    pub(super) fn record(&mut self, now: Mono, prefix: PrefixUse) {
        match prefix {
            PrefixUse::Waited { last_block, us } => {
                let before = self.waited_us.get(last_block).unwrap_or(0);
                self.waited_us.insert(now, last_block, before.saturating_add(us));
            }
            PrefixUse::Spread { last_block } => self.waited_us.remove(last_block),
        }
    }
}

/// The effect of a routing choice on the hot-prefix counter of the request's cached prefix.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PrefixUse {
    /// The request accepted a more loaded endpoint to reuse the prefix.
    Waited { last_block: u64, us: u64 },
    /// The prefix was hot, so another endpoint computes it too.
    Spread { last_block: u64 },
}
