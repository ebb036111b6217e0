//! `seamctl timeline`: draws an incident timeline from journals.

mod journals;

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use seam::model::RequestId;
use seam::replay::journal::utc;
use seam::timeline::{Example, Options, Picture, WIDTH, WIDTHS, parse_time};
use seam::unstable::routing_log::{feed_timeline, request_time};

use crate::exit::{Failure, print};
use crate::number::integer;
use crate::output::{self, Output};
use crate::replay::{open_beside, routing};
use crate::shell;
use crate::table::count;

/// What `--request` shows before and after its request, in milliseconds.
const AROUND_REQUEST_MS: u64 = 30_000;

/// The flags of `seamctl timeline`.
#[derive(Args)]
pub(crate) struct Timeline {
    /// Journal files or directories, of agents or gateways.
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
    request: Option<RequestId>,
    /// Only paths whose name contains this text: a host, a rail, or p0>d1/r0/quic.
    #[arg(long, value_name = "PART")]
    paths: Option<String>,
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
        let logs = routing::find(&self.journals)?;
        let history = open_beside(&self.journals, &logs)?;
        let mut options = Options { from_ms: self.from, to_ms: self.to, paths: self.paths, width: self.width };
        let mut example = None;
        if let Some(request) = &self.request {
            let Some(at) = request_time(&history, &logs, request.as_str()) else {
                return Err(Failure::failed(anyhow::anyhow!("--request: these journals have no request {request}")));
            };
            options.from_ms = Some(at.saturating_sub(AROUND_REQUEST_MS));
            options.to_ms = Some(at.saturating_add(AROUND_REQUEST_MS));
            example = Some(Example { request: request.to_string(), at: utc(at) });
        }
        let mut timeline = seam::timeline::Timeline::new(options).map_err(Failure::usage)?;
        let segments = history.lives().iter().flat_map(|incarnation| &incarnation.segments);
        let inputs: Vec<PathBuf> =
            segments.map(|segment| segment.path.to_path_buf()).chain(logs.paths().cloned()).collect();
        let output = Output::file(&self.out, &inputs)?;
        let damaged = journals::feed(&history, &mut timeline);
        let (files, not_reproduced) = feed_timeline(&mut timeline, &logs);
        let mut picture = timeline.draw().map_err(Failure::usage)?;
        picture.example = example.or(picture.example);
        let html = has_extension(&self.out, "html");
        let mut file = output.begin()?;
        let text = if html { picture.html() } else { picture.svg.clone() };
        file.write_all(text.as_bytes()).map_err(|error| output::cannot(&self.out, &self.out, &error))?;
        output.finish(vec![file])?;
        for damage in damaged {
            eprintln!("seamctl: {damage}");
        }
        eprint!("{}", routing::problems("seamctl: ", &files));
        if not_reproduced > 0 {
            eprintln!("seamctl: {}", routing::not_reproduced(not_reproduced));
        }
        print(&closing(&picture, &self.out, &shell::journals(&self.journals, &inputs)))
    }
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found.eq_ignore_ascii_case(extension))
}

fn drawable(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    match has_extension(&path, "svg") || has_extension(&path, "html") {
        true => Ok(path),
        false => Err("allowed a name that ends in .svg or .html".to_owned()),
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
    if picture.left_out > 0 {
        let facts = many(picture.left_out, "event");
        text.push_str(&format!("Note: {facts} did not fit; use --from and --to to draw a shorter period in full\n"));
    }
    // `replay --at` needs a request ID too, so without an example suggest `--verify`.
    let next = match &picture.example {
        Some(Example { request, at }) => format!("--at {at} --explain {request}"),
        None => "--verify".to_owned(),
    };
    text + &format!("Next: seamctl replay {journals} {next}\n")
}
