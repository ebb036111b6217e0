//! `seamctl files`: what comes with the programs.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use seam::setup::Bundle;

use crate::exit::{Failure, print};
use crate::output::Output;

/// Which files, and where to.
#[derive(Args)]
pub(crate) struct Files {
    /// Which of them.
    #[arg(value_enum, ignore_case = true)]
    what: Bundle,
    /// Write them into this folder, over files of their names; else to standard output, as one.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl Files {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let Some(out) = &self.out else { return print(&self.what.text()) };
        let names: Vec<&str> = self.what.files().iter().map(|(name, _)| *name).collect();
        let output = Output::in_folder(out, &names, &[])?;
        let mut files = Vec::new();
        for (name, text) in self.what.files() {
            let mut file = output.begin()?;
            file.write_all(text.as_bytes()).map_err(|error| output.cannot(name, &error))?;
            files.push(file);
        }
        output.finish(files)?.iter().try_for_each(|path| print(&format!("wrote {}\n", path.display())))
    }
}
