//! Reads a request's routing fields, as the real engines and connectors do, to find the request's rank and KV transfer.

use hyper::{HeaderMap, Uri};
use seam_engines::Version;
use serde_json::Value;

use super::error::ApiError;
use super::logprobs;
use super::prompt::hash_text;
use super::rank::Rank;
use super::request::{Request, Route, count};
use super::transfer::{Query, Source};
use super::{Connector, Kind, Leg, Options, Role, field};

/// The local rank that a request selects, which may be out of range. A header that is not a number is ignored.
pub(super) fn named_rank(route: Route, headers: &HeaderMap, body: &Value, options: &Options) -> Option<i64> {
    let header = || headers.get("x-data-parallel-rank")?.to_str().ok()?.trim().parse().ok();
    let number = |name| field(body, name).as_i64();
    let is_prefill = options.role == Role::Prefill;
    let by_room = || if is_prefill { room(body).map(|room| room as i64 % options.ranks as i64) } else { None };
    let version = options.version.as_deref().and_then(Version::parse);
    match options.kind {
        Kind::Vllm if options.rust_frontend => header().map(|rank: i64| rank.saturating_sub(options.first_rank as i64)),
        Kind::Vllm if route == Route::Responses && version < Some(Version(0, 36, 0)) => None,
        Kind::Vllm => header(),
        Kind::Sglang => header().or(number("routed_dp_rank")).or(number("data_parallel_rank")).or_else(by_room),
    }
}

/// How a request obtains or hands over its KV.
#[derive(Clone)]
pub(super) enum Plan {
    /// Computes its own KV.
    Aggregated,
    /// NIXL's prefill leg: holds the KV, and responds with where to find it.
    NixlPrefill,
    /// Mooncake's prefill leg: holds the KV under the caller's transfer id.
    MooncakePrefill { key: u64 },
    /// SGLang's prefill leg: starts when its decode leg has arrived, and responds when the decode leg has the KV.
    SglangPrefill { room: u64 },
    /// A decode leg.
    Fetch(Source),
    /// A request that crashes the engine, and the cause.
    Crash(&'static str),
    /// A NIXL decode leg without a source. vLLM never responds, and crashes when the client disconnects.
    CrashOnDisconnect,
}

impl Plan {
    pub(super) fn for_request(
        request: &Request,
        body: &Value,
        rank: &Rank,
        options: &Options,
    ) -> Result<Self, ApiError> {
        let params = field(body, "kv_transfer_params");
        match (options.kind, options.vllm_connector(), Leg::from_body(body, options)) {
            (_, _, Leg::Aggregated) | (Kind::Vllm, None, _) => Ok(Self::Aggregated),
            (Kind::Vllm, Some(Connector::Nixl), Leg::Prefill) => Ok(Self::NixlPrefill),
            (Kind::Vllm, Some(Connector::Nixl), Leg::Decode) => Ok(nixl_decode(request, params, options)),
            // Reject several sequences. In the real engines, the sequences would share one transfer, and hang or get
            // each other's KV.
            _ if request.sequence_count() > 1 => Err(ApiError::bad_request(
                "a KV transfer serves one prompt and one choice; send a pair of legs for each",
            )),
            (Kind::Vllm, Some(Connector::Mooncake), leg) => mooncake(leg, params),
            (Kind::Sglang, _, Leg::Prefill)
                if request.logprobs.is_some_and(|wanted| wanted.top > logprobs::SGLANG_TRANSFER_MAX) =>
            {
                Ok(Self::Crash("top_logprobs_num exceeds the disaggregation metadata capacity"))
            }
            (Kind::Sglang, _, leg) => sglang(leg, body, rank, options),
        }
    }
}

/// Where to find the KV of a decode leg that vLLM has rejected, and that will therefore never fetch it.
pub(super) fn rejected_source(body: &Value, options: &Options) -> Option<Source> {
    let params = field(body, "kv_transfer_params");
    match options.vllm_connector()? {
        Connector::Nixl => nixl_source(params),
        Connector::Mooncake => match mooncake(Leg::Decode, params) {
            Ok(Plan::Fetch(source)) => Some(source),
            _ => None,
        },
    }
}

/// The source that NIXL's `kv_transfer_params` name.
fn nixl_source(params: &Value) -> Option<Source> {
    let text = |name| field(params, name).as_str();
    let engine_id = Some(text("remote_engine_id")?.to_owned());
    Some(Source {
        host: text("remote_host")?.to_owned(),
        port: port(field(params, "remote_port"))?,
        query: Query { key: hash_text(text("remote_request_id")?), engine_id, ..Query::default() },
    })
}

fn nixl_decode(request: &Request, params: &Value, options: &Options) -> Plan {
    const CRASH: Plan = Plan::Crash("the remote blocks do not cover the prompt");
    let Some(groups) = field(params, "remote_block_ids").as_array() else { return CRASH };
    let blocks = groups.first().and_then(Value::as_array).map_or(groups.len(), Vec::len);
    let tokens = field(params, "remote_num_tokens").as_u64().unwrap_or((blocks * options.block_tokens) as u64);
    if request.prompts.first().is_some_and(|prompt| tokens < prompt.tokens.len() as u64) {
        return CRASH;
    }
    nixl_source(params).map_or(Plan::CrashOnDisconnect, Plan::Fetch)
}

fn mooncake(leg: Leg, params: &Value) -> Result<Plan, ApiError> {
    let text = |name| field(params, name).as_str().ok_or_else(|| invalid(&format!("kv_transfer_params.{name}")));
    let key = hash_text(text("transfer_id")?);
    if leg == Leg::Prefill {
        return Ok(Plan::MooncakePrefill { key });
    }
    let url = text("remote_bootstrap_addr")?.parse::<Uri>().ok().filter(|url| url.scheme_str() == Some("http"));
    let address = url.as_ref().and_then(|url| url.host().zip(url.port_u16()));
    let (host, port) = address.ok_or_else(|| invalid("kv_transfer_params.remote_bootstrap_addr"))?;
    let query =
        Query { key, engine_id: Some(text("remote_engine_id")?.to_owned()), concurrent: true, ..Query::default() };
    Ok(Plan::Fetch(Source { host: host.to_owned(), port, query }))
}

fn sglang(leg: Leg, body: &Value, rank: &Rank, options: &Options) -> Result<Plan, ApiError> {
    let room = room(body).ok_or_else(|| invalid("bootstrap_room"))?;
    let prefill_rank = count(body, "disagg_prefill_dp_rank", 0)?;
    if leg == Leg::Prefill {
        let by_room = room % options.ranks as u64;
        if prefill_rank.is_none() && by_room != rank.index as u64 {
            return Err(ApiError::internal(format!(
                "bootstrap_room selects rank {by_room}, but the request was routed to rank {} without \
                 disagg_prefill_dp_rank",
                rank.index
            )));
        }
        return Ok(Plan::SglangPrefill { room });
    }
    Ok(Plan::Fetch(Source {
        host: field(body, "bootstrap_host").as_str().ok_or_else(|| invalid("bootstrap_host"))?.to_owned(),
        port: port(field(body, "bootstrap_port")).ok_or_else(|| invalid("bootstrap_port"))?,
        query: Query { key: room, rank: prefill_rank, concurrent: true, ..Query::default() },
    }))
}

/// The request's `bootstrap_room`, which must be a positive signed 64-bit number.
fn room(body: &Value) -> Option<u64> {
    field(body, "bootstrap_room").as_i64().filter(|room| *room > 0).map(i64::unsigned_abs)
}

fn port(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

fn invalid(name: &str) -> ApiError {
    ApiError::bad_request(format!("{name} is missing or invalid, and a disaggregated request needs it"))
}
