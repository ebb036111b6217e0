//! Interactive prompts for the settings that flags did not provide. Enter accepts the detected default.
//!
//! `dialoguer` is not used, because it reads only from a terminal, so the tests could not answer its prompts.

use std::io::{BufRead, Read, Write};
use std::path::PathBuf;

use anyhow::anyhow;
use seam_io::net::certs::cluster_of;
use seam_tools::setup::found;
use seam_types::model::Role;

use super::resolve::{default_names, role_of};
use super::{Init, address, engine, hosts, role, seed};
use crate::exit::Failure;
use crate::table::role_name;

/// Maximum length of one answer, in bytes.
const MAX_ANSWER: u64 = 64 << 10;

/// The input and output of the prompts.
pub(super) struct Terminal<R, W> {
    answers: R,
    prompts: W,
}

impl<R: BufRead, W: Write> Terminal<R, W> {
    pub(super) fn new(answers: R, prompts: W) -> Self {
        Self { answers, prompts }
    }

    /// Repeats the prompt until `read` accepts the answer.
    fn prompt<T>(&mut self, what: &str, usual: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<T, Failure> {
        loop {
            write!(self.prompts, "{what} [{usual}]: ").and_then(|()| self.prompts.flush()).map_err(Failure::failed)?;
            let mut line = Vec::new();
            if self.answers.by_ref().take(MAX_ANSWER).read_until(b'\n', &mut line).map_err(Failure::failed)? == 0 {
                return Err(Failure::usage(anyhow!(
                    "the input ended before all prompts were answered; nothing was written"
                )));
            }
            let line = String::from_utf8_lossy(&line);
            let answer = Some(line.trim()).filter(|answer| !answer.is_empty()).unwrap_or(usual);
            match read(answer) {
                Ok(value) => return Ok(value),
                Err(why) => writeln!(self.prompts, "  {why}").map_err(Failure::failed)?,
            }
        }
    }
}

impl Init {
    pub(super) async fn prompt(&mut self, terminal: &mut Terminal<impl BufRead, impl Write>) -> Result<(), Failure> {
        let usual = role_name(role_of(self.engine.as_ref(), self.detect_engine().await.as_ref()));
        self.role = terminal.prompt("Roles of this host: prefill, decode, gateway", usual, list(role))?;
        if self.engine.is_none() && self.role.iter().any(|role| *role != Role::Router) {
            let url = self
                .detect_engine()
                .await
                .map_or_else(|| super::resolve::DEFAULT_ENGINE.to_owned(), |it| it.url.to_string());
            self.engine = Some(terminal.prompt("Engine URL", &url, engine)?);
        }
        if self.seed.is_empty() {
            self.seed = terminal.prompt("Other Seam hosts to join through", NONE, list(seed))?;
        }
        if self.certs.is_none() {
            self.certs = terminal.prompt(
                "Directory with this host's certificate, from seamctl init --hosts",
                NONE,
                certificates,
            )?;
        }
        let there = self.certs.as_deref().map(hosts::names_in).unwrap_or_default();
        let usual = default_names(&found::host_name(), self.port);
        let is_plain = self.name.is_some() || there.iter().any(|name| usual.iter().any(|usual| usual == name.as_str()));
        if let ([first, _, ..], false) = (there.as_slice(), is_plain) {
            let among = |text: &str| {
                let name = there.iter().find(|name| name.as_str() == text).cloned();
                name.ok_or_else(|| "allowed the name of a certificate in that directory, without .pem".to_owned())
            };
            self.name = Some(terminal.prompt("Name of this host's certificate", first.as_str(), among)?);
        }
        if self.address.is_none() {
            let usual = self.own_address(&found::host_name()).host;
            self.address = Some(terminal.prompt("Address at which other hosts reach this one", &usual, address)?);
        }
        Ok(())
    }
}

const NONE: &str = "none";

/// Turns `read` into a parser for a list that is separated by commas or spaces.
fn list<T>(read: fn(&str) -> Result<T, String>) -> impl Fn(&str) -> Result<Vec<T>, String> {
    move |text| {
        if text.eq_ignore_ascii_case(NONE) {
            Ok(Vec::new())
        } else {
            text.split([',', ' ']).filter(|word| !word.is_empty()).map(read).collect()
        }
    }
}

fn certificates(text: &str) -> Result<Option<PathBuf>, String> {
    if text.eq_ignore_ascii_case(NONE) {
        return Ok(None);
    }
    // No shell has expanded the answer, so expand `~` here.
    let in_home =
        text.strip_prefix('~').and_then(|rest| Some(std::env::home_dir()?.join(rest.trim_start_matches('/'))));
    let dir = in_home.unwrap_or_else(|| text.into());
    cluster_of(&dir).map(|_| Some(dir)).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the prompts with `typed` as their input. It uses an engine URL on an unused port, so that the test does not
    /// probe real services on this machine.
    async fn answer(typed: &str) -> (Option<Init>, String) {
        let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut init = Init { engine: Some(engine(&unused.to_string()).unwrap()), ..Init::default() };
        let mut output = Vec::new();
        let is_answered = init.prompt(&mut Terminal::new(typed.as_bytes(), &mut output)).await.is_ok();
        (is_answered.then_some(init), String::from_utf8(output).unwrap())
    }

    #[tokio::test]
    async fn enter_accepts_the_detected_defaults() {
        let init = answer("\n\n\n\n").await.0.unwrap();
        assert_eq!((init.role, init.seed, init.certs), (vec![Role::Decode], vec![], None));
        assert!(init.address.unwrap().is_loopback());
    }

    #[tokio::test]
    async fn several_certificates_prompt_for_a_choice() {
        let dir = tempfile::tempdir().unwrap();
        let certs = hosts::issue_all(dir.path(), None, &["one two".to_owned()]).ok().unwrap().dir;
        let (init, output) = answer(&format!("\n\n{}\nthree\ntwo\n127.0.0.1\n", certs.display())).await;
        assert_eq!(init.unwrap().name.unwrap().as_str(), "two", "{output}");
    }

    #[tokio::test]
    async fn a_bad_answer_repeats_the_prompt_and_end_of_input_aborts() {
        let (init, output) = answer("both\r\nPrefill, gateway\r\n127.0.0.1 localhost:7991\n/no/where\nnone\n\n").await;
        let init = init.unwrap();
        assert_eq!(init.role, [Role::Prefill, Role::Router]);
        assert_eq!(init.seed, [seed("127.0.0.1").unwrap(), seed("localhost:7991").unwrap()]);
        assert!(
            output.contains("  allowed prefill, decode, gateway\n") && output.contains("/no/where/ca.pem"),
            "{output}"
        );
        assert_eq!(answer("decode\n").await.0, None);
    }
}
