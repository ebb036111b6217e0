//! The routes on which an engine reports its health, settings and load, and the one that empties its prefix caches.

use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::metrics::{self, Snapshot};
use super::process::Connection;
use super::server::{JSON, Response, error_response, injected_error, response};
use super::{Connector, Kind, Options, Role};

/// Responds to anything but a generation request. `is_generation_path` is set if the path is a generation route, called
/// with the wrong method.
pub(super) fn handle(connection: &Connection, head: &Parts, is_generation_path: bool) -> Response {
    let detail = |status: StatusCode| response(status, JSON, json!({"detail": status.canonical_reason()}).to_string());
    let reset_path = if connection.shared.options.kind == Kind::Vllm { "/reset_prefix_cache" } else { "/flush_cache" };
    if head.method == Method::POST && head.uri.path() == reset_path {
        for rank in &connection.process.ranks {
            rank.clear_cache();
        }
        return response(StatusCode::OK, "text/plain", String::new());
    }
    match get(connection, head.uri.path()) {
        Some(response) if head.method == Method::GET => response,
        None if !is_generation_path => detail(StatusCode::NOT_FOUND),
        Some(_) | None => detail(StatusCode::METHOD_NOT_ALLOWED),
    }
}

fn get(connection: &Connection, path: &str) -> Option<Response> {
    let shared = &connection.shared;
    let options = &connection.shared.options;
    let health = |is_down| {
        let status = if is_down { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
        Some(response(status, "text/plain", String::new()))
    };
    let body = match (options.kind, path) {
        (_, "/health") | (Kind::Sglang, "/health_generate") => {
            return health(shared.any_rank(|faults| faults.unhealthy));
        }
        (Kind::Sglang, "/ready") => return health(shared.any_rank(|faults| faults.unhealthy || faults.sleep)),
        (_, "/metrics") => return Some(response(StatusCode::OK, metrics::CONTENT_TYPE, metrics::text(connection))),
        (Kind::Vllm, "/v1/models") if !shared.any_rank(|faults| faults.error_status.is_none()) => {
            let faults = shared.faults_of(connection.process.ranks.first()?);
            return Some(
                injected_error(shared, &faults).map_or_else(|| ok(&models(connection)), |error| error_response(&error)),
            );
        }
        (_, "/v1/models") => models(connection),
        (Kind::Vllm, "/version") if options.rust_frontend => {
            let version = options.version.as_deref().unwrap_or("0.36.0");
            json!({"version": version, "rust_frontend_version": version})
        }
        (Kind::Vllm, "/version") => json!({"version": options.version.as_deref().unwrap_or("0.32.0")}),
        (Kind::Vllm, "/load") => {
            json!({"server_load": connection.process.in_flight.get() + connection.process.trials_in_flight.get()})
        }
        (Kind::Vllm, "/query") if options.vllm_connector() == Some(Connector::Mooncake) => {
            let ranks = connection.process.ranks.iter();
            ranks.map(|rank| (rank.global.to_string(), json!({"engine_id": rank.engine_id}))).collect()
        }
        (Kind::Sglang, "/server_info" | "/get_server_info" | "/model_info" | "/get_model_info") => {
            server_info(options, shared.address.port())
        }
        (Kind::Sglang, "/v1/loads") => loads(connection),
        (Kind::Sglang, "/get_load") => metrics::snapshots(connection).iter().map(legacy_load).collect(),
        _ => return None,
    };
    Some(ok(&body))
}

fn ok(body: &Value) -> Response {
    response(StatusCode::OK, JSON, body.to_string())
}

fn models(connection: &Connection) -> Value {
    let options = &connection.shared.options;
    let owner = match options.kind {
        Kind::Vllm if options.rust_frontend => "vllm-frontend-rs",
        Kind::Vllm => "vllm",
        Kind::Sglang => "sglang",
    };
    let models = options.models.iter().map(|id| (id, None));
    let adapters = options.adapters.iter().map(|id| (id, Some(options.model())));
    let data = models.chain(adapters).map(|(id, parent)| {
        json!({
            "id": id, "object": "model", "created": super::unix_time().as_secs(), "owned_by": owner,
            "root": options.model(), "parent": parent, "max_model_len": options.context_tokens()
        })
    });
    json!({"object": "list", "data": data.collect::<Value>()})
}

fn server_info(options: &Options, port: u16) -> Value {
    let mode = match options.role {
        Role::Prefill => "prefill",
        Role::Decode => "decode",
        Role::Both => "null",
    };
    json!({
        "version": options.version.as_deref().unwrap_or("0.5.23"),
        "model_path": options.model(), "served_model_name": options.model(), "is_generation": true,
        "disaggregation_mode": mode, "disaggregation_bootstrap_port": port,
        "disaggregation_transfer_backend": "mooncake", "dp_size": options.ranks,
        "enable_dp_attention": options.lockstep,
        "load_balance_method": if options.role == Role::Prefill { "follow_bootstrap_room" } else { "round_robin" },
        "page_size": options.block_tokens, "kv_cache_dtype": "auto",
        "max_total_num_tokens": options.kv_tokens, "max_req_input_len": options.context_tokens(),
        // The priority orders the prompts that wait. The mock preempts no request.
        "enable_priority_scheduling": true
    })
}

fn loads(connection: &Connection) -> Value {
    let options = &connection.shared.options;
    let load = |rank: Snapshot| {
        json!({
            "dp_rank": rank.global, "num_running_reqs": rank.running, "num_waiting_reqs": rank.waiting,
            "num_used_tokens": rank.used_tokens, "max_total_num_tokens": options.kv_tokens,
            "token_usage": rank.kv_usage, "cache_hit_rate": rank.hit_rate(), "max_running_requests": options.max_seqs
        })
    };
    json!({"loads": metrics::snapshots(connection).into_iter().map(load).collect::<Value>()})
}

/// The older form of a rank's load, which sglang-router polls.
fn legacy_load(rank: &Snapshot) -> Value {
    json!({
        "dp_rank": rank.global, "num_reqs": rank.running + rank.waiting, "num_waiting_reqs": rank.waiting,
        "num_tokens": rank.used_tokens
    })
}
