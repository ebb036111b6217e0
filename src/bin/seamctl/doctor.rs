//! `seamctl doctor`: checks this host's capabilities, optionally against a configuration.

use std::path::PathBuf;

use clap::Args;
use seam_config::Config;
use seam_tools::doctor::configured::{examine_gateway_tls, examine_secret};
use seam_tools::doctor::engine::examine_all as examine_engines;
use seam_tools::doctor::{Finding, Verdict, examine};

use crate::exit::{Failure, print, print_json};
use crate::paint;
use crate::table::{count, paragraph, table};

/// The flags of `seamctl doctor`.
#[derive(Args)]
pub(crate) struct Doctor {
    /// Also check that this host meets the requirements of this agent configuration.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print the findings as one JSON array.
    #[arg(long)]
    json: bool,
}

impl Doctor {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let config = self.config.as_deref().map(Config::load).transpose().map_err(Failure::usage)?;
        let mut findings = examine(config.as_ref());
        if let Some(config) = &config {
            findings.extend(examine_secret(config));
            findings.extend(examine_gateway_tls(config));
            findings.splice(..0, examine_engines(config).await);
        }
        if self.json {
            print_json(&findings)?;
        } else {
            print(&text(&findings, self.config.is_some()))?;
        }
        match findings.iter().filter(|finding| finding.verdict == Verdict::Fail).count() {
            0 => Ok(()),
            failed => Err(Failure::failed(anyhow::anyhow!("{} to fix", count(failed, "finding")))),
        }
    }
}

fn text(findings: &[Finding], configured: bool) -> String {
    let row = |finding: &Finding| {
        let verdict = finding.verdict.as_str().to_owned();
        [finding.what.clone(), verdict, finding.found.clone()]
    };
    let mut text = table(["check", "result", "found"], findings.iter().map(row));
    if paint::colour() {
        text = paint::states(&text);
    }
    for finding in findings {
        if let Some(remedy) = &finding.remedy {
            text.push('\n');
            text.push_str(&paragraph(&format!("{}: {remedy}", finding.what), 0));
        }
    }
    text.push_str(if configured {
        "\nNext: seam-agent --config FILE --check, then start it. For a running agent: seamctl status\n"
    } else {
        "\nThis has checked no engine and no gateway. For engines: seamctl check --worker-urls URL\n\
                  Next: seamctl doctor --config FILE checks this host against a configuration.\n\
                  For a running agent: seamctl status\n"
    });
    text
}
