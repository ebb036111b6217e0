//! The result of the demo of targets, as a table and as JSON.

use seam_types::stats::quantile;
use serde::Serialize;

use super::workload::Phase;
use super::{GRAY_ENGINE, TARGET};
use crate::demo::client::{Outcome, Response};
use crate::paint::{one_line, printable};
use crate::table::{or_dash, paragraph};

const CAVEATS: &str = "The engines are mocks, with timers in place of a model: this shows routing, not GPU \
    performance. Round robin is Seam's own gateway, set to send each request at once to the next engine in turn. Both \
    got the same requests and the same fault. A path that is up but slow is called gray. Until Seam has found such a \
    path, it sends a second copy of a chat whose KV transfer is overdue, and the table counts the copy that \
    answered.";

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) seed: u64,
    pub(super) target_ms: u128,
    pub(super) phases: Vec<PhaseReport>,
    pub(super) explain: Option<Explained>,
    /// The URLs that stay up after the demo; set only with `--keep`.
    pub(super) endpoints: Option<Endpoints>,
}

#[derive(Serialize)]
pub(super) struct PhaseReport {
    pub(super) phase: Phase,
    pub(super) seam: Summary,
    pub(super) round_robin: Summary,
}

/// What the clients of one gateway saw in one phase. The times cover only the requests that succeeded.
#[derive(Serialize)]
pub(super) struct Summary {
    chats: usize,
    /// The chats that got no first token within the target, including those that failed.
    missed: usize,
    first_token_p95_ms: Option<f64>,
    /// The split chats that were answered by the engine whose path turns gray.
    on_gray_path: usize,
    documents: usize,
    /// The median time of a document's whole response.
    document_p50_ms: Option<f64>,
    /// The chats and documents that failed, or got the wrong text.
    pub(super) failed: usize,
    first_error: Option<String>,
}

/// The output of `seamctl explain` for the last chat.
#[derive(Serialize)]
pub(super) struct Explained {
    pub(super) request_id: String,
    pub(super) text: String,
}

#[derive(Serialize)]
pub(super) struct Endpoints {
    pub(super) base_url: String,
    /// The control API and the console.
    pub(super) api: String,
}

impl Summary {
    pub(super) fn of(chats: &[Outcome], documents: &[Outcome]) -> Self {
        let mut first_tokens_ms: Vec<f64> = responses(chats).map(|it| it.first_token.as_secs_f64() * 1e3).collect();
        let mut documents_ms: Vec<f64> = responses(documents).map(|it| it.total.as_secs_f64() * 1e3).collect();
        let mut errors = chats.iter().chain(documents).filter_map(|outcome| outcome.result.as_ref().err());
        let over_gray_path = format!(">{GRAY_ENGINE}");
        Self {
            chats: chats.len(),
            missed: chats.len() - responses(chats).filter(|it| it.first_token <= TARGET).count(),
            first_token_p95_ms: quantile(&mut first_tokens_ms, 0.95),
            on_gray_path: responses(chats).filter(|it| it.engine.ends_with(&over_gray_path)).count(),
            documents: documents.len(),
            document_p50_ms: quantile(&mut documents_ms, 0.5),
            failed: errors.clone().count(),
            first_error: errors.next().cloned(),
        }
    }
}

fn responses(outcomes: &[Outcome]) -> impl Iterator<Item = &Response> {
    outcomes.iter().filter_map(|outcome| outcome.result.as_ref().ok())
}

impl PhaseReport {
    fn by_policy(&self) -> [(&'static str, &Summary); 2] {
        [("Seam", &self.seam), ("round robin", &self.round_robin)]
    }
}

impl Report {
    pub(super) fn text(&self) -> String {
        let mut sections = vec![format!("\n{}", self.table()), paragraph(CAVEATS, 0)];
        for (policy, summary) in self.phases.iter().flat_map(PhaseReport::by_policy) {
            if let Some(error) = &summary.first_error {
                sections.push(format!("A request failed with {policy}: {}\n", one_line(error)));
            }
        }
        if let Some(Explained { request_id, text }) = &self.explain {
            sections.push(format!("$ seamctl explain {request_id}\n{}\n", printable(text.trim_end())));
        }
        sections.push(match &self.endpoints {
            Some(Endpoints { base_url, api }) => format!(
                "Seam keeps running until Ctrl-C, with the gray path.\n  base URL  {base_url}\n  console   {api}/\n\n  \
                 seamctl status --agent {api}\n"
            ),
            None => "To send your own requests and open the console, run the demo again with --keep.\n".to_owned(),
        });
        sections.join("\n")
    }

    fn table(&self) -> String {
        let target = format!("{} ms", self.target_ms);
        let gray_path = format!("to {GRAY_ENGINE}");
        let mut text = line(["", "", "later than", "first token", "on the path", "", "whole document"]);
        text += &line(["", "chats", &target, "p95, ms", &gray_path, "documents", "p50, ms"]);
        for report in &self.phases {
            text += &format!("{}\n", report.phase.description());
            for (policy, summary) in report.by_policy() {
                text += &line([
                    &format!("  {policy}"),
                    &summary.chats.to_string(),
                    &summary.missed.to_string(),
                    &or_dash(summary.first_token_p95_ms.map(f64::round)),
                    &summary.on_gray_path.to_string(),
                    &summary.documents.to_string(),
                    &or_dash(summary.document_p50_ms.map(f64::round)),
                ]);
            }
        }
        text
    }
}

fn line([label, chats, missed, first_token, gray, documents, whole]: [&str; 7]) -> String {
    format!("{label:<13}{chats:>7}{missed:>12}{first_token:>13}{gray:>13}{documents:>11}{whole:>16}\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    fn outcome(result: Result<Response, String>) -> Outcome {
        Outcome { id: String::new(), sent: Instant::now(), result, is_wrong: false }
    }

    fn served(engine: &str, first_ms: u64) -> Outcome {
        let first_token = Duration::from_millis(first_ms);
        outcome(Ok(Response { engine: engine.to_owned(), first_token, total: 2 * first_token, tokens: 16 }))
    }

    #[test]
    fn a_chat_misses_if_it_is_late_or_fails_and_uses_the_gray_path_only_if_it_is_split() {
        let chats = [served("decode-2", 450), served("prefill-1>decode-2", 451), outcome(Err("status 503".to_owned()))];
        let seam = Summary::of(&chats, &[served("prefill-1>decode-2", 1_000)]);
        let phases = vec![PhaseReport { phase: Phase::Gray, seam, round_robin: Summary::of(&[], &[]) }];
        let text = Report { seed: 1, target_ms: 450, phases, explain: None, endpoints: None }.text();
        let lines = Vec::from_iter(text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
        assert_eq!(lines[4..6], ["Seam 3 2 451 1 1 2000", "round robin 0 0 - 0 0 -"]);
        assert!(text.contains("A request failed with Seam: status 503\n"), "{text}");
    }
}
