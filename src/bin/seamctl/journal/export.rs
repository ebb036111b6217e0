//! `seamctl journal export`: prints a gateway's recorded traffic as a trace.

use std::io::{BufWriter, Write};
use std::path::PathBuf;

use clap::Args;
use seam_lab::replay::routing::export;

use super::cat::written;
use crate::exit::Failure;
use crate::replay::routing;
use crate::table::count;

/// The flags of `seamctl journal export`.
#[derive(Args)]
pub(crate) struct Export {
    /// Gateways' journal directories, or their routing logs (*.routing).
    #[arg(value_name = "FILE|DIR", required = true)]
    files: Vec<PathBuf>,
    /// Export only the requests for this model.
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
}

impl Export {
    pub(crate) fn run(self) -> Result<(), Failure> {
        for path in &self.files {
            path.metadata().map_err(|error| Failure::usage(anyhow::anyhow!("{}: {error}", path.display())))?;
        }
        let logs = routing::find(&self.files)?;
        if logs.is_empty() {
            return Err(Failure::usage(anyhow::anyhow!(
                "found no routing log (*.routing) in the inputs; a gateway writes one with --journal DIR"
            )));
        }
        let (rows, files) = export(&logs, self.model.as_deref());
        let mut out = BufWriter::new(std::io::stdout().lock());
        let mut requests = 0;
        for row in rows {
            written(writeln!(out, "{}", serde_json::to_string(&row).map_err(Failure::failed)?))?;
            requests += 1;
        }
        written(out.flush())?;
        eprint!("{}", routing::problems("seamctl: ", &files));
        routing::check(&files)?;
        if requests == 0 {
            let model = self.model.map(|model| format!(" for the model {model:?}")).unwrap_or_default();
            return Err(Failure::failed(anyhow::anyhow!("the routing logs have no request{model}")));
        }
        eprintln!("seamctl: exported {}", count(requests, "request"));
        Ok(())
    }
}
