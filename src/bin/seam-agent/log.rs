//! Sets up logging to standard error.

mod lines;

use std::io::{self, Stderr, Write};
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anstream::{AutoStream, ColorChoice};
use anyhow::Context;
use clap::ValueEnum;
use seam_daemon::metrics::Metrics;
use tracing_subscriber::EnvFilter;

use lines::Lines;

static LINES: LazyLock<Lines<Stderr>> = LazyLock::new(|| Lines::to(io::stderr()));

/// Interval at which dropped log lines are added to the metric.
const COUNT_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Format {
    Text,
    Json,
}

/// The values of `--log-level`. The aliases are the names in Python's logging module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Level {
    Debug,
    Info,
    #[value(alias = "warning")]
    Warn,
    #[value(alias = "critical")]
    Error,
}

impl Level {
    fn filter(self) -> &'static str {
        match self {
            // The debug lines of the HTTP and QUIC libraries would bury Seam's own.
            Self::Debug => "info,seam=debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}

/// Starts logging at `level`, or else as `RUST_LOG` says.
pub(crate) fn start(format: Format, level: Option<Level>) -> anyhow::Result<()> {
    let filter = match (level, std::env::var("RUST_LOG")) {
        (None, Ok(text)) => EnvFilter::try_new(&text).with_context(|| format!("RUST_LOG: found {text:?}"))?,
        (level, _) => EnvFilter::new(level.unwrap_or(Level::Info).filter()),
    };
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(&*LINES);
    match format {
        Format::Text => logs.with_ansi(AutoStream::choice(&io::stderr()) != ColorChoice::Never).init(),
        Format::Json => logs.json().init(),
    }
    Ok(())
}

/// Writes one line to standard error before logging has started. Write errors are ignored.
pub(crate) fn print_line(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Offers waiting lines to a reader that had stalled, and exports dropped lines as
/// `seam_queue_dropped_total{queue="log"}`. Never returns.
pub(crate) async fn count_lost(metrics: &Metrics) {
    let mut interval = tokio::time::interval(COUNT_EVERY);
    loop {
        interval.tick().await;
        LINES.flush();
        let lost = LINES.lost.swap(0, Ordering::Relaxed);
        if lost > 0 {
            metrics.dropped_many("log", lost);
        }
    }
}

/// Flushes buffered lines. Call it before the process exits.
pub(crate) fn flush() {
    LINES.finish();
}
