//! The condition of one member. In gossip a recovering host looks full and a host with a dead engine looks draining;
//! the console tells these cases apart.

use seam_types::api::{EngineLine, MemberLine};
use seam_types::model::{NodeName, PoolName, Role, coded};
use serde::{Deserialize, Serialize};

use super::Report;
use super::text::since;

/// A host counts as empty only after it has been draining for this many milliseconds. Engines are polled twice a
/// second, so an earlier report may miss requests that started just before the drain.
const COUNTED_AFTER_MS: u64 = 1_500;

coded!(
    /// The condition of a member. If several apply, the first listed wins.
    Condition {
        /// No longer a member.
        Down = "down",
        /// A member that did not respond in time.
        Unanswered = "unanswered",
        /// Drained, with no work left: safe to stop.
        Empty = "empty",
        /// Accepts no new work, but still has work in flight.
        Draining = "draining",
        /// Its engine is dead, asleep or stuck.
        EngineDown = "engine_down",
        /// Its agent has restarted, and grants no leases yet.
        Recovering = "recovering",
        /// Its engine has stopped reporting.
        EngineSilent = "engine_silent",
        /// Its engine's time per token is far above that of its pool.
        EngineSlow = "engine_slow",
        /// All of its sessions are in use.
        Full = "full",
        /// Accepts new work.
        Ready = "ready",
    }
);

/// One member. The figures come from its own report, or from gossip if it sent none.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Host {
    /// The host's name.
    pub node: NodeName,
    /// The host's roles.
    pub roles: Vec<Role>,
    /// The pool that it decodes for.
    pub pool: Option<PoolName>,
    /// The host's condition.
    pub condition: Condition,
    /// The condition as text, with its start time.
    pub words: String,
    /// Its engine, if it polls one.
    pub engine: Option<EngineLine>,
    /// Sessions in use and session capacity; `None` if unknown.
    pub sessions: Option<(u32, u32)>,
    /// Requests queued in its engine.
    pub waiting: Option<u32>,
    /// The share of its KV memory that is in use, in [0, 1].
    pub kv_used: Option<f64>,
    /// Its engine's time per token, in milliseconds.
    pub token_time_ms: Option<f64>,
}

impl Host {
    /// Combines a member's gossip with its report. `gone_ms` is when the member went down, if it is down.
    pub(super) fn of(member: &MemberLine, own: Option<&Report>, gone_ms: Option<u64>, now_ms: u64) -> Self {
        let gossip = Report { sessions: member.sessions, recovering: member.recovering, ..Report::default() };
        let report = own.unwrap_or(&gossip);
        let (condition, words) = match own {
            _ if member.state == "down" => (Condition::Down, format!("down{}", since(gone_ms, now_ms))),
            None => (Condition::Unanswered, "does not answer".to_owned()),
            Some(_) => condition(report, now_ms),
        };
        let engine = report.engine.as_ref().or(member.engine.as_ref());
        let is_engine_down = engine.is_some_and(|engine| engine.state != "up");
        let is_known = !report.recovering && !is_engine_down && condition != Condition::Down;
        Self {
            node: member.node.clone(),
            roles: member.roles.clone(),
            pool: member.pool.clone(),
            condition,
            words,
            engine: report.engine.clone(),
            sessions: if is_known { report.sessions } else { None },
            waiting: if is_known { report.waiting } else { None },
            kv_used: if is_known { report.kv_used } else { None },
            token_time_ms: if is_known { report.token_time_ms } else { None },
        }
    }

    /// Whether the host accepts new work.
    #[must_use]
    pub fn takes_work(&self) -> bool {
        matches!(self.condition, Condition::Ready | Condition::EngineSlow | Condition::EngineSilent)
    }

    pub(super) fn is_drained(&self) -> bool {
        matches!(self.condition, Condition::Draining | Condition::Empty)
    }

    /// Its engine, unless that is up.
    pub(super) fn stopped_engine(&self) -> Option<&EngineLine> {
        self.engine.as_ref().filter(|engine| engine.state != "up")
    }

    /// Whether it has this role.
    #[must_use]
    pub fn is(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }
}

fn condition(report: &Report, now_ms: u64) -> (Condition, String) {
    let since = |ms| since(ms, now_ms);
    if let Some(ms) = report.draining_since_ms {
        return match &report.busy[..] {
            [] if now_ms.saturating_sub(ms) >= COUNTED_AFTER_MS => {
                (Condition::Empty, "draining: empty now, you can stop it".to_owned())
            }
            [] => (Condition::Draining, format!("draining{}", since(Some(ms)))),
            busy => (Condition::Draining, format!("draining{} ({})", since(Some(ms)), busy.join("; "))),
        };
    }
    if let Some(engine) = report.engine.as_ref().filter(|engine| engine.state != "up") {
        let state = if engine.state == "unknown" { "not yet reached" } else { &engine.state };
        return (Condition::EngineDown, format!("engine {state}{}", since(report.engine_since_ms)));
    }
    match (report.silent_since_ms, report.slow_times, report.sessions) {
        _ if report.recovering => (Condition::Recovering, "recovering".to_owned()),
        (Some(ms), ..) => (Condition::EngineSilent, format!("engine silent{}", since(Some(ms)))),
        (_, Some(times), _) => {
            (Condition::EngineSlow, format!("engine slow: time per token is {times:.1} times the pool's median"))
        }
        (.., Some((used, capacity))) if used >= capacity => (Condition::Full, "full".to_owned()),
        _ => (Condition::Ready, "ready".to_owned()),
    }
}
