//! Follows what every agent says of its engine. A stream that ends is asked for again, after a pause that
//! grows; nobody is blamed for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{FleetLink, others};
use crate::agent::links::Links;
use crate::agent::serve::questions::Question;
use crate::engine::Card;
use crate::model::{Generation, NodeName, Role};

/// How often it is looked who is there.
const LOOK: Duration = Duration::from_millis(250);
/// Who is to blame for what is asked in each so-manieth round.
const BLAME_ROUNDS: u32 = 4;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A host that has an engine is asked more often.
const LONGEST_SILENCE: Duration = Duration::from_secs(5);
/// So often in a row without an answer, some seconds in all, an agent counts as gone.
const SILENT_ROUNDS: u32 = 3;

/// Keeps the fleet for as long as it is polled.
pub(crate) async fn follow(links: Arc<Links>, node: NodeName) {
    let fleet = links.fleet.clone();
    let mut tasks = JoinSet::new();
    let (mut followed, mut members) = (Followed::default(), Followed::default());
    if let Some(engine) = links.engine.get() {
        let (own, fleet, mut card, clock) = (node.clone(), fleet.clone(), engine.card(), links.clock);
        tasks.spawn(async move {
            loop {
                let now = Card::clone(&card.borrow_and_update());
                fleet.hear(clock.now().mono, &own, now);
                if card.changed().await.is_err() {
                    return;
                }
            }
        });
    }
    let mut rounds = 0_u32;
    let mut look = interval(LOOK);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        look.tick().await;
        while tasks.try_join_next().is_some() {}
        let hosts = links.hosts(|record| record.has_role(Role::Prefill) || record.has_role(Role::Decode));
        for host in followed.only(&hosts) {
            fleet.lock().gone(links.clock.now().mono, &host);
        }
        reconcile(&fleet, &links, &node, &followed);
        followed.all(hosts, |host| tasks.spawn(follow_one(links.clone(), fleet.clone(), host)));
        if links.gateway.get().is_some() {
            // Any agent may have a gateway, and no record says so.
            let all = links.hosts(|_| true);
            members.only(&all);
            members.all(all, |member| tasks.spawn(others::hear(links.clone(), node.clone(), member)));
        }
        rounds += 1;
        if rounds.is_multiple_of(BLAME_ROUNDS)
            && let Some(policy) = links.policy.get()
            && let Ok(Some(blamed)) = policy.read(|core, _| core.view().blamed_sources()).await
        {
            fleet.lock().blamed(&blamed);
        }
    }
}

/// One task for each life of a member.
#[derive(Default)]
struct Followed(BTreeMap<NodeName, (Generation, AbortHandle)>);

impl Followed {
    /// Ends those of all other lives, and says whose they were.
    fn only(&mut self, lives: &BTreeMap<NodeName, Generation>) -> Vec<NodeName> {
        let mut ended = Vec::new();
        self.0.retain(|node, (life, task)| {
            let stays = lives.get(node) == Some(life);
            if !stays {
                task.abort();
                ended.push(node.clone());
            }
            stays
        });
        ended
    }

    /// Starts those that are missing.
    fn all(&mut self, lives: BTreeMap<NodeName, Generation>, mut start: impl FnMut(NodeName) -> AbortHandle) {
        for (node, life) in lives {
            self.0.entry(node).or_insert_with_key(|node| (life, start(node.clone())));
        }
    }
}

async fn follow_one(links: Arc<Links>, fleet: Arc<FleetLink>, host: NodeName) {
    let Ok(question) = serde_json::to_vec(&Question::Engine) else { return };
    let (mut pause, mut silent, mut has_engine) = (FIRST_PAUSE, 0_u32, false);
    loop {
        let answers = match links.mesh.get() {
            Some(mesh) => mesh.ask(&host, &question).await,
            None => return,
        };
        if let Some(mut answers) = answers {
            while let Some(answer) = answers.next().await {
                if let Ok(card) = serde_json::from_slice::<Card>(&answer) {
                    fleet.hear(links.clock.now().mono, &host, card);
                    (pause, silent, has_engine) = (FIRST_PAUSE, 0, true);
                }
            }
        }
        // A host without an engine has nothing to say, and one of the first release never will.
        sleep(pause).await;
        silent += 1;
        if has_engine && silent == SILENT_ROUNDS {
            // Others may still hear it. What it said last is no word on its engine any more.
            fleet.lock().gone(links.clock.now().mono, &host);
        }
        pause = (pause * 2).min(if has_engine { LONGEST_SILENCE } else { LONGEST_PAUSE });
    }
}

/// Decode hosts whose engine is not known are known as such, and whoever is not followed any more is gone,
/// even if its last word came while it went.
fn reconcile(fleet: &FleetLink, links: &Links, own: &NodeName, followed: &Followed) {
    let mut fleet = fleet.lock();
    let known: Vec<NodeName> = fleet.cards().map(|(node, _)| node.clone()).collect();
    for node in known.iter().filter(|node| *node != own && !followed.0.contains_key(*node)) {
        fleet.gone(links.clock.now().mono, node);
    }
    for node in links.hosts(|record| record.has_role(Role::Decode)).into_keys() {
        fleet.member(&node, &[Role::Decode]);
    }
}
