//! Models of three cache-aware routers. They see the engines' true queues and caches, which the real ones cannot.

use std::collections::BTreeMap;

use crate::play::{Ending, Front, Response};
use crate::scheduler::{Job, Scheduler, TOKEN_US};
use crate::traffic::Request;
use crate::world::{Call, CallId, Reply, World};

#[derive(Clone, Copy)]
pub(super) enum Rule {
    /// As smg's `cache_aware`: a conversation stays on its rank, unless the loads differ by more than eight requests.
    CacheAware,
    /// As smg's sticky sessions: a conversation stays on the rank that had got the fewest when it began.
    Sticky,
    /// As in `testbed/engines/emulated/rules.py`.
    LlmD,
}

pub(super) struct Rival {
    rule: Rule,
    /// The last rank of each conversation.
    homes: BTreeMap<u64, usize>,
    sessions: usize,
    responses: Vec<(usize, Response)>,
}

fn queued_tokens(rank: &Scheduler) -> u64 {
    let running = rank.running.iter().map(|job| job.prompt.saturating_sub(job.computed));
    running.chain(rank.waiting.iter().map(|job| uncached_tokens(rank, job))).sum()
}

fn uncached_tokens(rank: &Scheduler, job: &Job) -> u64 {
    job.prompt.saturating_sub(job.system + rank.find(job).map_or(0, |(_, tokens)| tokens))
}

impl Rival {
    pub(super) fn new(rule: Rule) -> Self {
        Self { rule, homes: BTreeMap::new(), sessions: 0, responses: Vec::new() }
    }

    fn choose(&mut self, ranks: &[&Scheduler], job: &Job) -> usize {
        let home = self.homes.get(&job.conversation).or_else(|| self.homes.get(&job.parent?.0)).copied();
        self.sessions += usize::from(home.is_none());
        let in_turn = (0..ranks.len()).map(|at| (self.sessions + at) % ranks.len());
        match self.rule {
            Rule::Sticky => home.unwrap_or(self.sessions % ranks.len()),
            Rule::CacheAware => {
                let emptiest = in_turn.min_by_key(|at| ranks[*at].len()).unwrap();
                home.filter(|_| ranks.iter().all(|rank| rank.len() <= ranks[emptiest].len() + 8)).unwrap_or(emptiest)
            }
            Rule::LlmD => {
                let limit = ranks.iter().map(|rank| queued_tokens(rank)).min().unwrap() + (18e6 / TOKEN_US) as u64;
                let order = |at: &usize| {
                    let (queued, uncached) = (queued_tokens(ranks[*at]), uncached_tokens(ranks[*at], job));
                    (5 * uncached > job.prompt || queued > limit, queued + uncached)
                };
                in_turn.min_by_key(order).unwrap()
            }
        }
    }
}

impl Front for Rival {
    fn arrive(&mut self, world: &mut World<'_>, request: usize, body: Request) {
        let ranks = Vec::from_iter(world.engines.iter().flat_map(|engine| &engine.ranks));
        let chosen = self.choose(&ranks, &Job::new(0, body));
        self.homes.insert(body.conversation, chosen);
        let width = world.incident.pools[0].ranks;
        world.send(Call {
            engine: chosen / width,
            rank: Some(chosen % width),
            body,
            request: Some(request),
            ..Call::default()
        });
    }

    fn leave(&mut self, _: &mut World<'_>, _: usize) {}

    fn on_reply(&mut self, world: &mut World<'_>, call: CallId, reply: Reply) {
        let response = match reply {
            Reply::Begun => Response::From(call),
            Reply::Done => Response::Ended(Ending::Served),
            _ => Response::Ended(Ending::Failed(format!("{reply:?}"))),
        };
        self.responses.push((world.calls[call].request.unwrap(), response));
    }

    fn on_timer(&mut self, _: &mut World<'_>, _: usize) {}

    fn responses(&mut self) -> Vec<(usize, Response)> {
        std::mem::take(&mut self.responses)
    }
}
