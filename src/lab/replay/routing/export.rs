//! Turns the requests of routing logs into a trace in Mooncake's format.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use seam_journal::routing::RoutingEntry;
use seam_router::{Input, RequestProfile};
use serde::Serialize;

use super::logs::{FileReport, RoutingLogs};

/// The number of tokens in a prompt block. Each entry of a row's `hash_ids` identifies one block.
const BLOCK_TOKENS: u64 = 512;
/// The upper limit on a row's `input_length`, which also bounds the length of `hash_ids`. No request body can hold more
/// tokens than this.
const MAX_INPUT_TOKENS: u64 = 1 << 28;

/// One line of the trace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TraceRow {
    /// Milliseconds since the first request.
    pub timestamp: u64,
    /// The number of tokens in the prompt.
    pub input_length: u64,
    /// The number of tokens in the response; 0 if there was no response.
    pub output_length: u64,
    /// An id for each block of the prompt. Equal ids mean equal prefixes.
    pub hash_ids: Vec<u64>,
}

struct Request {
    ts: u64,
    demand: RequestProfile,
    /// The number of prompt tokens, as reported by the engine.
    prompt_tokens: Option<u64>,
    output_tokens: u64,
    is_invalid: bool,
}

/// Returns a trace row for each valid text generation request, in order of arrival, and a report on each log file. If
/// `model` is given, only the requests for that model are included.
pub fn export(logs: &RoutingLogs, model: Option<&str>) -> (impl Iterator<Item = TraceRow> + use<>, Vec<FileReport>) {
    // `in_flight` maps the number of a request, or of its continuation, to the request's index in `requests`.
    let mut requests = Vec::<Request>::new();
    let mut in_flight = BTreeMap::<u64, usize>::new();
    let files = logs.read(|file, entry| match entry {
        RoutingEntry::Snapshot { .. } if file.follows_previous => {}
        RoutingEntry::Snapshot { .. } => in_flight.clear(),
        RoutingEntry::Response { request, output_tokens, .. } => {
            if let Some(request) = in_flight.get(&request).and_then(|at| requests.get_mut(*at)) {
                request.output_tokens = output_tokens;
            }
        }
        RoutingEntry::Request { .. } | RoutingEntry::Event { .. } => {}
        RoutingEntry::Step { now, input, .. } => match input {
            Input::Begin { request, demand, .. }
                if !demand.route.is_auxiliary() && (model.is_none() || demand.model.as_deref() == model) =>
            {
                in_flight.insert(request, requests.len());
                requests.push(Request {
                    ts: now.wall_ms,
                    demand,
                    prompt_tokens: None,
                    output_tokens: 0,
                    is_invalid: false,
                });
            }
            Input::Continue { request, origin, .. } => {
                in_flight.extend(in_flight.get(&origin).map(|at| (request, *at)));
            }
            Input::Usage(request, usage) => {
                if let Some(request) = in_flight.get(&request).and_then(|at| requests.get_mut(*at)) {
                    request.prompt_tokens.get_or_insert(usage.prompt_tokens);
                }
            }
            Input::Invalid(request) => {
                if let Some(request) = in_flight.get(&request).and_then(|at| requests.get_mut(*at)) {
                    request.is_invalid = true;
                }
            }
            Input::End(request) | Input::Cancel(request) => _ = in_flight.remove(&request),
            _ => {}
        },
    });
    (rows(requests), files)
}

fn rows(mut requests: Vec<Request>) -> impl Iterator<Item = TraceRow> {
    // Drop the requests that are marked as invalid, but keep those that produced output. Such a request was itself
    // valid: only a later continuation of its stream was refused.
    requests.retain(|request| !request.is_invalid || request.output_tokens > 0);
    requests.sort_by_key(|request| request.ts);
    let first_ts = requests.first().map_or(0, |first| first.ts);
    let ratios = token_ratios(&requests);
    let mut ids = HashMap::new();
    let mut next_id = 0..;
    requests.into_iter().map(move |Request { ts, demand, prompt_tokens, output_tokens, .. }| {
        let input_length = prompt_tokens.unwrap_or(demand.tokens).clamp(1, MAX_INPUT_TOKENS);
        let ratio = if demand.is_text { ratios.get(&demand.model).copied().unwrap_or(1.0) } else { 1.0 };
        let id_of = |block: u64| {
            let end = block * BLOCK_TOKENS;
            let mut fresh = || next_id.next().unwrap_or_default();
            match (end <= input_length).then(|| demand.prefix_hash((end as f64 / ratio) as u64)).flatten() {
                Some(hash) => *ids.entry((hash, block)).or_insert_with(fresh),
                // A partial last block gets a unique id, because no other prompt can share it.
                None => fresh(),
            }
        };
        let hash_ids = (1..=input_length.div_ceil(BLOCK_TOKENS)).map(id_of).collect();
        TraceRow { timestamp: ts - first_ts, input_length, output_length: output_tokens, hash_ids }
    })
}

/// The gateway's prefix index and the engines count a prompt's tokens differently. For each model, this computes the
/// ratio of the engines' count to the index's count. One ratio is used for the whole trace, because blocks must end at
/// the same byte offset in all prompts.
fn token_ratios(requests: &[Request]) -> BTreeMap<Option<Arc<str>>, f64> {
    let mut sums = BTreeMap::<_, (f64, f64)>::new();
    for Request { demand, prompt_tokens, .. } in requests.iter().filter(|it| it.demand.is_text) {
        let (tokens, block_tokens) = sums.entry(demand.model.clone()).or_default();
        *tokens += prompt_tokens.unwrap_or(demand.tokens) as f64;
        *block_tokens += demand.block_tokens as f64;
    }
    sums.into_iter().map(|(model, (tokens, block_tokens))| (model, tokens.max(1.0) / block_tokens.max(1.0))).collect()
}
