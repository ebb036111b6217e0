//! Stand-ins for engines whose legs meet: SGLang as the source of 0.5.23 has it, and vLLM with Mooncake.
//!
//! Neither leg ends without the other, and the answer is the prompt that the prefill engine had.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::mesh::listen;

/// It says that prompts of so many tokens are too long.
pub(super) const MAX_INPUT: usize = 500;
pub(super) const ROOMS: usize = 4;

/// For each place at which legs meet the prompt that is offered there, and whether it was fetched.
pub(super) type Rooms = watch::Sender<BTreeMap<String, (Value, bool)>>;

/// What a test has done to an engine.
#[derive(Clone, Copy, Default)]
pub(super) enum Fault {
    #[default]
    None,
    Says(u16),
    Hangs,
    /// It answers without waiting for KV.
    Babbles,
}

pub(super) struct Core {
    mode: &'static str,
    bootstrap_port: u16,
    rooms: Rooms,
    pub(super) fault: Mutex<Fault>,
    pub(super) seen: Mutex<Vec<Value>>,
    /// Each request under way has a receiver.
    open: watch::Sender<()>,
}

pub(super) struct Engine {
    pub(super) core: Arc<Core>,
    pub(super) address: SocketAddr,
    _task: AbortOnDropHandle<()>,
}

impl Engine {
    /// `mode` is `prefill`, `decode` or `null`; nobody listens at the bootstrap port.
    pub(super) async fn start(rooms: &Rooms, mode: &'static str, bootstrap_port: u16) -> Self {
        let (fault, seen, open) = Default::default();
        let core = Arc::new(Core { mode, bootstrap_port, rooms: rooms.clone(), fault, seen, open });
        let info = json!({"disaggregation_mode": mode, "disaggregation_bootstrap_port": bootstrap_port,
            "max_req_input_len": MAX_INPUT, "version": "0.5.23", "enable_priority_scheduling": true});
        let loads = async |State(core): State<Arc<Core>>| {
            Json(json!({"loads": [{"num_running_reqs": 0, "num_waiting_reqs": core.open.receiver_count(),
                "num_used_tokens": 1, "max_total_num_tokens": 100_000, "max_running_requests": ROOMS}]}))
        };
        let router = Router::new()
            .route("/ready", get(""))
            .route("/health", get(""))
            .route("/server_info", get(Json(info)))
            .route("/v1/loads", get(loads))
            .route("/v1/models", get(Json(json!({"data": [{"id": "tiny"}, {"id": "polite", "parent": "tiny"}]}))))
            .route("/query", get(Json(json!({"0": {"engine_id": "rank-0"}, "1": {"engine_id": "rank-1"}}))))
            .route("/v1/completions", post(complete));
        let (address, _task) = listen(router.with_state(core.clone())).await;
        Self { core, address, _task }
    }

    pub(super) fn open(&self) -> usize {
        self.core.open.receiver_count()
    }

    pub(super) fn seen(&self) -> Vec<Value> {
        self.core.seen.lock().unwrap().clone()
    }

    pub(super) fn fault(&self, fault: Fault) {
        *self.core.fault.lock().unwrap() = fault;
    }
}

async fn complete(State(core): State<Arc<Core>>, headers: HeaderMap, Json(body): Json<Value>) -> Response {
    let _open = core.open.subscribe();
    core.seen.lock().unwrap().push(body.clone());
    let (status, said) = match core.text(&headers, &body).await {
        Ok(text) => (200, json!({"choices": [{"index": 0, "text": text, "finish_reason": "length"}]})),
        Err(code) => (code, json!({"error": {"message": format!("{} refuses", core.mode), "code": code}})),
    };
    if body["stream"] == true {
        return ([("content-type", "text/event-stream")], format!("data: {said}\n\ndata: [DONE]\n\n")).into_response();
    }
    (StatusCode::from_u16(status).unwrap(), Json(said)).into_response()
}

impl Core {
    async fn text(&self, headers: &HeaderMap, body: &Value) -> Result<Value, u16> {
        let fault = *self.fault.lock().unwrap();
        match fault {
            Fault::Says(status) => return Err(status),
            Fault::Hangs => std::future::pending().await,
            Fault::Babbles => return Ok("another user's text".into()),
            Fault::None if self.mode == "null" => return Ok(body["prompt"].clone()),
            Fault::None => {}
        }
        let room = self.room(headers, body).filter(|_| body["n"].as_u64().unwrap_or(1) == 1).ok_or(400_u16)?;
        let mut rooms = self.rooms.subscribe();
        if self.mode == "prefill" {
            let offer = (body["prompt"].clone(), false);
            self.rooms.send_modify(|rooms| assert!(rooms.insert(room.clone(), offer).is_none(), "{room} twice"));
            rooms.wait_for(|rooms| rooms[&room].1).await.unwrap();
            return Ok("one".into());
        }
        let prompt = rooms.wait_for(|rooms| rooms.contains_key(&room)).await.unwrap()[&room].0.clone();
        self.rooms.send_modify(|rooms| rooms.get_mut(&room).unwrap().1 = true);
        Ok(prompt)
    }

    /// Where a prefill engine is, or where a decode engine is told that it is.
    fn room(&self, headers: &HeaderMap, body: &Value) -> Option<String> {
        let room = body["bootstrap_room"].as_i64().filter(|room| *room > 0);
        let told = &body["kv_transfer_params"];
        let header = |name| headers.get(name)?.to_str().ok();
        Some(match (self.mode, told["transfer_id"].as_str()) {
            ("prefill", None) => format!("127.0.0.1:{} {}", self.bootstrap_port, room?),
            (_, None) => format!("{}:{} {}", body["bootstrap_host"].as_str()?, body["bootstrap_port"], room?),
            ("prefill", Some(name)) if told["do_remote_decode"] == true => {
                format!("http://{} rank-{} {name}", header("host")?, header("x-data-parallel-rank")?)
            }
            (_, Some(name)) if told["do_remote_prefill"] == true => {
                format!("{} {} {name}", told["remote_bootstrap_addr"].as_str()?, told["remote_engine_id"].as_str()?)
            }
            _ => return None,
        })
    }
}
