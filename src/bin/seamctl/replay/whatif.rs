//! What-if analysis: replays journals with other rules or other policies.

use seam_findings::found::Found;
use seam_findings::why::Explanation;
use seam_lab::replay::journal::{History, Overview, StrayReport};
use seam_lab::replay::retrial::{Explained, Report, Retrial, Settings, ThresholdChange};
use seam_lab::replay::routing::{Alternatives, ComparedRequest, Comparison, RoutingLogs, recorded_id, request_record};
use seam_lab::timeline::parse_time;
use seam_router::RequestRecord;
use seam_sim::baselines::Choosable;
use seam_types::model::{Profile, RequestId};
use serde::Serialize;

use super::journal::paragraphs;
use super::journal::text::notable;
use super::progress::Progress;
use super::{Replay, agents, paths, routing, usage};
use crate::exit::{Failure, print, print_json};
use crate::paint::{one_line, printable};

/// The JSON of a what-if run: its parameters, the journals' contents and gaps, and its results.
#[derive(Serialize)]
struct Json<'a, T> {
    config: Option<String>,
    /// The profile under test; `None` for the recorded one.
    profile: Option<Profile>,
    rivals_see: Choosable,
    seed: u64,
    thresholds_changed: &'a [ThresholdChange],
    #[serde(flatten)]
    results: T,
    lives: &'a [Overview],
    strays: &'a [StrayReport],
}

/// The results for all requests.
#[derive(Serialize)]
struct AllRequests<'a> {
    #[serde(flatten)]
    agents: &'a Report,
    #[serde(skip_serializing_if = "Option::is_none")]
    routing: Option<&'a Alternatives>,
    #[serde(skip_serializing_if = "Option::is_none")]
    paths: Option<&'a Comparison>,
}

/// The results for the request of `--explain`.
#[derive(Serialize)]
struct OneRequest<'a> {
    #[serde(flatten)]
    agent: Option<&'a Explained>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<&'a ComparedRequest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<RequestRecord>,
}

/// What the agents' journals and the gateways' logs have given.
struct Run<'a> {
    replay: &'a Replay,
    report: Report,
    lives: Vec<Overview>,
    strays: Vec<StrayReport>,
    compared: Option<Comparison>,
}

/// Runs the what-if analysis and prints its report.
pub(super) fn run(replay: &Replay, history: &History, logs: &RoutingLogs) -> Result<(), Failure> {
    if replay.explain.is_none() {
        replay.refuse(|flag| flag == "--at", "needs --explain REQUEST: it selects one of that request's decisions")?;
    }
    let at = replay.at.as_deref().map(parse_time).transpose().map_err(|error| usage(format!("--at: {error}")))?;
    let wanted = replay.explain.as_ref().map(|id| recorded_id(logs, id)).transpose();
    let wanted = wanted.map_err(|error| usage(format!("--explain: {error}")))?;
    let rules = replay.rules()?;
    let routed = routing::what_if(replay, logs)?;
    let settings = Settings {
        rules,
        policies: replay.policies.clone(),
        rivals_see: replay.rivals_see(agents::DEFAULT_VIEW),
        seed: replay.seed(),
        explain: wanted.clone(),
        import: replay.requests.import(replay.seed()),
    };
    let mut retrial = Retrial::new(settings.clone()).map_err(Failure::usage)?;
    let lives = retrial.read(history, Progress::of_journals(history));
    let (report, explained) = retrial.finish().map_err(Failure::usage)?;
    let compared = paths::compare(replay, logs, settings);
    let run = Run { replay, report, lives, strays: history.stray_reports(), compared };
    let Some(id) = wanted else { return run.print_all(routed.as_ref(), !logs.is_empty()) };
    let distance = |time: u64| at.map_or(0, |at| time.abs_diff(at));
    let found = OneRequest {
        agent: explained.iter().min_by_key(|it| distance(it.at)),
        gateway: run.compared.iter().flat_map(|it| &it.explained).min_by_key(|it| distance(it.at)),
        record: request_record(logs, id.as_str(), at),
    };
    run.print_one(&id, found)
}

impl Run<'_> {
    fn print_one(&self, id: &RequestId, found: OneRequest<'_>) -> Result<(), Failure> {
        if found.agent.is_none() && found.gateway.is_none() && found.record.is_none() {
            let why = match &self.compared {
                Some(it) if it.not_reproduced > 0 => routing::not_reproduced(it.not_reproduced),
                _ => "its records are incomplete".to_owned(),
            };
            let request = one_line(self.replay.explain.as_deref().unwrap_or_default());
            let message = format!("--explain: no request {request} was decided in these journals, or {why}");
            return Err(Failure::failed(anyhow::anyhow!(message)));
        }
        if self.replay.json {
            return self.print_json(found);
        }
        let notes = notable(&self.lives, &self.strays);
        let of_agent = found.agent.map(|it| agents::request_text(self.replay, id, it, &self.report, &notes));
        print(&paragraphs([found.record.and_then(record_text), found.gateway.map(paths::request_text), of_agent]))
    }

    /// `routed` is the result of changing the gateways' own rules.
    fn print_all(&self, routed: Option<&Alternatives>, has_logs: bool) -> Result<(), Failure> {
        let Self { replay, report, .. } = self;
        let compared = self.compared.as_ref();
        let notes = notable(&self.lives, &self.strays);
        if replay.json {
            self.print_json(AllRequests { agents: report, routing: routed, paths: compared })?;
        }
        let has_paths = report.requests > 0 || compared.is_some_and(|it| it.requests > 0);
        if !has_paths && routed.is_none_or(|it| it.requests == 0) {
            let why = match routed {
                _ if !has_logs => agents::why_empty(report),
                Some(_) => "no request both began and ended in the gateway's log".to_owned(),
                None => paths::why_empty(compared),
            };
            let files = compared.map(|it| &it.files[..]).or(routed.map(|it| &it.files[..])).unwrap_or_default();
            let message = format!("nothing was replayed: {why}\n{notes}{}", routing::problems("Note: ", files));
            return Err(Failure::failed(anyhow::anyhow!("{}", message.trim_end())));
        }
        if replay.json {
            return Ok(());
        }
        let compared =
            compared.filter(|it| it.with_changed_limits > 0 || routed.is_none() || !replay.policies.is_empty());
        let next = if replay.class_settings().next().is_some() {
            "with the same limits in a file, --config FILE --explain REQUEST shows why a request stays or moves"
        } else if has_paths {
            "--explain REQUEST shows one request as it was and as it would be; --json has everything"
        } else {
            "seamctl journal export writes these requests as a trace, for seamctl compare"
        };
        let of_agents = agents::text(replay, report) + &notes;
        let parts =
            [compared.map(|it| paths::text(replay, it)), Some(of_agents), routed.map(routing::alternatives_text)];
        print(&format!("{}Next: {next}\n", paragraphs(parts)))
    }

    fn print_json(&self, results: impl Serialize) -> Result<(), Failure> {
        print_json(&Json {
            config: self.replay.config.as_ref().map(|file| file.display().to_string()),
            profile: self.replay.profile,
            rivals_see: self.replay.rivals_see(agents::DEFAULT_VIEW),
            seed: self.replay.seed(),
            thresholds_changed: &self.report.thresholds_changed,
            results,
            lives: &self.lives,
            strays: &self.strays,
        })
    }
}

/// Explains a request as `seamctl explain --verbose` did while its gateway ran.
fn record_text(record: RequestRecord) -> Option<String> {
    let found = Found { requests: vec![record], ..Found::default() };
    Some(printable(Explanation::of("", &found).ok()?.into_why().text.trim_end()) + "\n")
}
