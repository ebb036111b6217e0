//! Plays an incident through Seam and through the plain proxy, and judges each model's requests by themselves. The
//! judge knows none of Seam's rules: it sees what clients and engines have seen, and what Seam shows to operators.

mod agents;
mod detail;
mod paths;
mod queue;
mod repairs;

use std::collections::BTreeMap;
use std::fmt;

pub(crate) use self::detail::Detail;
use crate::causes::probable_cause;
use crate::gateway::{self, Seam};
use crate::incident::{Agents, Fault, FaultKind, Incident, Setting};
use crate::observer::can_move;
use crate::play::{Ending, Outcome, Play};
use crate::proxy::Proxy;
use crate::traffic::{self, Request, answer_time};
use crate::world::{Call, SECOND, Time};

/// Seam's mean answer may take this many times as long as the proxy's, plus `SLOWER_BY`.
const SLOWER_TIMES: f64 = 1.5;
const SLOWER_BY: Time = SECOND;
/// The longest time for which a request may stay on a rank that has stopped, plus the time of two answers, after which
/// a healthy rank must have had a slot for it.
const MAX_STRANDED: Time = 60 * SECOND;
/// The longest time for which requests may be held beside a healthy rank that is half idle.
const MAX_HELD: Time = 3 * SECOND;
/// The further time for which requests may take turns after two engines have stopped, to show whether one is the cause.
const MAX_TRIALS: Time = 15 * SECOND;
/// A healthy rank may be idle beside another's backlog for this much longer than behind the proxy.
const MAX_LOPSIDED: Time = 5 * SECOND;
/// The longest time from a rank's first wrong answer until it gets no more requests, plus the time of two answers.
const MAX_UNDETECTED: Time = 45 * SECOND;
/// Two crashes make a request a suspect, and the third is the proof.
const MAX_CRASHES_BY_ONE_REQUEST: usize = 3;

/// The most failures that Seam may have where the proxy has this many. Two equal routers differ too, since it is chance
/// which requests are on an engine when it fails.
fn allowed(of_proxy: usize, requests: usize) -> usize {
    of_proxy + 2 + (2.0 * (of_proxy as f64).sqrt()) as usize + requests / 200
}

/// The ways to lose an incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Loss {
    /// More requests failed than through the proxy.
    Failures,
    /// That is so only if the streams count that cannot move.
    CutStreams,
    /// That is so only if wrong answers count.
    WrongAnswers,
    Slower,
    Stranded,
    Held,
    Lopsided,
    /// A request failed in a pool in which no engine had a fault.
    Bystander,
    Undetected,
    FalseVerdict,
    Crashes,
    GrayPath,
    FalseGray,
    HangingTransfer,
    CostlyTests,
    /// These are the rules of the queue.
    Overstayed,
    Starved,
    UnfairShare,
    NotPreempted,
    MissedTarget,
    /// These are judged after a repair, with and without agents.
    NoReturn,
    StaleFinding,
    /// These compare the play with agents to the one without.
    AgentFailures,
    AgentSlower,
    AgentDelays,
    AgentFirstTokens,
    AgentRecomputes,
    AgentUnsplit,
    AgentStranded,
    AgentIdle,
    Leak,
    Panic,
}

/// The good requests of one pool or more.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) requests: usize,
    pub(crate) failed: usize,
    pub(crate) cut: usize,
    pub(crate) wrong: usize,
    /// The time that the requests took which both routers have served.
    pub(crate) time: Time,
}

impl Tally {
    pub(crate) fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.cut += other.cut;
        self.wrong += other.wrong;
        self.time += other.time;
    }

    fn unserved(&self) -> usize {
        self.failed + self.cut + self.wrong
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, failed, cut, wrong, .. } = self;
        write!(f, "of {requests} requests, {failed} failed, {cut} were cut, and {wrong} were wrong")
    }
}

#[derive(Debug, Default)]
pub(crate) struct Judgement {
    pub(crate) losses: BTreeMap<Loss, Detail>,
    pub(crate) causes: BTreeMap<Loss, &'static str>,
    /// The proxy has failed more requests, by the same margin.
    pub(crate) is_won: bool,
    pub(crate) seam: Tally,
    pub(crate) proxy: Tally,
    pub(crate) with_agents: Tally,
}

pub(crate) fn judge(incident: &Incident, is_tracing: bool) -> Judgement {
    std::panic::catch_unwind(|| play_both(incident, is_tracing)).unwrap_or_else(|_| Judgement {
        losses: BTreeMap::from([(Loss::Panic, Detail::count(1, "the message is on stderr".to_owned()))]),
        ..Judgement::default()
    })
}

fn play_seam<'a>(
    incident: &'a Incident,
    requests: &'a [Request],
    agents: Option<Agents>,
    is_tracing: bool,
) -> (Play<'a>, Seam) {
    let mut play = Play::new(incident, requests);
    let mut seam = match agents {
        Some(agents) => Seam::with_agents(&mut play.world, gateway::rules(incident), agents),
        None => Seam::new(&mut play.world, gateway::rules(incident)),
    };
    seam.is_tracing = is_tracing;
    if agents.is_some() {
        seam.trace(0, || "the same incident with agents".to_owned());
    }
    play.run(&mut seam);
    (play, seam)
}

fn play_both(incident: &Incident, is_tracing: bool) -> Judgement {
    let requests = traffic::requests(incident);
    let (ours, seam) = play_seam(incident, &requests, None, is_tracing);
    let meshed = incident.agents.map(|agents| play_seam(incident, &requests, Some(agents), is_tracing));
    let mut theirs = Play::new(incident, &requests);
    let mut proxy = Proxy::new(&mut theirs.world);
    theirs.run(&mut proxy);

    let mut judgement = Judgement::default();
    for pool in 0..incident.pools.len() {
        let comparison = Comparison { incident, pool, ours: &ours, theirs: &theirs };
        let mut earlier = std::mem::take(&mut judgement.losses);
        comparison.judge_outcomes(&mut judgement);
        comparison.judge_waits(&seam, &mut judgement.losses);
        comparison.judge_queue(&mut judgement.losses);
        comparison.judge_target(&mut judgement.losses);
        comparison.judge_checks(&seam, &mut judgement.losses);
        comparison.judge_paths(&mut judgement.losses);
        comparison.judge_hanging_transfers(&mut judgement.losses);
        comparison.judge_tests(&mut judgement.losses);
        comparison.judge_findings(&seam, &mut judgement.losses);
        comparison.judge_repairs(&seam, None, &mut judgement.losses);
        if let Some((play, seam)) = &meshed {
            let comparison = Comparison { incident, pool, ours: play, theirs: &ours };
            comparison.judge_agents(&mut judgement.losses);
            comparison.judge_target(&mut judgement.losses);
            comparison.judge_repairs(seam, incident.agents, &mut judgement.losses);
            judgement.with_agents.add(&comparison.tally(play));
        }
        for (loss, Detail { text: detail, .. }) in &judgement.losses {
            let cause =
                probable_cause((*loss, detail), incident, &incident.pools[pool], &Vec::from_iter(comparison.faults()));
            judgement.causes.entry(*loss).or_insert(cause);
        }
        judgement.losses.append(&mut earlier);
    }
    if !seam.is_idle() || meshed.is_some_and(|(_, seam)| !seam.is_idle()) {
        judgement.losses.insert(Loss::Leak, Detail::count(1, "a count has not returned to zero".to_owned()));
    }
    judgement
}

fn seconds(time: Time) -> String {
    format!("{:.1} s", time as f64 / 1e6)
}

/// Both plays, for one pool.
struct Comparison<'a> {
    incident: &'a Incident,
    pool: usize,
    ours: &'a Play<'a>,
    theirs: &'a Play<'a>,
}

impl Comparison<'_> {
    /// The good requests that were sent in both plays.
    fn requests(&self) -> impl Iterator<Item = usize> {
        (0..self.ours.requests.len()).filter(|at| {
            let Request { pool, defect, .. } = self.ours.requests[*at];
            pool == self.pool
                && defect.is_none()
                && [self.ours, self.theirs].iter().all(|it| it.outcomes[*at].sent_at.is_some())
        })
    }

    fn faults(&self) -> impl Iterator<Item = &Fault> {
        self.ours.world.faults.iter().filter(|fault| fault.pool == self.pool)
    }

    fn is_served_by_both(&self, request: usize) -> bool {
        [self.ours, self.theirs].iter().all(|play| play.outcomes[request].ending == Some(Ending::Served))
    }

    fn tally(&self, play: &Play<'_>) -> Tally {
        let mut tally = Tally::default();
        for request in self.requests() {
            let Outcome { ending, relayed, sent_at, ended_at, .. } = &play.outcomes[request];
            tally.requests += 1;
            match ending {
                _ if relayed.iter().any(|call| play.world.calls[*call].is_wrong) => tally.wrong += 1,
                None | Some(Ending::Left | Ending::Served) => {}
                Some(_) if self.has_timed_out(play, request) => {}
                Some(_) if !relayed.is_empty() && !can_move(self.incident, self.pool) => tally.cut += 1,
                Some(Ending::Failed(_) | Ending::Unanswered) => tally.failed += 1,
            }
            if self.is_served_by_both(request) {
                tally.time += ended_at - sent_at.unwrap();
            }
        }
        tally
    }

    /// The most frequent way in which Seam has failed requests, without its numbers.
    fn usual_failure(&self) -> String {
        let mut counts = BTreeMap::<String, usize>::new();
        for request in self.requests() {
            let text = match &self.ours.outcomes[request].ending {
                Some(Ending::Failed(why)) => why.replace(|letter: char| letter.is_ascii_digit(), "#"),
                Some(Ending::Unanswered) => "unanswered".to_owned(),
                _ => continue,
            };
            *counts.entry(text).or_default() += 1;
        }
        counts.into_iter().max_by_key(|(_, count)| *count).map(|(text, _)| text).unwrap_or_default()
    }

    fn judge_outcomes(&self, judgement: &mut Judgement) {
        let (ours, theirs) = (self.tally(self.ours), self.tally(self.theirs));
        let losses = &mut judgement.losses;
        let most = allowed(theirs.unserved(), ours.requests);
        let counts = [
            (Loss::Failures, ours.failed),
            (Loss::CutStreams, ours.failed + ours.cut),
            (Loss::WrongAnswers, ours.unserved()),
        ];
        if let Some((loss, count)) = counts.into_iter().find(|(_, count)| *count > most) {
            losses.insert(
                loss,
                Detail::count(
                    count,
                    format!("{count} against {} of {}: {}", theirs.unserved(), ours.requests, self.usual_failure()),
                ),
            );
        }
        if self.faults().next().is_none() && ours.unserved() > 0 {
            losses.insert(
                Loss::Bystander,
                Detail::count(ours.unserved(), format!("{} failed: {}", ours.unserved(), self.usual_failure())),
            );
        }
        // A router that fails more requests has less work for its healthy engines, so its speed is no measure.
        let is_won = theirs.unserved() > allowed(ours.unserved(), ours.requests);
        let served = self.requests().filter(|request| self.is_served_by_both(*request)).count().max(1) as u64;
        let (our_mean, their_mean) = (ours.time / served, theirs.time / served);
        if !is_won && our_mean > (their_mean as f64 * SLOWER_TIMES) as Time + SLOWER_BY {
            losses.insert(
                Loss::Slower,
                Detail::time(
                    our_mean,
                    format!("{served} answers took {} each against {}", seconds(our_mean), seconds(their_mean)),
                ),
            );
        }
        let planned = self.incident.faults.iter().filter(|fault| fault.pool == self.pool && !fault.kind.is_of_agent());
        let crashes = self.faults().count() - planned.count();
        if crashes > MAX_CRASHES_BY_ONE_REQUEST {
            losses.insert(Loss::Crashes, Detail::count(crashes, format!("one request crashed {crashes} engines")));
        }
        judgement.is_won |= is_won;
        judgement.seam.add(&ours);
        judgement.proxy.add(&theirs);
    }

    fn judge_waits(&self, seam: &Seam, losses: &mut BTreeMap<Loss, Detail>) {
        let observer = &self.ours.observer;
        let limit = MAX_STRANDED + 2 * answer_time(&self.incident.pools[self.pool]);
        let stranded = self.requests().map(|at| (observer.stranded[at].longest, at)).max();
        if let Some((time, request)) =
            stranded.filter(|(time, _)| *time > limit && !self.incident.has(Setting::NoRetries))
        {
            losses.insert(
                Loss::Stranded,
                Detail::time(
                    time,
                    format!("request {request} stayed for {} on a rank that had stopped", seconds(time)),
                ),
            );
        }
        let held = observer.held[self.pool];
        let stops = self.faults().filter(|fault| fault.kind.stops_engine()).count();
        let max_held = if stops > 1 { MAX_HELD + MAX_TRIALS } else { MAX_HELD };
        if held.longest > max_held && !seam.has_deferred() {
            losses.insert(
                Loss::Held,
                Detail::time(
                    held.longest,
                    format!(
                        "requests waited beside free capacity for {}, until {}",
                        seconds(held.longest),
                        seconds(held.ended_at)
                    ),
                ),
            );
        }
        let lopsided = observer.lopsided[self.pool];
        if lopsided.longest > self.theirs.observer.lopsided[self.pool].longest + MAX_LOPSIDED {
            losses.insert(
                Loss::Lopsided,
                Detail::time(
                    lopsided.longest,
                    format!(
                        "a rank was idle beside a backlog for {}, until {}",
                        seconds(lopsided.longest),
                        seconds(lopsided.ended_at)
                    ),
                ),
            );
        }
    }

    fn judge_checks(&self, seam: &Seam, losses: &mut BTreeMap<Loss, Detail>) {
        let pool = &self.incident.pools[self.pool];
        let first = self.ours.world.first_engine(self.pool);
        let is_healthy = |engine: &usize| self.faults().all(|fault| fault.engine != *engine);
        let healthy = (0..pool.engines).filter(is_healthy).count();
        let has_control = healthy > 0 && (pool.prefills == 0 || (pool.engines..pool.size()).any(|it| is_healthy(&it)));
        let has_bad_pair = self.faults().any(|fault| fault.kind == FaultKind::CorruptPair);
        // Without a healthy pair, nothing tells which side of a transfer is wrong.
        let can_tell = pool.prefills == 0 || has_control && !has_bad_pair;
        if let Some(engine) =
            (0..pool.size()).filter(is_healthy).find(|it| can_tell && seam.called_wrong.contains(&(first + it)))
        {
            losses
                .insert(Loss::FalseVerdict, Detail::count(1, format!("the healthy engine {engine} was called wrong")));
        }
        // If most engines have faults, wrong ones may take what the healthy ones have no capacity for.
        let is_minority = 2 * (0..pool.size()).filter(is_healthy).count() >= pool.size();
        let can_avoid = has_control && (is_minority || pool.load as usize * pool.engines <= 50 * healthy);
        let is_for_good =
            |it: &&Fault| matches!(it.kind, FaultKind::Garbage | FaultKind::Wrong(100)) && it.to_s.is_none();
        for fault in self.faults().filter(is_for_good).filter(|_| can_avoid) {
            let is_there =
                |call: &&Call| call.engine == first + fault.engine && fault.rank.is_none_or(|it| Some(it) == call.rank);
            let wrong =
                || self.ours.world.calls.iter().filter(is_there).filter(|call| call.is_wrong && call.request.is_some());
            let began = wrong().map(|call| call.last_token_at).filter(|at| *at >= fault.from_s * SECOND).min();
            let limit = began.map_or(Time::MAX, |at| at + MAX_UNDETECTED + 2 * answer_time(pool));
            let late = wrong().filter(|call| call.sent_at > limit).count();
            if late > 0 {
                losses.insert(
                    Loss::Undetected,
                    Detail::count(
                        late,
                        format!("the wrong engine {} got {late} requests after {}", fault.engine, seconds(limit)),
                    ),
                );
            }
        }
    }
}
