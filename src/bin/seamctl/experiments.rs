//! `seamctl experiments` and `seamctl evaluate`: reproduce the published results offline.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use seam_lab::eval::artifacts::{self, Artifact, EvalError, PROFILES, Written};
use seam_lab::eval::experiments::sheets;
use seam_types::model::Profile;
use serde_json::json;

use crate::exit::{Failure, print, print_json};
use crate::output;
use crate::table::{count, grid, paragraph};

/// The flags of `seamctl experiments`.
#[derive(Args)]
pub(crate) struct Experiments {
    /// The policy profile [default: both, side by side].
    #[arg(long)]
    profile: Option<Profile>,
    /// Write a JSON, a CSV and an SVG file for each experiment under this directory.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Print the aggregates as JSON under their published names; with both profiles, keyed by profile.
    #[arg(long)]
    json: bool,
}

/// The flags of `seamctl evaluate`.
#[derive(Args)]
pub(crate) struct Evaluate {
    /// The output directory.
    #[arg(long, value_name = "DIR", default_value = "outputs")]
    out: PathBuf,
    /// Print the list of files as JSON.
    #[arg(long)]
    json: bool,
}

impl From<EvalError> for Failure {
    fn from(error: EvalError) -> Self {
        Self::failed(error)
    }
}

impl Experiments {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let profiles = self.profile.as_ref().map_or(&PROFILES[..], std::slice::from_ref);
        self.out.as_deref().map(create).transpose()?;
        let reports = artifacts::reports(profiles)?;
        if let Some(folder) = &self.out {
            write(folder, &artifacts::of_experiments(&reports)?)?;
        }
        if self.json {
            return match (self.profile, reports.as_slice()) {
                (Some(_), [(_, report)]) => print_json(report),
                _ => {
                    let by_name: BTreeMap<_, _> =
                        reports.iter().map(|(profile, report)| (profile.as_str(), report)).collect();
                    print_json(&by_name)
                }
            };
        }
        for sheet in sheets(&reports) {
            print(&format!("{}\n{}\n", sheet.title, paragraph(sheet.about, 0)))?;
            print(&grid(&sheet.heads().collect::<Vec<_>>(), sheet.cells()))?;
            print("\n")?;
        }
        let next = match &self.out {
            Some(folder) => format!("Written to {0}/experiments: open the .svg files there.", folder.display()),
            None => {
                "Charts and CSV: seamctl experiments --out DIR. docs/evidence/prototype.md explains them.".to_owned()
            }
        };
        print(&format!("{next}\n"))
    }
}

/// Creates the folder first, so that a bad path fails before the experiments run.
fn create(folder: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(folder).map_err(|error| output::cannot(folder, folder, &error))
}

fn write(folder: &Path, artifacts: &[Artifact]) -> Result<Vec<Written>, Failure> {
    artifacts::write(folder, artifacts).map_err(|error| output::cannot(folder, &error.path, &error.source))
}

impl Evaluate {
    pub(crate) fn run(self) -> Result<(), Failure> {
        create(&self.out)?;
        let all = artifacts::all()?;
        let written = write(&self.out, &all)?;
        let files: Vec<(&Artifact, Written)> = all.iter().zip(written).collect();
        if self.json {
            let line = |(artifact, written): &(&Artifact, Written)| json!({"path": artifact.path, "bytes": artifact.text.len(), "written": written.as_str()});
            return print_json(&json!({"out": self.out, "files": files.iter().map(line).collect::<Vec<_>>()}));
        }
        let row = |(artifact, written): &(&Artifact, Written)| {
            vec![artifact.path.clone(), artifact.text.len().to_string(), written.as_str().to_owned()]
        };
        print(&grid(&["file", "bytes", "written"], files.iter().map(row)))?;
        let changed = files.iter().filter(|(_, written)| *written != Written::Same).count();
        let summary =
            if changed == 0 { "nothing changed".to_owned() } else { format!("{} written", count(changed, "file")) };
        print(&format!("\n{}, {summary}. Read {}/summary.md first.\n", count(files.len(), "file"), self.out.display()))
    }
}
