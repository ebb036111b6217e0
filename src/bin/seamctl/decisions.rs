//! `seamctl decisions`, `why`, `explain` and `route`: list, explain and request routing decisions.

use clap::Args;
use seam_config::parse_size;
use seam_cores::policy::explain::explain;
use seam_cores::policy::record::DecisionRecord;
use seam_findings::found::Found;
use seam_findings::why::Explanation;
use seam_tools::client::{Client, segment};
use seam_types::api::{RouteRequest, Status};
use seam_types::model::{DecisionId, ModelName, NodeName, Outcome, RequestId, Role, WorkloadName};
use serde_json::Value;

use crate::exit::{Failure, print, print_json};
use crate::number::integer;
use crate::paint::printable;
use crate::query::Agent;
use crate::table::{count, or_dash, unwrapped};

/// The flags of `seamctl decisions`.
#[derive(Args)]
pub(crate) struct Decisions {
    #[command(flatten)]
    agent: Agent,
    /// Print new decisions as they are made, until interrupted.
    #[arg(long)]
    follow: bool,
    /// Include all hosts; the agent queries the other members.
    #[arg(long, conflicts_with = "follow")]
    all: bool,
    /// Show only decisions for this request class.
    #[arg(long)]
    class: Option<WorkloadName>,
    /// Show only decisions with this outcome.
    #[arg(long, value_parser = outcome)]
    outcome: Option<Outcome>,
    /// Maximum number of decisions, 1 to 1000.
    #[arg(long, default_value_t = 20, allow_negative_numbers = true, value_parser = integer(1..=1000_u16))]
    limit: u16,
    /// Print the records as a JSON array, or one per line with --follow.
    #[arg(long)]
    json: bool,
}

/// The flags of `seamctl explain`.
#[derive(Args)]
pub(crate) struct Explain {
    #[command(flatten)]
    lookup: Lookup,
    /// Also print every attempt and candidate, with the costs that were compared.
    #[arg(long, short)]
    verbose: bool,
}

/// The flags of `seamctl why`, which `seamctl explain` has too.
#[derive(Args)]
pub(crate) struct Lookup {
    /// A response's x-request-id or the id in its body, or a decision ID (NODE.GENERATION.NUMBER), from any host.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    id: String,
    #[command(flatten)]
    agent: Agent,
    /// Print the record as JSON.
    #[arg(long)]
    json: bool,
}

/// The flags of `seamctl route`.
#[derive(Args)]
pub(crate) struct Route {
    /// The request's class.
    class: WorkloadName,
    /// The size of the KV transfer, such as 64MiB.
    #[arg(long, default_value = "64MiB", allow_negative_numbers = true, value_parser = parse_size)]
    bytes: u64,
    /// Decide without acquiring a lease.
    #[arg(long)]
    dry_run: bool,
    /// A request ID. Repeating it returns the same lease while that lease is held.
    #[arg(long, value_name = "ID")]
    request_id: Option<RequestId>,
    /// Consider only hosts that serve this model.
    #[arg(long)]
    model: Option<ModelName>,
    /// Decide for another source host, using this agent's view; needs --dry-run.
    #[arg(long, value_name = "NODE", requires = "dry_run")]
    source: Option<NodeName>,
    /// A decode host to exclude; repeatable.
    #[arg(long, value_name = "NODE")]
    exclude: Vec<NodeName>,
    #[command(flatten)]
    agent: Agent,
    /// Print the record as JSON.
    #[arg(long)]
    json: bool,
}

fn outcome(text: &str) -> Result<Outcome, String> {
    let allowed = || Outcome::ALL.iter().map(|outcome| outcome.as_str()).collect::<Vec<_>>().join(", ");
    Outcome::ALL
        .iter()
        .copied()
        .find(|outcome| outcome.as_str() == text)
        .ok_or_else(|| format!("allowed: {}", allowed()))
}

/// Rejects a class that is unknown to the agent and appears in no decision, so that a typo does not look like an idle
/// class.
async fn check_class(client: &Client, class: &WorkloadName) -> Result<(), Failure> {
    let known: Vec<String> = client.get("/v1/classes").await?;
    if known.iter().any(|name| name == class.as_str()) {
        return Ok(());
    }
    let found: Value = client.get(&format!("/v1/mesh/decisions?limit=1&class={}", segment(class.as_str()))).await?;
    if found.pointer("/decisions/0").is_some() {
        return Ok(());
    }
    let status: Status = client.get("/v1/status").await?;
    let known = known.join(", ");
    if status.roles.contains(&Role::Router) || status.members_alive <= 1 {
        return Err(Failure::usage(anyhow::anyhow!("--class: found {class}, allowed one of {known}")));
    }
    eprintln!("seamctl: no decision has the class {class}; a gateway may define it, but this agent has only {known}");
    Ok(())
}

impl Decisions {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.agent.client()?;
        if let Some(class) = &self.class {
            check_class(&client, class).await?;
        }
        if self.follow {
            return self.follow(&client).await;
        }
        let mut query = format!("limit={}", self.limit);
        if let Some(class) = &self.class {
            query.push_str(&format!("&class={}", segment(class.as_str())));
        }
        if let Some(outcome) = self.outcome {
            query.push_str(&format!("&outcome={outcome}"));
        }
        if self.all {
            return crate::mesh::decisions(&client, &query, self.json).await;
        }
        let path = format!("/v1/decisions?{query}");
        if self.json {
            return print_json(&client.get::<Value>(&path).await?);
        }
        let records: Vec<DecisionRecord> = client.get(&path).await?;
        if crate::mesh::is_gateway_of_mesh(&client).await {
            return crate::mesh::decisions(&client, &query, false).await;
        }
        let rows = records.iter().map(|record| {
            [
                record.id.to_string(),
                or_dash(record.ts.map(clock)),
                record.workload.name.to_string(),
                record.outcome.to_string(),
                record.chosen.as_ref().map_or_else(|| "-".to_owned(), target),
                record.candidates.len().to_string(),
                or_dash(record.request_id.as_ref()),
            ]
        });
        let text = unwrapped(["decision", "time (UTC)", "class", "outcome", "chosen", "out of", "request"], rows);
        let example = records.first().map_or_else(|| "ID".to_owned(), |record| record.id.to_string());
        print(&format!("{text}\n{}. Next: seamctl explain {example}\n", count(records.len(), "decision")))
    }

    async fn follow(&self, client: &Client) -> Result<(), Failure> {
        let mut events = client.events("/v1/events").await?;
        while let Some(event) = events.next().await? {
            let Ok(value) = event.json::<Value>() else { continue };
            match value.get("kind").and_then(Value::as_str) {
                Some("decision") => self.show(value.get("record").cloned().unwrap_or_default())?,
                Some("lagged") => {
                    let missed = value.get("missed").and_then(Value::as_u64).unwrap_or_default();
                    eprintln!("seamctl: {missed} events were missed: they arrived faster than they were read");
                }
                _ => {}
            }
        }
        eprintln!("seamctl: the agent closed the event stream");
        Ok(())
    }

    fn show(&self, value: Value) -> Result<(), Failure> {
        let Ok(record) = serde_json::from_value::<DecisionRecord>(value.clone()) else { return Ok(()) };
        let other_class = self.class.as_ref().is_some_and(|class| record.workload.name != *class);
        let other_outcome = self.outcome.is_some_and(|outcome| record.outcome != outcome);
        if other_class || other_outcome {
            return Ok(());
        }
        if self.json {
            return print_json(&value);
        }
        print(&format!(
            "{}  {}  {}  {}  {}\n",
            or_dash(record.ts.map(clock)),
            record.id,
            record.workload.name,
            record.outcome,
            record.chosen.as_ref().map_or_else(|| "-".to_owned(), target),
        ))
    }
}

impl Lookup {
    pub(crate) async fn why(self) -> Result<(), Failure> {
        let client = self.agent.client()?;
        crate::mesh::why(&client, &self.id, self.json).await?;
        if self.json { Ok(()) } else { print(&crate::check::warning(&client, &self.id).await) }
    }
}

impl Explain {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let Lookup { id, agent, json } = &self.lookup;
        let client = agent.client()?;
        let mut own_decision = None;
        let mut unknown_here = None;
        if id.parse::<DecisionId>().is_ok() {
            match client.get::<Value>(&format!("/v1/decisions/{}", segment(id))).await {
                Ok(record) if *json => return print_json(&record),
                Ok(record) => own_decision = Some(serde_json::from_value(record).map_err(Failure::failed)?),
                // Another agent may have made the decision.
                Err(error) if error.status() == Some(404) => unknown_here = Some(error),
                Err(error) => return Err(error.into()),
            }
        }
        let found = match (client.get::<Found>(&format!("/v1/requests/{}", segment(id))).await, own_decision) {
            (Ok(found), _) => found,
            // The agent's own decision can be explained even if the search of the mesh has failed.
            (Err(_), Some(record)) => Found { decisions: vec![record], ..Found::default() },
            (Err(error), None) => return Err(unknown_here.unwrap_or(error).into()),
        };
        let Explanation { answer, details, .. } =
            Explanation::of(id, &found).map_err(|unknown| Failure::failed(anyhow::anyhow!(unknown)))?;
        if *json {
            return print_json(&found);
        }
        let warning = match found.requests.first() {
            Some(request) => crate::check::warning(&client, &request.request_id).await,
            None => String::new(),
        };
        let (text, next) = if self.verbose {
            (format!("{answer}\n{details}"), "seamctl engines, seamctl paths")
        } else {
            (answer, "--verbose shows every attempt and candidate; seamctl status shows the present faults")
        };
        print(&format!("{}{warning}Next: {next}\n", printable(&text)))
    }
}

impl Route {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.agent.client()?;
        let request = RouteRequest {
            workload: self.class,
            kv_bytes: self.bytes,
            request_id: self.request_id,
            model: self.model,
            source: self.source,
            exclude: self.exclude,
            transfer_budget_ms: None,
            dry_run: self.dry_run,
        };
        if self.json {
            return print_json(&client.post::<Value>("/v1/route", &request).await?);
        }
        let record: DecisionRecord = client.post("/v1/route", &request).await?;
        let next = match &record.lease {
            Some(lease) => format!("seamctl lease release {} (it expires in {} ms otherwise)", lease.id, lease.ttl_ms),
            None => "seamctl paths".to_owned(),
        };
        print(&format!("{}\nNext: {next}\n", explain(&record)))
    }
}

/// Formats the chosen host and pool.
fn target(chosen: &seam_cores::policy::record::Chosen) -> String {
    match &chosen.node {
        Some(node) => format!("{node} ({})", chosen.pool),
        None => chosen.pool.to_string(),
    }
}

/// Formats a Unix time in milliseconds as a UTC time of day.
pub(crate) fn clock(ts: u64) -> String {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(ts);
    let text = humantime::format_rfc3339_millis(time).to_string();
    text.split_once('T').map_or(text.clone(), |(_, time)| time.trim_end_matches('Z').to_owned())
}
