//! `seamctl timeline`: draws an incident timeline from journals, or from Dynamo's request trace.

pub(crate) mod journals;

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use seam_io::trace::dynamo::DynamoTrace;
use seam_lab::replay::journal::utc;
use seam_lab::replay::routing::{recorded_id, request_time};
use seam_lab::timeline::gather::gateway::feed_timeline;
use seam_lab::timeline::{Example, Options, Picture, WIDTH, WIDTHS, parse_time};

use crate::exit::{Failure, print};
use crate::number::integer;
use crate::output::{self, Output};
use crate::paint::one_line;
use crate::replay::{self, open_beside, routing};
use crate::shell;
use crate::table::count;

/// How much time `--request` shows before and after the request, in milliseconds.
const AROUND_REQUEST_MS: u64 = 30_000;

/// The flags of `seamctl timeline`.
#[derive(Args)]
pub(crate) struct Timeline {
    /// Journal files or directories, of agents or gateways. Or the request trace of Dynamo's frontend.
    #[arg(value_name = "JOURNAL", required = true)]
    journals: Vec<PathBuf>,
    /// The output: an .svg file, or an .html file that adds a magnifier and details on hover.
    #[arg(long, value_name = "FILE", value_parser = drawable)]
    out: PathBuf,
    /// Start time: a date such as 2026-05-02T09:00:03.25Z, or milliseconds since 1970 [default: the first entry].
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = parse_time)]
    from: Option<u64>,
    /// End time [default: the last entry].
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = parse_time)]
    to: Option<u64>,
    /// Draw the minute around the request with this id, such as a client's x-request-id.
    #[arg(long, value_name = "ID", conflicts_with_all = ["from", "to"])]
    request: Option<String>,
    /// Only paths whose name contains this text: a host, a rail, or p0>d1/r0/quic.
    #[arg(long, value_name = "PART")]
    paths: Option<String>,
    /// Name the workers of Dynamo's trace by this file, as seamctl replay does.
    #[arg(long, value_name = "FILE")]
    workers: Option<PathBuf>,
    /// Image width in pixels.
    #[arg(
        long,
        value_name = "PIXELS",
        default_value_t = WIDTH,
        allow_negative_numbers = true,
        value_parser = integer(WIDTHS)
    )]
    width: u32,
}

impl Timeline {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if let Some(trace) = DynamoTrace::find(&self.journals) {
            return self.draw_dynamo(&trace);
        }
        if self.workers.is_some() {
            return Err(replay::dynamo::workers_without_trace());
        }
        let logs = routing::find(&self.journals)?;
        let history = open_beside(&self.journals, &logs)?;
        let mut options = self.options();
        let mut example = None;
        if let Some(request) = &self.request {
            let id =
                recorded_id(&logs, request).map_err(|error| Failure::usage(anyhow::anyhow!("--request: {error}")))?;
            let Some(at) = request_time(&history, &logs, id.as_str()) else {
                let request = one_line(request);
                return Err(Failure::failed(anyhow::anyhow!("--request: these journals have no request {request}")));
            };
            options = around(at, options);
            example = Some(Example { request: id.to_string(), at: utc(at) });
        }
        let mut timeline = seam_lab::timeline::Timeline::new(options).map_err(Failure::usage)?;
        let segments = history.lives().iter().flat_map(|incarnation| &incarnation.segments);
        let inputs: Vec<PathBuf> =
            segments.map(|segment| segment.path.to_path_buf()).chain(logs.paths().cloned()).collect();
        let output = Output::file(&self.out, &inputs)?;
        let damaged = journals::feed(&history, &mut timeline);
        let (files, not_reproduced) = feed_timeline(&mut timeline, &logs);
        let mut picture = timeline.draw().map_err(Failure::usage)?;
        picture.example = example.or(picture.example);
        self.write(&picture, output)?;
        for damage in damaged {
            eprintln!("seamctl: {damage}");
        }
        eprint!("{}", routing::problems("seamctl: ", &files));
        if not_reproduced > 0 {
            eprintln!("seamctl: {}", routing::not_reproduced(not_reproduced));
        }
        print(&closing(&picture, &self.out, &shell::journals(&self.journals, &inputs)))
    }

    fn draw_dynamo(&self, trace: &DynamoTrace) -> Result<(), Failure> {
        let names = replay::dynamo::worker_names(self.workers.as_deref())?;
        let mut options = self.options();
        if let Some(id) = &self.request
            && let Some(request) = replay::dynamo::replay(trace, &names, Some(id))?.explained.first()
        {
            options = around(request.received_ms, options);
        }
        let mut timeline = seam_lab::timeline::Timeline::new(options).map_err(Failure::usage)?;
        let output = Output::file(&self.out, trace.files())?;
        let report =
            seam_lab::timeline::gather::dynamo::feed_timeline(&mut timeline, trace, &names).map_err(Failure::usage)?;
        let notes = replay::dynamo::notes(&report);
        if report.counts.handovers == 0 {
            eprint!("{notes}");
            return Err(Failure::usage(anyhow::anyhow!("this trace has no handover to draw")));
        }
        let picture = timeline.draw().map_err(Failure::usage)?;
        self.write(&picture, output)?;
        let verdict = replay::dynamo::verdict(&report);
        print(&format!("{verdict}{notes}wrote {}\n{}", self.out.display(), note_on_limit(&picture)))
    }

    fn options(&self) -> Options {
        Options { from_ms: self.from, to_ms: self.to, paths: self.paths.clone(), width: self.width }
    }

    fn write(&self, picture: &Picture, output: Output) -> Result<(), Failure> {
        let mut file = output.begin()?;
        let text = if has_extension(&self.out, "html") { picture.html() } else { picture.svg.clone() };
        file.write_all(text.as_bytes()).map_err(|error| output::cannot(&self.out, &self.out, &error))?;
        output.finish(vec![file])?;
        Ok(())
    }
}

/// Limits the picture to the minute around a request.
fn around(at_ms: u64, options: Options) -> Options {
    let from_ms = Some(at_ms.saturating_sub(AROUND_REQUEST_MS));
    Options { from_ms, to_ms: Some(at_ms.saturating_add(AROUND_REQUEST_MS)), ..options }
}

fn note_on_limit(picture: &Picture) -> String {
    if picture.left_out == 0 {
        return String::new();
    }
    let facts = count(usize::try_from(picture.left_out).unwrap_or(usize::MAX), "event");
    format!("Note: {facts} did not fit; use --from and --to to draw a shorter period in full\n")
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found.eq_ignore_ascii_case(extension))
}

fn drawable(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    if has_extension(&path, "svg") || has_extension(&path, "html") {
        Ok(path)
    } else {
        Err("allowed a name that ends in .svg or .html".to_owned())
    }
}

fn closing(picture: &Picture, out: &Path, journals: &str) -> String {
    let many = |number: u64, what: &str| count(usize::try_from(number).unwrap_or(usize::MAX), what);
    let mut text = format!(
        "{}: {} ({} refused) and {} ({} failed),\n{} with trouble, {} healthy throughout.\nwrote {}\n",
        picture.when,
        many(picture.decisions, "decision"),
        picture.refused,
        many(picture.transfers, "transfer"),
        picture.failed,
        many(picture.lanes + picture.crowded_out, "path"),
        picture.folded,
        out.display(),
    );
    text.push_str(&note_on_limit(picture));
    // Suggest a `replay` command to run next. `--at` needs a request ID as well as a time, so suggest `--verify` if the
    // timeline has no example request.
    let next = match &picture.example {
        Some(Example { request, at }) => format!("--at {at} --explain {request}"),
        None => "--verify".to_owned(),
    };
    text + &format!("Next: seamctl replay {journals} {next}\n")
}
