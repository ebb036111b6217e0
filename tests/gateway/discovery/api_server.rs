//! A mock of the Kubernetes API server, for the pods of one namespace. It leaves label selectors to its client.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::stream;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::mesh::listen;

const PAGE_PODS: usize = 2;
/// Part of every `continue` token. Like the base64 in real tokens, it needs escaping in a query.
const CONTINUE: &str = "a+b/=&";

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) pods: BTreeMap<String, Value>,
    /// The watch events. The resource version after a line is its line number.
    pub(super) lines: Vec<String>,
    /// Watches from before this version get 410.
    pub(super) oldest_version: usize,
    /// Changing this ends the open watches.
    pub(super) epoch: usize,
    /// Number of watches, counted from the first, that send nothing more and never end.
    pub(super) silenced: usize,
    /// If set, every new response is an error with this status.
    pub(super) failure: Option<u16>,
    pub(super) token: Option<String>,
    /// The number of lists started, and the starting version of each watch.
    pub(super) lists: usize,
    pub(super) watches: Vec<usize>,
    pub(super) selector: String,
}

impl Cluster {
    pub(super) fn send(&mut self, kind: &str, mut object: Value) {
        object["metadata"]["resourceVersion"] = (self.lines.len() + 1).to_string().into();
        self.lines.push(format!("{}\n", json!({"type": kind, "object": object})));
    }

    fn refusal(&self, headers: &HeaderMap) -> Option<Response> {
        let token = headers.get("authorization").and_then(|it| it.to_str().unwrap().strip_prefix("Bearer "));
        self.failure.or((token != self.token.as_deref()).then_some(401)).map(error)
    }
}

pub(super) struct ApiServer {
    pub(super) address: SocketAddr,
    cluster: watch::Sender<Cluster>,
    _task: AbortOnDropHandle<()>,
}

impl ApiServer {
    pub(super) async fn start() -> Self {
        let cluster = watch::Sender::<Cluster>::default();
        let router = Router::new()
            .route("/api/v1/namespaces/llm/pods", get(list_or_watch))
            .route("/api/v1/namespaces/llm/pods/{name}", get(one));
        let (address, task) = listen(router.with_state(cluster.clone())).await;
        Self { address, cluster, _task: task }
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Cluster)) {
        self.cluster.send_modify(change);
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Cluster) -> T) -> T {
        read(&self.cluster.borrow())
    }

    pub(super) fn put(&self, pod: &Value) {
        self.change(|cluster| {
            let old = cluster.pods.insert(pod["metadata"]["name"].as_str().unwrap().to_owned(), pod.clone());
            cluster.send(if old.is_some() { "MODIFIED" } else { "ADDED" }, pod.clone());
        });
    }

    pub(super) fn delete(&self, name: &str) {
        self.change(|cluster| {
            let pod = cluster.pods.remove(name).unwrap();
            cluster.send("DELETED", pod);
        });
    }

    /// Ends the watches and fails all later requests with `code`. `None` clears the failure.
    pub(super) fn fail(&self, code: Option<u16>) {
        self.change(|cluster| (cluster.failure, cluster.epoch) = (code, cluster.epoch + 1));
    }
}

fn error(code: u16) -> Response {
    let status = json!({"kind": "Status", "status": "Failure", "code": code, "message": "refused by the mock"});
    (StatusCode::from_u16(code).unwrap(), Json(status)).into_response()
}

async fn one(State(cluster): State<watch::Sender<Cluster>>, Path(name): Path<String>, headers: HeaderMap) -> Response {
    let cluster = cluster.borrow();
    let found = || Some(Json(cluster.pods.get(&name)?).into_response());
    cluster.refusal(&headers).or_else(found).unwrap_or_else(|| error(404))
}

async fn list_or_watch(
    State(shared): State<watch::Sender<Cluster>>,
    Query(query): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
) -> Response {
    let (changes, mut response) = (shared.subscribe(), None);
    shared.send_modify(|cluster| {
        cluster.selector.clone_from(&query["labelSelector"]);
        response = Some(cluster.refusal(&headers).unwrap_or_else(|| match query.get("resourceVersion") {
            Some(version) => open_watch(cluster, changes, version.parse().unwrap()),
            None => page(cluster, query.get("continue")),
        }));
    });
    response.unwrap()
}

fn page(cluster: &mut Cluster, token: Option<&String>) -> Response {
    cluster.lists += usize::from(token.is_none());
    let (version, after) = token.map_or((cluster.lines.len().to_string(), ""), |token| {
        token.split_once(CONTINUE).map(|(version, after)| (version.to_owned(), after)).unwrap()
    });
    let (names, items): (Vec<&String>, Vec<&Value>) =
        cluster.pods.iter().filter(|(name, _)| name.as_str() > after).take(PAGE_PODS).unzip();
    let next = names.get(PAGE_PODS - 1).map(|last| format!("{version}{CONTINUE}{last}"));
    Json(json!({"metadata": {"resourceVersion": version, "continue": next}, "items": items})).into_response()
}

fn open_watch(cluster: &mut Cluster, changes: watch::Receiver<Cluster>, version: usize) -> Response {
    if version < cluster.oldest_version {
        return error(410);
    }
    let (number, epoch) = (cluster.watches.len(), cluster.epoch);
    cluster.watches.push(version);
    let lines = stream::unfold((changes, version), move |(mut changes, sent)| async move {
        let has_update = |it: &Cluster| number >= it.silenced && (it.epoch != epoch || it.lines.len() > sent);
        let line = changes.wait_for(has_update).await.ok()?.lines.get(sent).cloned()?;
        Some((Ok::<_, Infallible>(line), (changes, sent + 1)))
    });
    Body::from_stream(lines).into_response()
}
