//! Reads the demo's requests from a trace or the built-in stream.

use seam_io::trace::{Builtin, TraceReader, TraceRequest};

use super::{DemoError, Options};

/// Returns the source's name and its first `options.requests` requests.
pub(crate) fn read(options: &Options) -> Result<(String, Vec<TraceRequest>), DemoError> {
    let Some(path) = &options.trace else {
        return Ok(("the built-in stream".to_owned(), Builtin::new(options.seed).take(options.requests).collect()));
    };
    let reader = TraceReader::open(path)?;
    let name = path.file_name().unwrap_or(path.as_os_str()).to_string_lossy();
    let source = format!("{name} ({})", reader.format().as_str());
    let mut requests = Vec::new();
    for request in reader.take(options.requests) {
        // Prefixes are unused here, and are most of a trace's bytes.
        requests.push(TraceRequest { prefix_hashes: None, ..request? });
    }
    Ok((source, requests))
}
