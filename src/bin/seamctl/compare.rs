//! `seamctl compare`: runs a simulation plan and writes tables, JSON lines and files.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use seam_config::plan::{BUILTIN, Contender, FaultName, MAX_SEEDS, Plan};
use seam_lab::compare::{Trace, compare, mesh};
use serde::de::{DeserializeOwned, IntoDeserializer, value};
use serde_json::{Value, json};

use crate::exit::{Failure, print};
use crate::number::integer;
use crate::output::Output;
use crate::table::{grid, or_dash, paragraph};

/// The flags of `seamctl compare`, a closed-loop comparison of policies.
#[derive(Args)]
pub(crate) struct Compare {
    /// The plan to run; configs/plans/builtin.toml shows every key and needs no trace.
    #[arg(long, value_name = "FILE")]
    plan: PathBuf,
    /// Runs for each cell (a combination of policy, fault and load), each with its own seed; overrides the plan.
    #[arg(long, value_name = "N", value_parser = integer(1..=MAX_SEEDS))]
    seeds: Option<u64>,
    /// A request trace; overrides the plan.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Where to look for the plan's traces, after the plan's directory and the current one.
    #[arg(long, value_name = "DIR", env = "SEAM_TRACE_DIR", hide_env_values = true)]
    trace_dir: Option<PathBuf>,
    /// Comma-separated faults; overrides the plan.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = named::<FaultName>)]
    fault: Vec<FaultName>,
    /// Comma-separated loads in per cent; overrides the plan.
    #[arg(long, value_name = "N", value_delimiter = ',')]
    load: Vec<u32>,
    /// Comma-separated policies; overrides the plan.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = named::<Contender>)]
    policy: Vec<Contender>,
    /// Write cells.csv, tables.md and charts to this directory; for a mesh plan, mesh.csv.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Print one line of JSON for each cell.
    #[arg(long)]
    json: bool,
}

fn named<T: DeserializeOwned>(text: &str) -> Result<T, value::Error> {
    T::deserialize(text.trim().to_lowercase().replace('-', "_").into_deserializer())
}

impl Compare {
    pub(crate) fn run(self) -> Result<(), Failure> {
        fn replace<T: Clone>(planned: &mut Vec<T>, given: &[T]) {
            if !given.is_empty() {
                *planned = given.to_vec();
            }
        }
        let mut plan = Plan::load(&self.plan).map_err(Failure::usage)?;
        plan.seeds = self.seeds.unwrap_or(plan.seeds);
        replace(&mut plan.faults, &self.fault);
        replace(&mut plan.loads, &self.load);
        replace(&mut plan.policies, &self.policy);
        plan.validate("the options").map_err(Failure::usage)?;
        if plan.mesh_hosts.is_empty() { self.policies(&plan) } else { self.meshes(&plan.mesh_hosts) }
    }

    fn policies(&self, plan: &Plan) -> Result<(), Failure> {
        let files: Vec<PathBuf> = match &self.trace {
            Some(file) => vec![file.clone()],
            None => plan.traces.iter().map(|name| self.find(name)).collect::<Result<_, _>>()?,
        };
        let traces = files.iter().map(|file| read(file)).collect::<Result<Vec<_>, _>>()?;
        let charts =
            (1..=traces.len() * plan.models.len() * plan.link_gbps.len()).map(|part| format!("late-{part}.svg"));
        let names: Vec<String> = charts.chain(["tables.md", "cells.csv"].map(str::to_owned)).collect();
        let output = self.output(&names, files)?;

        let results = compare(plan, &traces, progress).map_err(Failure::usage)?;
        let mut texts = Vec::new();
        let mut page = String::new();
        let mut shown = String::new();
        for (part, chart) in results.parts().zip(&names) {
            texts.push(part.chart().map_err(Failure::failed)?);
            page += &format!("# {}\n\n![Late first tokens by fault]({chart})\n\n", part.title());
            shown += &format!("{}\n", paragraph(&part.title(), 0));
            for sheet in part.sheets() {
                page += &format!("## {}\n\n{}\n\n{}\n", sheet.title, sheet.about, sheet.to_markdown());
                let table = grid(&sheet.heads().collect::<Vec<_>>(), sheet.cells());
                shown += &format!("{}\n{}\n{table}\n", sheet.title, paragraph(sheet.about, 0));
            }
        }
        texts.extend([page, results.to_csv()]);
        write(output, &names, &texts)?;
        if self.json {
            return results.cells().try_for_each(print_line);
        }
        print(&format!(
            "{shown}For all results with confidence intervals, use --json or --out DIR.\n\
             Method: docs/evidence/evaluation.md.\n"
        ))
    }

    fn meshes(&self, sizes: &[usize]) -> Result<(), Failure> {
        if self.seeds.is_some() || self.trace.is_some() || self.fault.len() + self.load.len() + self.policy.len() > 0 {
            eprintln!("seamctl: a mesh plan runs once and without requests, so only --out and --json apply");
        }
        let names = ["mesh.csv".to_owned()];
        let output = self.output(&names, Vec::new())?;
        let meshes = mesh::measure(sizes, progress).map_err(Failure::usage)?;
        let mut rows: Vec<Vec<String>> =
            meshes.first().into_iter().flatten().map(|(key, _)| vec![(*key).to_owned()]).collect();
        for figures in &meshes {
            rows.iter_mut().zip(figures).for_each(|(row, (_, value))| row.push(or_dash(*value)));
        }
        write(output, &names, &[rows.iter().map(|row| row.join(",") + "\n").collect()])?;
        match rows.split_first() {
            Some((heads, rows)) if !self.json => {
                print(&grid(&heads.iter().map(String::as_str).collect::<Vec<_>>(), rows.to_vec()))
            }
            _ => meshes.iter().try_for_each(|figures| {
                print_line(figures.iter().map(|(key, value)| ((*key).to_owned(), json!(value))))
            }),
        }
    }

    /// Locates a trace that the plan names.
    fn find(&self, name: &str) -> Result<PathBuf, Failure> {
        if name == BUILTIN {
            return Ok(name.into());
        }
        let folders = [self.plan.parent(), Some(Path::new(".")), self.trace_dir.as_deref()];
        folders.into_iter().flatten().map(|folder| folder.join(name)).find(|file| file.exists()).ok_or_else(|| {
            Failure::usage(anyhow::anyhow!(
                "{}: traces: found no file {name:?} beside the plan, in the current directory, or in --trace-dir \
                 (SEAM_TRACE_DIR). docs/evidence/evaluation.md lists the public traces; --trace {BUILTIN} needs none",
                self.plan.display()
            ))
        })
    }

    /// Prepares the output before the runs, so that an unwritable directory fails at once and not after an hour.
    fn output(&self, names: &[String], mut inputs: Vec<PathBuf>) -> Result<Option<Output>, Failure> {
        inputs.push(self.plan.clone());
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        self.out.as_ref().map(|out| Output::in_folder(out, &names, &inputs)).transpose()
    }
}

fn read(file: &Path) -> Result<Trace, Failure> {
    let trace =
        if file.as_os_str() == BUILTIN { Trace::builtin() } else { Trace::read(file).map_err(Failure::usage)? };
    trace.remarks().for_each(|remark| eprintln!("seamctl: {}: {remark}", file.display()));
    Ok(trace)
}

fn write(output: Option<Output>, names: &[String], texts: &[String]) -> Result<(), Failure> {
    let Some(output) = output else { return Ok(()) };
    let mut files = Vec::new();
    for (name, text) in names.iter().zip(texts) {
        let mut file = output.begin()?;
        file.write_all(text.as_bytes()).map_err(|error| output.cannot(name, &error))?;
        files.push(file);
    }
    output.finish(files).map(drop)
}

/// Prints one JSON object with its keys in the given order.
fn print_line(fields: impl IntoIterator<Item = (String, Value)>) -> Result<(), Failure> {
    let fields: Vec<String> = fields.into_iter().map(|(key, value)| format!("{}:{value}", json!(key))).collect();
    print(&format!("{{{}}}\n", fields.join(",")))
}

fn progress(done: usize, all: usize) {
    if std::io::stderr().is_terminal() {
        let counter = if done < all { format!("{done} of {all}") } else { String::new() };
        eprint!("{counter:20}\r");
    }
}
