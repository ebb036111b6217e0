//! Renders a decision record as text for `seamctl explain`: the choice, its reason, and each candidate's numbers.

use std::cmp::Ordering;
use std::fmt::Write as _;

use seam_types::model::{Blame, ENGINE_RAIL, Mode, Mover, Outcome, PathId, PathState, Profile, Reason};
use seam_types::page::Page;

use super::record::{CandidateRecord, DecisionRecord};
use super::round::round4;
use super::select::{SelectionPolicy, Skipped};

pub use seam_types::page::MAX_COLUMNS;

/// Renders `record` as text, in lines at most [`MAX_COLUMNS`] wide.
#[must_use]
pub fn explain(record: &DecisionRecord) -> String {
    let mut page = Page::default();
    page.line(0, &headline(record));
    page.line(2, &conclusion(record));
    page.line(2, &demand(record));
    let has_costs = record.candidates.iter().any(|candidate| candidate.gateway_cost_ms.is_some());
    let policy = record.candidates.iter().find_map(|candidate| candidate.selection_policy);
    if has_costs {
        page.line(2, "ranked by cost, in which a path beyond the class's limits counts a multiple of its delay");
    } else if !record.id.is_of_gateway()
        && let Some(policy) = policy
    {
        page.line(2, ranking(record.profile, policy));
    }
    if let Some(lease) = &record.lease {
        page.line(2, &format!("lease {} for {} bytes, {} ms to deliver", lease.id, lease.kv_bytes, lease.ttl_ms));
    }
    if record.attempt > 1 {
        let earlier = record.parent.as_ref().map_or_else(String::new, |parent| format!(", after decision {parent}"));
        page.line(2, &format!("attempt {}{earlier}", record.attempt));
    }
    match record.candidates.len() {
        0 => page.line(0, "no candidates: no path to any decode host is known"),
        1 => page.line(0, "1 candidate:"),
        many if record.candidates.iter().any(|it| it.topology.alternates as usize >= many) => {
            page.line(0, &format!("{many} of the candidates:"));
        }
        many => page.line(0, &format!("{many} candidates:")),
    }
    for candidate in &record.candidates {
        page.line(2, &verdict(record, candidate));
        if !is_out_of_service(candidate) {
            page.line(6, &evidence(candidate));
        }
    }
    page.text()
}

/// Renders the verdict on the candidate for `path` as one line. Returns `None` if there is no such candidate.
#[must_use]
pub fn explain_candidate(record: &DecisionRecord, path: &PathId) -> Option<String> {
    let on_path = |candidate: &&CandidateRecord| candidate.target.path.as_ref() == Some(path);
    record.candidates.iter().find(on_path).map(|candidate| verdict(record, candidate))
}

pub fn headline(record: &DecisionRecord) -> String {
    let request = record.request_id.as_ref().map_or_else(String::new, |id| format!(", request {id}"));
    let node = record.node.as_ref().map_or_else(String::new, |node| format!(" by {node}"));
    let mode = match record.mode {
        Mode::Enforce => "",
        Mode::Advise => ", advisory",
        Mode::Observe => ", observed only",
    };
    format!(
        "decision {}{node}{request}: {} ({}, policy {}, profile {}{mode})",
        record.id, record.outcome, record.workload.name, record.policy, record.profile
    )
}

/// Summarises the choice and its reason in one line.
pub fn conclusion(record: &DecisionRecord) -> String {
    let Some(chosen) = record.candidates.iter().find(|candidate| candidate.chosen) else {
        return match record.candidates.len() {
            0 => "nothing was chosen: there were no candidates".to_owned(),
            _ if record.id.is_of_gateway() => "the request was served unsplit, and avoided these gray paths".to_owned(),
            _ if record.candidates.iter().any(|it| it.admissible) && record.mover == Some(Mover::Engine) => {
                "nothing was chosen: the agent has no path to the cheapest host, so the gateway chooses".to_owned()
            }
            many => format!("nothing was chosen: none of {many} is admissible for class {}", record.workload.name),
        };
    };
    let name = name(record, chosen);
    let spared = spared(record).unwrap_or_default();
    let why = match record.outcome {
        _ if record.id.is_of_gateway() && record.policy != "seam" => {
            format!("the policy {} ignores the health of paths", record.policy)
        }
        Outcome::ReroutedToAlternate if record.mover == Some(Mover::Engine) && !spared.is_empty() => {
            format!("rerouted to preserve headroom on {spared}, as class {} tolerates its path", record.workload.name)
        }
        Outcome::Admitted if record.id.is_of_gateway() && chosen.health.sample_count == 0 => {
            "its path has not been measured yet, and no fault of it is known".to_owned()
        }
        Outcome::Admitted if record.candidates.iter().any(|other| has_lost_on_cost(other, chosen)) => {
            "it is healthy, and costs less than others that are as healthy".to_owned()
        }
        Outcome::Admitted => "it is healthy, and no admissible candidate is healthier".to_owned(),
        Outcome::AdmittedDespiteDegradation if chosen.path_state == PathState::Healthy => {
            format!("no path has fresh telemetry, and class {} does not require it", record.workload.name)
        }
        Outcome::AdmittedDespiteDegradation => {
            format!(
                "it is {}, class {} tolerates that, and no admissible candidate is healthier",
                chosen.path_state, record.workload.name
            )
        }
        Outcome::ReroutedToAlternate => rerouted(record, chosen),
        Outcome::AdmittedLeastBad if record.candidates.iter().any(is_last_resort_for_slow_engine) => {
            "the admissible candidates have slow engines, and it is the least bad of the rest".to_owned()
        }
        Outcome::AdmittedLeastBad if record.candidates.iter().any(|it| it.admissible && it.code != chosen.code) => {
            "it is not admissible, but the admissible candidates cost more, or it is being tried for a repair"
                .to_owned()
        }
        Outcome::AdmittedLeastBad => "nothing was admissible, and it is the least bad".to_owned(),
        Outcome::NoAdmissiblePool => "it was used even though no candidate was admissible".to_owned(),
    };
    format!("{name} was chosen: {why}")
}

/// A healthy candidate that was left to other classes.
fn spared(record: &DecisionRecord) -> Option<String> {
    record.candidates.iter().find(|it| it.skipped_reason == Some(Skipped::HealthySpared)).map(|it| name(record, it))
}

fn has_lost_on_cost(candidate: &CandidateRecord, chosen: &CandidateRecord) -> bool {
    let costs = candidate.cost_ms().zip(chosen.cost_ms());
    candidate.path_state == chosen.path_state
        && candidate.skipped_reason == Some(Skipped::SlowerQuote)
        && costs.is_some_and(|(own, best)| own > best)
}

/// Whether the candidate is a last resort only because its engine is slow.
fn is_last_resort_for_slow_engine(candidate: &CandidateRecord) -> bool {
    candidate.skipped_reason == Some(Skipped::LastResort)
        && candidate.code != Reason::AdmittedLeastBad
        && candidate.detail.is_none()
        && candidate.gateway_cost_ms.is_none()
}

fn slower_tokens(candidate: &CandidateRecord) -> String {
    match candidate.capacity.token_time_ratio {
        Some(ratio) => format!("its time per token is {ratio:.1} times its pool's median"),
        None => "its time per token is above its pool's median".to_owned(),
    }
}

fn rerouted(record: &DecisionRecord, chosen: &CandidateRecord) -> String {
    let health_key = |candidate: &CandidateRecord| {
        [candidate.path_state.severity(), round4(candidate.gfs), candidate.capacity.utilization]
    };
    let admissible = record.candidates.iter().filter(|candidate| candidate.admissible);
    let healthiest =
        admissible.min_by(|left, right| health_key(left).partial_cmp(&health_key(right)).unwrap_or(Ordering::Equal));
    match healthiest {
        Some(healthiest) if !healthiest.chosen => {
            let behind = healthiest
                .skipped_reason
                .map_or_else(String::new, |skipped| format!(": {}", why_behind(skipped, healthiest, Some(chosen))));
            format!("{} is the healthiest, but ranks behind it{behind}", name(record, healthiest))
        }
        _ => "another candidate is healthier, but ranks behind it".to_owned(),
    }
}

fn demand(record: &DecisionRecord) -> String {
    let workload = &record.workload;
    let limit_ms = record.transfer_sla_ms.unwrap_or(workload.latency_sla_ms);
    let effective = workload.effective_criticality();
    let raised = if effective > workload.criticality { format!(" (counts as {effective:.2})") } else { String::new() };
    let mut text = format!(
        "{}: criticality {:.2}{raised}, p99 at most {} ms, jitter tolerance {:.2}",
        workload.name, workload.criticality, limit_ms, workload.jitter_tolerance
    );
    if workload.is_release_path {
        text.push_str(", release path");
    }
    if workload.is_prefill_decode_strict {
        text.push_str(", prefill/decode strict");
    }
    text
}

fn ranking(profile: Profile, policy: SelectionPolicy) -> &'static str {
    match (profile, policy) {
        (Profile::Mesh, SelectionPolicy::HeadroomFirst) => {
            "ranked headroom_first: spare healthy paths, then soft limit, load, time per token, state, gfs band, \
             tie-break"
        }
        (Profile::Mesh, SelectionPolicy::HealthFirst) => {
            "ranked health_first: state, then gfs band, time per token, soft limit, load, tie-break"
        }
        (Profile::Mesh, SelectionPolicy::Balanced) => {
            "ranked balanced: soft limit, then state, time per token, load, gfs band, tie-break"
        }
        (Profile::Reference, SelectionPolicy::HeadroomFirst) => {
            "ranked headroom_first: spare healthy paths, then soft limit, utilization, state, gfs, sessions left"
        }
        (Profile::Reference, SelectionPolicy::HealthFirst) => {
            "ranked health_first: state, then gfs, soft limit, utilization, sessions left"
        }
        (Profile::Reference, SelectionPolicy::Balanced) => {
            "ranked balanced: soft limit, then state, utilization, gfs, sessions left"
        }
    }
}

fn verdict(record: &DecisionRecord, candidate: &CandidateRecord) -> String {
    let name = name(record, candidate);
    if candidate.chosen {
        let mut text = format!("{name}: chosen, {}{}", candidate.code, tolerated_limit(record, candidate));
        if let (Some(detail), Some(_), None) = (&candidate.detail, candidate.gateway_cost_ms, &record.lease) {
            // Writing to a string cannot fail.
            let _ = write!(text, ", without a lease: {detail}");
        }
        text
    } else if candidate.admissible {
        let behind = candidate.skipped_reason.map_or_else(String::new, |skipped| {
            let best = record.candidates.iter().find(|candidate| candidate.chosen);
            format!(": {}", why_behind(skipped, candidate, best))
        });
        format!("{name}: admissible, not chosen{behind}")
    } else {
        match &candidate.detail {
            Some(detail) => format!("{name}: refused, {detail}"),
            None => format!("{name}: refused, {}", refusal(record, candidate)),
        }
    }
}

fn tolerated_limit(record: &DecisionRecord, candidate: &CandidateRecord) -> String {
    match (candidate.observed, candidate.limit) {
        (Some(observed), Some(limit))
            if candidate.code == Reason::AdmittedDespiteDegradation && candidate.path_state == PathState::Healthy =>
        {
            format!(": criticality {observed:.2} of {} ≤ {limit:.2} allowed without telemetry", record.workload.name)
        }
        (Some(observed), Some(limit)) if candidate.code == Reason::AdmittedDespiteDegradation => format!(
            ": criticality {observed:.2} of {} ≤ {limit:.2} allowed on {}",
            record.workload.name, candidate.path_state
        ),
        (Some(observed), Some(limit))
            if candidate.code == Reason::AdmittedLeastBad && record.mover == Some(Mover::Engine) =>
        {
            // The candidate was admitted as the least bad although it broke a rule, and the record has no
            // field that names this rule. Infer the rule by finding which of these figures equals `observed`.
            let figures = [
                (candidate.health.p99_latency_ms, Reason::RejectedLatencySlaViolation),
                (candidate.health.jitter_ms, Reason::RejectedJitterIntolerance),
                (record.workload.effective_criticality(), Reason::RejectedCriticalityTooHighForState),
                (candidate.path_state.severity(), Reason::RejectedPoolState),
            ];
            match figures.into_iter().find(|(figure, _)| *figure == observed && observed > limit) {
                Some((_, code)) => format!(": {}", refusal(record, &CandidateRecord { code, ..candidate.clone() })),
                None => String::new(),
            }
        }
        _ => String::new(),
    }
}

/// Describes why the candidate ranks behind `best`, with the numbers compared.
fn why_behind(skipped: Skipped, candidate: &CandidateRecord, best: Option<&CandidateRecord>) -> String {
    let Some(best) = best else { return skipped.to_string() };
    let cost_ms = candidate.cost_ms();
    let best_ms = best.cost_ms();
    if let (Skipped::SlowerQuote, Some(cost_ms), Some(best_ms)) = (skipped, cost_ms, best_ms)
        && cost_ms > best_ms
    {
        let is_gateways = candidate.agent_cost_ms.or(best.agent_cost_ms).is_none();
        return format!("{} cost {cost_ms} ms > {best_ms} ms", if is_gateways { "gateway" } else { "total" });
    }
    match skipped {
        Skipped::HealthySpared => {
            format!(
                "this class tolerates a {} path, so healthy paths are kept for classes that need them",
                best.path_state
            )
        }
        Skipped::SoftSaturated => format!(
            "soft saturated, {} active ≥ soft limit {}",
            candidate.capacity.active_sessions, candidate.capacity.soft_limit
        ),
        Skipped::HigherUtilization => {
            format!("utilization {:.4} > {:.4}", candidate.capacity.utilization, best.capacity.utilization)
        }
        Skipped::HigherSeverity => format!(
            "state {} (severity {:.2}) > {} ({:.2})",
            candidate.path_state,
            candidate.path_state.severity(),
            best.path_state,
            best.path_state.severity()
        ),
        Skipped::HigherGfs => format!("gfs {:.4} > {:.4}", candidate.gfs, best.gfs),
        Skipped::FewerRemaining => {
            format!("{} sessions left < {}", candidate.capacity.remaining, best.capacity.remaining)
        }
        Skipped::LastResort if is_last_resort_for_slow_engine(candidate) => slower_tokens(candidate),
        Skipped::LastResort => match &candidate.detail {
            Some(detail) => format!("{detail}: used only as a last resort"),
            None => format!("it is {}, and used only as a last resort", candidate.path_state),
        },
        Skipped::SlowerTokens => slower_tokens(candidate),
        Skipped::SlowerQuote => match (&candidate.detail, candidate.predicted_ms, best.predicted_ms) {
            (Some(detail), ..) => detail.to_string(),
            (None, ..) if cost_ms.is_none() && best_ms.is_some() => {
                "the request cost less on the chosen prefill and decode endpoints".to_owned()
            }
            (_, Some(this), Some(that)) if this <= that && cost_ms.is_some() => "its offer was no better".to_owned(),
            (_, Some(this), Some(that)) => format!("predicted transfer time {this:.2} ms > {that:.2} ms"),
            _ => "its predicted transfer time is longer".to_owned(),
        },
        Skipped::LaterBackend => "tied with the chosen candidate, whose backend is configured first".to_owned(),
        Skipped::TieHash => "tied with the chosen candidate, and lost the tie-break".to_owned(),
        Skipped::LaterInList => "tied with the chosen candidate, but later in the list".to_owned(),
    }
}

/// Why a candidate is not admissible, with the numbers compared.
pub fn refusal(record: &DecisionRecord, candidate: &CandidateRecord) -> String {
    let class = &record.workload.name;
    let (Some(observed), Some(limit)) = (candidate.observed, candidate.limit) else {
        return describe_reason(candidate.code).to_owned();
    };
    match candidate.code {
        Reason::RejectedCapacity if observed < limit => format!("{observed} KV bytes free < {limit} requested"),
        Reason::RejectedCapacity if candidate.is_on_trial() => {
            "its path is on trial after a failed transfer, and takes one request at a time".to_owned()
        }
        Reason::RejectedCapacity => format!("full: {observed} active ≥ capacity {limit}"),
        Reason::RejectedPoolState => {
            format!("state {} admits no traffic, severity {observed:.2} > {limit:.2}", candidate.path_state)
        }
        Reason::RejectedPrsTooHigh => format!("propagation risk {observed:.4} > {limit:.4}"),
        Reason::RejectedLatencySlaViolation => format!("p99 {observed:.2} ms > {limit:.2} ms allowed for {class}"),
        Reason::RejectedJitterIntolerance => format!("jitter {observed:.2} ms > {limit:.2} ms allowed for {class}"),
        Reason::RejectedCriticalityTooHighForState => {
            format!("criticality {observed:.2} of {class} > {limit:.2} allowed on {}", candidate.path_state)
        }
        Reason::RejectedUnproven => format!("unproven: {observed} fresh samples < {limit} required"),
        Reason::RejectedStale => format!("stale: no sample for {observed} ms > {limit} ms"),
        Reason::RejectedBandwidth => {
            format!("bandwidth {:.0} % of expected < {:.0} %", observed * 100.0, limit * 100.0)
        }
        Reason::RejectedTransferBudget => {
            format!("predicted {observed:.2} ms > {limit:.2} ms left in the transfer budget")
        }
        Reason::Admitted
        | Reason::AdmittedDespiteDegradation
        | Reason::ReroutedToAlternate
        | Reason::NoAdmissiblePool
        | Reason::AdmittedLeastBad
        | Reason::RejectedDraining
        | Reason::RejectedRecovering
        | Reason::RejectedIncompatible
        | Reason::RejectedLeaseRefused
        | Reason::RejectedOverride => {
            format!("{} (observed {observed}, limit {limit})", describe_reason(candidate.code))
        }
    }
}

pub(super) fn describe_reason(code: Reason) -> &'static str {
    match code {
        Reason::Admitted => "admitted",
        Reason::AdmittedDespiteDegradation => "admitted despite degradation",
        Reason::RejectedPoolState => "its state admits no traffic",
        Reason::RejectedPrsTooHigh => "propagation risk too high",
        Reason::RejectedLatencySlaViolation => "p99 latency too high",
        Reason::RejectedJitterIntolerance => "jitter too high",
        Reason::RejectedCriticalityTooHighForState => "the class is too critical for the path's state",
        Reason::RejectedCapacity => "no free capacity",
        Reason::ReroutedToAlternate => "admitted, though not the healthiest",
        Reason::NoAdmissiblePool => "nothing admissible",
        Reason::AdmittedLeastBad => "the least bad",
        Reason::RejectedUnproven => "too few fresh samples",
        Reason::RejectedStale => "its telemetry is stale",
        Reason::RejectedDraining => "not accepting requests: it is draining, or its engine is down",
        Reason::RejectedRecovering => {
            "recovering: it restarted, and leases from before the restart may still be in use"
        }
        Reason::RejectedIncompatible => "different model or compatibility tag",
        Reason::RejectedLeaseRefused => "it granted no lease",
        Reason::RejectedTransferBudget => "too slow for the transfer budget",
        Reason::RejectedOverride => "excluded by an operator's override, or by the caller",
        Reason::RejectedBandwidth => "its bandwidth collapsed",
    }
}

/// Whether the candidate was refused whatever its figures were. They may then be from before its engine failed.
fn is_out_of_service(candidate: &CandidateRecord) -> bool {
    candidate.code == Reason::RejectedDraining
        || candidate.code == Reason::RejectedPoolState && candidate.observed.is_none()
}

fn evidence(candidate: &CandidateRecord) -> String {
    let mut text = candidate.path_state.to_string();
    if candidate.health.sample_count == 0 {
        text.push_str(", no samples");
    } else {
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            ", gfs {:.4}, p99 {:.2} ms, jitter {:.2} ms, drops {:.2} % in {} samples",
            candidate.gfs,
            candidate.health.p99_latency_ms,
            candidate.health.jitter_ms,
            candidate.health.mean_drop_rate * 100.0,
            candidate.health.sample_count
        );
    }
    let sessions = sessions(candidate);
    let _ = write!(
        text,
        "; {sessions}; prs {:.4}, fae {:.4}, {} of {} alternates available",
        candidate.prs, candidate.fae, candidate.topology.available_alternates, candidate.topology.alternates
    );
    if let Some(predicted_ms) = candidate.predicted_ms {
        let _ = write!(text, "; predicted {predicted_ms:.2} ms");
    }
    if let Some(cost_ms) = candidate.gateway_cost_ms {
        let _ = write!(text, "; gateway cost {cost_ms} ms");
    }
    if let Some(cost_ms) = candidate.agent_cost_ms {
        let _ = write!(text, "; the agent adds {cost_ms} ms for its probes and the host's sessions");
    }
    if let Some(ratio) = candidate.health.bandwidth_ratio {
        let _ = write!(text, "; bandwidth {:.0} %", ratio * 100.0);
    }
    if candidate.health.failed_bytes > 0 {
        let _ = write!(text, "; a transfer of {} bytes failed", candidate.health.failed_bytes);
    }
    if let Some(blame) = candidate.blame {
        text.push_str(match blame {
            Blame::Source => "; blame on the source: several of its paths are degraded, or its NIC is faulty",
            Blame::Destination => "; blame on the destination: several paths to it are degraded, or its NIC is faulty",
            Blame::Between if candidate.target.path.as_ref().is_some_and(PathId::is_between_engines) => {
                "; blame on the network between the two engines"
            }
            Blame::Between if candidate.path_state == PathState::Healthy => "; blame on its rail",
            Blame::Between => "; blame on the path itself: other paths to and from both ends are healthy",
        });
    }
    text
}

fn sessions(candidate: &CandidateRecord) -> String {
    let active = candidate.capacity.active_sessions;
    let max = candidate.capacity.max_capacity;
    // A recovering host reports itself as full whatever its load.
    if candidate.code == Reason::RejectedRecovering {
        "free sessions unknown".to_owned()
    } else if active > max {
        format!("{active} requests for {max} sessions")
    } else {
        format!("{active} of {max} sessions")
    }
}

/// Returns the shortest unambiguous name of the candidate: its host, plus rail and backend if the host has several
/// paths, or its pool if there is no host.
pub fn name(record: &DecisionRecord, candidate: &CandidateRecord) -> String {
    let target = &candidate.target;
    let Some(node) = &target.node else { return target.pool.to_string() };
    let several = record.candidates.iter().filter(|other| other.target.node.as_ref() == Some(node)).count() > 1;
    match &target.path {
        Some(path) if record.id.is_of_gateway() && path.rail.as_str() == ENGINE_RAIL => {
            format!("{}>{node}", path.source)
        }
        Some(path) if record.id.is_of_gateway() => format!("{}>{node}/{}", path.source, path.rail),
        Some(path) if several => format!("{node}/{}/{}", path.rail, path.backend),
        _ => node.to_string(),
    }
}
