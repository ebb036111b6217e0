//! Looks twice a second at who waits in the router and who is in the engines, for the rules of the queue.

use crate::observer::Streak;
use crate::play::Outcome;
use crate::traffic::Request;
use crate::world::World;

/// What one pool's queue has done.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueObserver {
    /// Batch requests are held, and are fewer than a tenth of those in the engines.
    pub(crate) starved: Streak,
    /// A strict request is held while a batch request runs.
    pub(crate) behind_batch: Streak,
    /// For each client, the sum of its requests in the engines over the samples in which all clients had some held.
    pub(crate) sessions: Vec<usize>,
}

impl QueueObserver {
    pub(crate) fn sample<'a>(
        &mut self,
        world: &World<'_>,
        pool: usize,
        in_flight: impl Iterator<Item = (&'a Request, &'a Outcome)>,
    ) {
        let mut held = Vec::new();
        let mut in_engines = Vec::new();
        for (request, outcome) in in_flight.filter(|(request, _)| request.pool == pool) {
            if outcome.calls.iter().any(|id| world.calls[*id].is_open) {
                in_engines.push(request);
            } else {
                held.push(request);
            }
        }
        let batch = in_engines.iter().filter(|it| it.is_batch).count();
        self.starved.sample(world.now, held.iter().any(|it| it.is_batch) && 10 * batch < in_engines.len());

        let mut ranks = world.engines.iter().filter(|it| it.pool == pool).flat_map(|engine| &engine.ranks);
        let runs_batch = ranks.any(|rank| rank.running.iter().any(|job| job.is_batch));
        self.behind_batch.sample(world.now, runs_batch && held.iter().any(|it| !it.is_batch));

        let clients = world.incident.pools[pool].clients;
        self.sessions.resize(clients as usize, 0);
        if (0..clients).all(|client| held.iter().any(|it| it.client == client)) {
            // Recorded coding agents have API keys of their own, which are not the pool's clients.
            for request in in_engines.iter().filter(|it| it.client < clients) {
                self.sessions[request.client as usize] += 1;
            }
        }
    }
}
