//! `seamctl decide`: reads JSON lines and prints a decision record for each. Needs no agent.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;

use clap::Args;
use seam_io::text::decode;
use seam_sim::whatif::{MAX_LINE_BYTES, decide_line};
use seam_types::model::Profile;

use crate::exit::{Failure, print_json};

/// The flags of `seamctl decide`.
#[derive(Args)]
pub(crate) struct Decide {
    /// The input file; `-` is standard input.
    #[arg(long, value_name = "FILE", default_value = "-")]
    input: PathBuf,
    /// The policy profile.
    #[arg(long, default_value_t = Profile::default())]
    profile: Profile,
}

impl Decide {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if self.input.as_os_str() == "-" {
            return decide(&mut std::io::stdin(), self.profile, "standard input");
        }
        let name = self.input.display().to_string();
        let mut file = File::open(&self.input).map_err(|error| Failure::usage(anyhow::anyhow!("{name}: {error}")))?;
        decide(&mut file, self.profile, &name)
    }
}

/// Prints a decision for each input line, and stops at the first invalid line. The records already printed remain valid
/// for the lines before it.
fn decide(input: &mut dyn Read, profile: Profile, name: &str) -> Result<(), Failure> {
    let input = &mut BufReader::new(decode(input));
    let mut bytes = Vec::new();
    let mut number = 0;
    loop {
        number += 1;
        let refuse = |detail: String| Failure::usage(anyhow::anyhow!("{name}:{number}: {detail}"));
        bytes.clear();
        // Read just past the limit, which is enough to detect an overlong line.
        let limit = MAX_LINE_BYTES as u64 + 2;
        let read = input.take(limit).read_until(b'\n', &mut bytes).map_err(|error| refuse(error.to_string()))?;
        if read == 0 {
            return Ok(());
        }
        let line = std::str::from_utf8(&bytes).map_err(|error| refuse(format!("not UTF-8: {error}")))?.trim();
        if line.is_empty() {
            continue;
        }
        print_json(&decide_line(line, profile, number).map_err(|error| refuse(error.to_string()))?)?;
    }
}
