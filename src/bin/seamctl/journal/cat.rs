//! `seamctl journal cat`: prints every entry as one JSON object per line.

use std::io::{BufWriter, ErrorKind, Write};
use std::path::PathBuf;

use clap::Args;
use seam_cores::policy;
use seam_journal::{Entry, Input, Part, Turn, Unknown};
use seam_lab::replay::journal::{Item, Life, What, missing, not_understood, to_json};
use seam_lab::replay::routing::{FileReport, RoutingEntry, RoutingLogs, Snapshot};
use serde::Serialize;
use serde_json::{Error, Value, json};

use crate::exit::Failure;
use crate::replay::{self, routing};

/// The flags of `seamctl journal cat`.
#[derive(Args)]
pub(crate) struct Cat {
    /// Journal segments, or directories of them.
    #[arg(value_name = "FILE|DIR", required = true)]
    files: Vec<PathBuf>,
    /// Print only the entries of this core (state machine): health, policy, ledger, mesh or routing.
    #[arg(long, value_name = "CORE", value_parser = part)]
    part: Option<Core>,
    /// Print only steps with a significant output, such as a decision or a state change.
    #[arg(long)]
    said: bool,
    /// Include the contents of snapshots.
    #[arg(long)]
    snapshots: bool,
}

/// A core whose steps are recorded.
#[derive(Clone, Copy, PartialEq)]
enum Core {
    InSegments(Part),
    Routing,
}

fn part(text: &str) -> Result<Core, String> {
    let found = Part::ALL.iter().find(|part| part.as_str() == text).copied().map(Core::InSegments);
    let found = found.or((text == "routing").then_some(Core::Routing));
    found.ok_or_else(|| "allowed: health, policy, ledger, mesh, routing".to_owned())
}

impl Cat {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let logs = routing::find(&self.files)?;
        let history = replay::open_beside(&self.files, &logs)?;
        let mut out = BufWriter::new(std::io::stdout().lock());
        let mut damaged = 0_u64;
        let mut other_formats = false;
        for incarnation in history.lives() {
            for item in incarnation.items() {
                match &item.what {
                    What::Segment(_) => {}
                    What::Skipped(skipped) => {
                        written(out.flush())?;
                        eprintln!("seamctl: {}: {}", item.place.path.display(), not_understood(skipped));
                    }
                    What::Entry(entry) if self.wants(entry) => {
                        let line = self.line(incarnation, &item, entry).map_err(Failure::failed)?;
                        written(writeln!(out, "{line}"))?;
                    }
                    What::Entry(_) => {}
                    What::Missing(numbers) => {
                        written(out.flush())?;
                        eprintln!("seamctl: {}: before this file, {}", item.place.path.display(), missing(numbers));
                    }
                    What::Broken(broken) => {
                        written(out.flush())?;
                        other_formats |= broken.is_of_other_format();
                        damaged += u64::from(!broken.is_torn_end() && !broken.is_of_other_format());
                        eprintln!("seamctl: {}: {}", item.place.path.display(), broken.fault);
                    }
                }
            }
        }
        let routing_files = self.print_routing(&logs, &mut out)?;
        written(out.flush())?;
        eprint!("{}", routing::problems("seamctl: ", &routing_files));
        for stray in history.stray_reports() {
            damaged += 1;
            eprintln!("seamctl: {}: {}", stray.file.display(), stray.error);
        }
        match damaged {
            0 if other_formats => Err(Failure::usage(anyhow::anyhow!(replay::OTHER_FORMATS))),
            0 => routing::check(&routing_files),
            _ => Err(Failure::failed(anyhow::anyhow!(
                "some journal entries cannot be read; `seamctl journal verify` lists the damaged files"
            ))),
        }
    }

    fn print_routing(&self, logs: &RoutingLogs, out: &mut impl Write) -> Result<Vec<FileReport>, Failure> {
        if self.part.is_some_and(|part| part != Core::Routing) {
            return Ok(Vec::new());
        }
        let mut result = Ok(());
        let files = logs.read(|file, entry| {
            if result.is_ok() && (!self.said || matches!(entry, RoutingEntry::Step { decision: Some(_), .. })) {
                result = self.routing_entry(&entry, file.original_input).map_err(Failure::failed).and_then(|entry| {
                    let path = file.path.display();
                    let node = &file.header.node;
                    let generation = file.header.generation;
                    let line = json!({
                        "file": path.to_string(), "at": file.at, "node": node, "generation": generation, "entry": entry,
                    });
                    written(writeln!(out, "{line}"))
                });
            }
        });
        result.map(|()| files)
    }

    fn routing_entry(&self, entry: &RoutingEntry<Snapshot>, original_input: Option<&Value>) -> Result<Value, Error> {
        Ok(match entry {
            RoutingEntry::Snapshot { router, lost, .. } if self.snapshots => {
                let state = match router {
                    Snapshot::Own(router) => to_json(router)?,
                    Snapshot::Foreign(state) => state.clone(),
                };
                json!({ "kind": "snapshot", "part": "routing", "lost": lost, "snapshot": state })
            }
            RoutingEntry::Snapshot { lost, .. } => json!({ "kind": "snapshot", "part": "routing", "lost": lost }),
            RoutingEntry::Step { now, input, decision } => {
                let input = match original_input {
                    Some(original) => original.clone(),
                    None => to_json(input)?,
                };
                json!({ "kind": "step", "part": "routing", "now": now, "input": input, "decision": decision })
            }
            RoutingEntry::Response { request, output_tokens, ids } => {
                json!({ "kind": "response", "part": "routing", "request": request, "output_tokens": output_tokens, "ids": ids })
            }
            RoutingEntry::Request { record, target_share } => {
                json!({ "kind": "request", "part": "routing", "record": to_json(record)?, "target_share": target_share })
            }
            RoutingEntry::Event { ts, text } => json!({ "kind": "event", "part": "routing", "ts": ts, "text": text }),
        })
    }

    fn wants(&self, entry: &Entry) -> bool {
        let said = match entry {
            Entry::Turn(Turn { said, .. }) | Entry::Unknown(Unknown { said, .. }) => !said.is_empty(),
            _ => false,
        };
        self.part.is_none_or(|part| entry.part().map(Core::InSegments) == Some(part)) && (said || !self.said)
    }

    fn line(&self, incarnation: &Life, item: &Item, entry: &Entry) -> Result<Value, Error> {
        let mut json = self.entry(entry)?;
        if let Entry::Turn(Turn { input: Input::Policy(input), .. }) = entry
            && let policy::Input::Route { forecast: Some(forecast), .. }
            | policy::Input::Serve { forecast: Some(forecast), .. } = input
            && let Some(fields) = json.as_object_mut()
        {
            fields.insert("costs".to_owned(), json!(forecast.costs()));
        }
        Ok(json!({
            "file": item.place.path.display().to_string(),
            "at": item.place.at,
            "node": incarnation.node,
            "generation": incarnation.generation,
            "entry": json,
        }))
    }

    fn entry(&self, entry: &Entry) -> Result<Value, Error> {
        Ok(match entry {
            Entry::Snapshot(snapshot) if self.snapshots => {
                json!({ "kind": "snapshot", "part": snapshot.part(), "snapshot": inside(snapshot)? })
            }
            Entry::Snapshot(snapshot) => json!({ "kind": "snapshot", "part": snapshot.part() }),
            Entry::Turn(turn) => json!({
                "kind": "turn",
                "part": turn.input.part(),
                "now": turn.now,
                "input": inside(&turn.input)?,
                "said": to_json(&turn.said)?,
                "digest": format!("{:016x}", turn.digest),
            }),
            Entry::Gap(gap) => json!({
                "kind": "gap", "part": gap.part, "lost": gap.lost, "since": gap.since, "until": gap.until,
            }),
            Entry::Panicked(input, now) => {
                json!({ "kind": "panicked", "part": input.part(), "now": now, "input": inside(input)? })
            }
            Entry::Closed(now) => json!({ "kind": "closed", "now": now }),
            Entry::Heard(heard, now) => json!({ "kind": "heard", "now": now, "heard": to_json(heard)? }),
            Entry::Unknown(unknown) => json!({
                "kind": "unknown", "part": unknown.part, "now": unknown.now, "said": to_json(&unknown.said)?,
                "panicked": unknown.panicked,
            }),
        })
    }
}

/// Serializes an input or a snapshot without the enum tag that names its core, because the core is printed as a
/// separate field. Returns null for the snapshot of a mesh core that has already run.
fn inside(of_core: &impl Serialize) -> Result<Value, Error> {
    Ok(match to_json(of_core)? {
        Value::Object(named) => named.into_values().next().unwrap_or_default(),
        _ => Value::Null,
    })
}

/// Checks the result of a write to standard output. If the pipe is closed, the process exits quietly.
pub(super) fn written(result: std::io::Result<()>) -> Result<(), Failure> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        result => {
            result.map_err(|error| Failure::failed(anyhow::anyhow!("failed to write to standard output: {error}")))
        }
    }
}
