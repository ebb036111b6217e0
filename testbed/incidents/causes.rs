//! Sorts losses by their probable cause. Each rule describes incidents whose shrunk forms were traced to that cause, so
//! for any other incident it is a guess, which `shrink` can confirm.

use crate::incident::{Fault, FaultKind, Incident, Pool, Server, Setting, TRAFFIC_S};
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
pub(crate) fn probable_cause(loss: Loss, incident: &Incident, pool: &Pool, faults: &[&Fault]) -> &'static str {
    use FaultKind::*;
    use Loss::{CutStreams, Failures, Held, Lopsided, Slower, Stranded, Undetected, WrongAnswers};
    let count = |is_kind: fn(FaultKind) -> bool| faults.iter().filter(|fault| is_kind(fault.kind)).count();
    let stops = count(|kind| matches!(kind, Crash | Hang | Stall));
    let outage = worst_outage(pool, faults);
    let has_bad_metrics = count(|kind| matches!(kind, LateMetrics | LatePolls | FrozenMetrics | PhantomLoad)) > 0;
    match loss {
        CutStreams => "streams that cannot move are cut",
        Stranded | Lopsided | Slower if pool.server == Server::Plain => "the servers have no metrics",
        Failures if incident.has(Setting::StuckAfter) && count(|kind| kind == LatePolls) > 0 => {
            "engine.stuck_after ends requests on an engine whose polls are late"
        }
        Failures | Stranded if stops > 1 && outage < 1.0 => "an innocent request is on two engines that stop",
        Failures | Stranded | Slower | WrongAnswers | Undetected if outage > 0.5 => {
            "most engines of a role fail at once"
        }
        Failures if incident.has(Setting::NoRetries) => "retries are off, so each test of an engine fails a request",
        Failures if count(|kind| matches!(kind, Flaky(_))) > 1 => {
            "the proxy has more attempts on engines that fail at random"
        }
        WrongAnswers if count(|kind| kind == Wrong(50)) > 0 => "an engine is wrong only sometimes",
        WrongAnswers => "a wrong engine has more than its share before the verdict",
        Lopsided if incident.has(Setting::EngineQueue) => "a backlog in the engines cannot move",
        Lopsided | Held | Slower if has_bad_metrics || pool.poll_ms > 1_000 => "the metrics are old or wrong",
        Slower if pool.load <= 10 => "there are few answers, and some first wait on a faulty engine",
        _ => "unknown",
    }
}
