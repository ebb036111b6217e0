//! `seamctl check`: checks the output of engines and pairs now, and shows the evidence of wrong output.

mod fleet;
mod fleet_text;

use std::time::{Duration, UNIX_EPOCH};

use anyhow::anyhow;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgMatches, Args};
use seam_daemon::service::checks::CheckOrder;
use seam_router::{CheckMode, CheckReport, Finding, Grade, LastResult, Part};
use seam_tools::client::{Client, ClientError, segment};
use seam_types::api::Done;
use tokio::time::{Instant, sleep};

use crate::exit::{Failure, print, print_json};
use crate::paint::one_line;
use crate::query::QueryFlags;
use crate::table::{count, paragraph, span};
use fleet::Fleet;

pub(crate) const PATH: &str = "/v1/checks";
pub(crate) const EXAMPLES: &str = "Examples:
  seamctl check --worker-urls http://gpu-0:8000 http://gpu-1:8000    # needs no gateway
  seamctl check --prefill http://gpu-0:8000 --decode http://gpu-1:8000

With a running gateway:
  seamctl check                     # after a rollout; the exit status is 1 if something is wrong
  seamctl check http://gpu-1:8000
  seamctl check --requests          # the requests that may have got wrong answers";

const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// At most this many endpoints and pairs are named for each result.
const MAX_NAMED: usize = 10;

#[derive(Args)]
pub(crate) struct Check {
    /// The name or URL of one engine, which is checked with its pairs [default: all].
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    engine: Option<String>,
    /// Send only the short prompt, and not the cached and the long one.
    #[arg(long, conflicts_with = "requests")]
    quick: bool,
    /// Check nothing, and list the ids of the requests that wrong engines and pairs served since their last pass.
    #[arg(long)]
    requests: bool,
    #[command(flatten)]
    flags: QueryFlags,
    #[command(flatten)]
    fleet: Fleet,
}

impl Check {
    pub(crate) async fn run(self, matches: &ArgMatches) -> Result<(), Failure> {
        if Fleet::is_given(matches) {
            return self.fleet.run(matches, self.flags.json).await;
        }
        let client = self.flags.agent.client()?;
        let engine = self.engine.as_deref().map(|engine| format!("&engine={}", segment(engine))).unwrap_or_default();
        let forward = crate::engines::forwarding(&client).await;
        let path = format!("{PATH}?requests={}{engine}&{forward}", self.requests);
        if self.requests {
            let report: CheckReport = client.get(&path).await.map_err(failure)?;
            return if self.flags.json { print_json(&report) } else { print_requests(&report, self.engine.as_deref()) };
        }
        let order = CheckOrder { engine: self.engine, is_quick: self.quick };
        client.post::<Done>(&format!("{PATH}?{forward}"), &order).await.map_err(failure)?;
        let mut report = settled(&client, &path).await?;
        report.findings.retain(|finding| finding.ended_ms.is_none());
        if self.flags.json { print_json(&report) } else { print(&text(&report)) }?;
        let has_failed = |it: &LastResult| matches!(it.grade, Some(Grade::Timeout | Grade::Failed));
        let problem = if !report.findings.is_empty() {
            "found wrong output".to_owned()
        } else if report.is_pending {
            format!("the checks did not finish in {} s", TIMEOUT.as_secs())
        } else if report.results.iter().any(has_failed) {
            "some checks got no response".to_owned()
        } else if report.results.iter().all(|it| it.grade != Some(Grade::Right)) {
            "nothing has passed".to_owned()
        } else {
            return Ok(());
        };
        Err(Failure::failed(anyhow!(problem)))
    }
}

/// Polls the report until no check is pending or the timeout expires, and returns it.
pub(crate) async fn settled(client: &Client, path: &str) -> Result<CheckReport, ClientError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let report: CheckReport = client.get(path).await?;
        if !report.is_pending || Instant::now() >= deadline {
            return Ok(report);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Formats the active findings of wrong output, for other commands to print. The text is empty if there are no findings
/// or no gateway.
pub(crate) async fn evidence(client: &Client, query: &str) -> String {
    let findings =
        client.get::<CheckReport>(&format!("{PATH}?{query}")).await.map(|report| report.findings).unwrap_or_default();
    findings.iter().filter(|finding| finding.ended_ms.is_none()).map(finding_text).collect()
}

/// Returns a warning if the endpoint or pair that served this request was later found to give wrong output.
pub(crate) async fn warning(client: &Client, request_id: &str) -> String {
    let report = client.get::<CheckReport>(&format!("{PATH}?requests=true")).await;
    let findings = report.map(|report| report.findings).unwrap_or_default();
    let found = findings.iter().find(|finding| finding.requests.iter().flatten().any(|id| id == request_id));
    found.map(|finding| format!("This response may be wrong:\n{}", finding_text(finding))).unwrap_or_default()
}

/// A finding, with the received text below the expected one. Both are quoted and escaped.
fn finding_text(finding: &Finding) -> String {
    let now_ms = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
    let ago = |ms: u64| span(now_ms.saturating_sub(ms));
    let sentence = match finding.ended_ms {
        Some(ms) => format!("From {} ago until {} ago: {}.", ago(finding.since_ms), ago(ms), finding.headline()),
        None => format!("{}; {}.", finding.headline(), finding.action()),
    };
    let texts =
        finding.sample.as_ref().map(|it| format!("  expected  {:?}\n  received  {:?}\n", it.expected, it.received));
    let is_transfer = matches!(finding.part, Part::Sending | Part::Receiving | Part::Pair);
    let advice = if is_transfer { " Decode engines may have cached corrupt KV: flush or restart them." } else { "" };
    paragraph(&one_line(&(sentence + advice)), 0) + &texts.unwrap_or_default()
}

fn text(report: &CheckReport) -> String {
    let mut text: String = report.findings.iter().map(|finding| finding_text(finding) + "\n").collect();
    let is_found = |it: &&LastResult| {
        let is_part =
            |name| report.findings.iter().any(|finding| finding.concerns(name) || finding.part == Part::Model);
        it.grade == Some(Grade::Wrong) && [&it.engine].into_iter().chain(&it.decode).any(is_part)
    };
    let with = |grade| report.results.iter().filter(move |it| it.grade == grade && !is_found(it));
    let (pairs, endpoints): (Vec<_>, Vec<_>) = with(Some(Grade::Right)).partition(|it| it.decode.is_some());
    let pairs = if pairs.is_empty() { String::new() } else { format!(" and {}", count(pairs.len(), "pair")) };
    text += &format!("{}{pairs} passed.\n", count(endpoints.len(), "endpoint"));
    for (grade, what) in [
        (Some(Grade::Wrong), "Failed, but no verdict is possible"),
        (Some(Grade::Timeout), "Timed out"),
        (Some(Grade::Failed), "Returned an error"),
        (Some(Grade::Rejected), "Rejected the request"),
        (None, "Not checked, because an engine is down, drained or wrong, or lists no single model"),
    ] {
        let mut names: Vec<String> = with(grade).map(name).collect();
        let more = names.len().saturating_sub(MAX_NAMED);
        names.truncate(MAX_NAMED);
        names.extend((more > 0).then(|| format!("and {more} more")));
        text.extend((!names.is_empty()).then(|| paragraph(&format!("{what}: {}.", names.join(", ")), 0)));
    }
    for (model, why) in report.models.iter().filter_map(|it| Some((&it.model, it.cannot_be_checked.as_ref()?))) {
        text += &paragraph(&one_line(&format!("The output of the model {model} cannot be checked: {why}.")), 0);
    }
    for (model, warning) in report.models.iter().filter_map(|it| Some((&it.model, it.warning.as_ref()?))) {
        text += &paragraph(&one_line(&format!("The model {model} is not fully checked: {warning}.")), 0);
    }
    text + if report.findings.is_empty() { "Next: seamctl engines\n" } else { "Next: seamctl check --requests\n" }
}

fn name(LastResult { engine, rank, decode, .. }: &LastResult) -> String {
    match (rank, decode) {
        (_, Some(decode)) => format!("{engine} to {decode}"),
        (Some(rank), None) => format!("{engine} rank {rank}"),
        (None, None) => engine.to_string(),
    }
}

/// Prints each affected request id once, one per line, for use by scripts. All other text goes to standard error.
fn print_requests(CheckReport { mode, findings, .. }: &CheckReport, engine: Option<&str>) -> Result<(), Failure> {
    match engine {
        _ if !findings.is_empty() => {}
        _ if *mode == CheckMode::Off => eprintln!("This gateway checks no output: gateway.output_check is \"off\"."),
        Some(engine) => eprintln!("This gateway has found no wrong output of {}.", one_line(engine)),
        None => eprintln!("This gateway has found no wrong output."),
    }
    let mut seen = std::collections::BTreeSet::new();
    for finding in findings {
        let ids = finding.requests.as_deref().unwrap_or_default();
        eprint!("{}", finding_text(finding));
        let new: Vec<String> = ids.iter().filter(|id| seen.insert(*id)).map(|id| one_line(id) + "\n").collect();
        let repeated = if new.len() < ids.len() {
            format!(", {} of them listed above", ids.len() - new.len())
        } else {
            String::new()
        };
        eprintln!("This gateway has records of {} since its last pass{repeated}.", count(ids.len(), "request"));
        print(&new.concat())?;
    }
    Ok(())
}

fn failure(error: ClientError) -> Failure {
    if matches!(error, ClientError::Unreachable { .. }) {
        eprintln!("To examine engines without a gateway: seamctl check --worker-urls URL...");
    }
    error.into()
}
