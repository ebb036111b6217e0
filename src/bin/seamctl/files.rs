//! `seamctl files`: writes the files that are built into the program.

mod chart;

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::builder::PossibleValue;
use clap::{Args, ValueEnum};
use seam_tools::setup::Bundle;

use crate::exit::{Failure, print};
use crate::output::{self, Output};

/// The flags of `seamctl files`.
#[derive(Args)]
pub(crate) struct Files {
    /// The set of files to write.
    #[arg(value_enum, ignore_case = true)]
    what: What,
    /// Write the files to this directory, overwriting existing ones [default: standard output, concatenated].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// The files to write. The Helm chart is not a [`Bundle`], because that enum is released API, and a chart cannot be
/// printed as one file.
#[derive(Clone, Copy)]
enum What {
    Bundle(Bundle),
    Helm,
}

impl ValueEnum for What {
    fn value_variants<'a>() -> &'a [Self] {
        &[
            Self::Bundle(Bundle::Alerts),
            Self::Bundle(Bundle::Dashboard),
            Self::Bundle(Bundle::Unit),
            Self::Bundle(Bundle::K8s),
            Self::Bundle(Bundle::Config),
            Self::Helm,
        ]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Self::Bundle(bundle) => bundle.to_possible_value(),
            Self::Helm => Some(PossibleValue::new("helm").help("The Helm chart; needs --out")),
        }
    }
}

impl Files {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match (self.what, self.out) {
            (What::Bundle(bundle), None) => print(&bundle.text()),
            (What::Bundle(bundle), Some(out)) => write(&out, bundle.files()),
            (What::Helm, Some(out)) => write(&out, chart::FILES),
            (What::Helm, None) => {
                Err(Failure::usage(anyhow::anyhow!("a Helm chart is a directory; specify one with --out DIR")))
            }
        }
    }
}

/// Writes each text under its relative path.
fn write(out: &Path, texts: &[(&str, &str)]) -> Result<(), Failure> {
    let names: Vec<&str> = texts.iter().map(|(name, _)| *name).collect();
    let output = Output::in_folder(out, &names, &[])?;
    let mut files = Vec::new();
    for (name, text) in texts {
        if let Some(folder) = out.join(name).parent() {
            std::fs::create_dir_all(folder).map_err(|error| output::cannot(out, folder, &error))?;
        }
        let mut file = output.begin()?;
        file.write_all(text.as_bytes()).map_err(|error| output.cannot(name, &error))?;
        files.push(file);
    }
    output.finish(files)?.iter().try_for_each(|path| print(&format!("wrote {}\n", path.display())))
}
