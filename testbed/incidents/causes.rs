//! Sorts losses by their probable cause, from the incident and Seam's most frequent error. That is a guess, which
//! `shrink` and `trace` can confirm.

use crate::incident::{Arrivals, Fault, FaultKind, Incident, Pool, Server, Setting, TRAFFIC_S};
use crate::judge::Loss;

/// The largest share of the prefill engines, or of the others, that have a fault at the same time.
fn worst_outage(pool: &Pool, faults: &[&Fault]) -> f64 {
    let is_down = |engine, second| {
        faults.iter().any(|it| it.engine == engine && (it.from_s..=it.to_s.unwrap_or(u64::MAX)).contains(&second))
    };
    let shares = (0..2 * TRAFFIC_S).flat_map(|second| {
        [0..pool.engines, pool.engines..pool.size()].map(|role| {
            role.clone().filter(|engine| is_down(*engine, second)).count() as f64 / role.len().max(1) as f64
        })
    });
    shares.fold(0.0, f64::max)
}

/// `faults` are those of `pool`, with the crashes that requests have caused.
pub(crate) fn probable_cause(
    (loss, detail): (Loss, &str),
    incident: &Incident,
    pool: &Pool,
    faults: &[&Fault],
) -> &'static str {
    use FaultKind::*;
    use Loss::{CutStreams, Failures, Held, Lopsided, Slower, Stranded, Undetected, WrongAnswers};
    let count = |is_kind: fn(FaultKind) -> bool| faults.iter().filter(|fault| is_kind(fault.kind)).count();
    let stops = count(FaultKind::stops_engine);
    let outage = worst_outage(pool, faults);
    let has_bad_metrics = count(|kind| matches!(kind, LateMetrics | LatePolls | FrozenMetrics | PhantomLoad)) > 0;
    let is_late_at_start = faults.iter().any(|it| it.from_s == 0 && matches!(it.kind, Hang | LatePolls));
    let has_backlog = pool.load >= 80 || pool.arrivals == Arrivals::Bursts;
    let has_500s = pool.faulty > 0 || count(|kind| matches!(kind, Flaky(_) | Status(500) | Drain | BrokenPair)) > 0;
    match loss {
        _ if loss >= Loss::GrayPath => "unknown",
        CutStreams => "streams that cannot move are cut",
        Failures if detail.contains("two engines") => "an innocent request is on two engines that stop",
        Failures if is_late_at_start && outage > 0.5 => "the engines have not yet answered a poll with their models",
        Stranded | Lopsided | Slower if pool.server == Server::Plain => "the servers have no metrics",
        Failures
            if incident.has(Setting::StuckAfter)
                && (has_bad_metrics || count(|kind| matches!(kind, Hang | Stall)) > 0) =>
        {
            "engine.stuck_after ends requests that would have been answered"
        }
        Failures if outage > 0.5 && has_backlog && !incident.has(Setting::EngineQueue) => {
            "most engines of a role fail while the gateway holds a backlog"
        }
        Stranded if stops > 1 && outage < 1.0 => "an innocent request is on two engines that stop",
        Failures | Stranded | Slower | WrongAnswers | Undetected if outage > 0.5 => {
            "most engines of a role fail at once"
        }
        Failures if incident.has(Setting::NoRetries) => "retries are off, so each test of an engine fails a request",
        Failures if detail.contains("# times") || detail.contains("# attempts") => "the proxy has one more retry",
        Failures if count(|kind| kind == Status(400)) > 0 => "an engine gives 400s until it stands out from its peers",
        WrongAnswers if count(|kind| kind == Wrong(50)) > 0 => "an engine is wrong only sometimes",
        WrongAnswers => "a wrong engine has more than its share before the verdict",
        Lopsided if incident.has(Setting::EngineQueue) => "a backlog in the engines cannot move",
        Lopsided | Held | Slower if has_bad_metrics || pool.poll_ms > 1_000 => "the metrics are old or wrong",
        Slower if pool.load <= 10 => "there are few answers, and some first wait on a faulty engine",
        Lopsided if has_backlog => "a burst or an overload is queued unevenly inside the engines",
        Stranded if has_backlog => "a copy waits behind a more urgent class, or behind other gateways",
        Held if pool.streamed > 0 && stops + count(|kind| kind == Abort) > 0 => {
            "broken streams wait for the move budget"
        }
        Held if has_500s => "retries wait for a poll, or avoid an idle engine whose last request has failed",
        Held | Lopsided | Slower if count(|kind| matches!(kind, Garbage | Wrong(_))) > 0 => {
            "an engine that was wrong stays excluded until it has passed its checks"
        }
        _ => "unknown",
    }
}
