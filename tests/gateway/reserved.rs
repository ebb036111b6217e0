//! Headers and fields with which a client could steer an engine or its sidecar.

use serde_json::json;

use crate::direct::aggregated;
use crate::mesh::{Host, plain, with};
use crate::scripted::Scripted;
use crate::support::http::{json_request, open};

const ELSEWHERE: &str = "elsewhere.invalid:80";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_that_names_another_host_reaches_the_engine() {
    let engine = Scripted::start(aggregated(), async |_, _| None).await;
    let gateway = Host::pool(&[&engine.url]).await;
    let headers = [
        "x-prefiller-host-port",
        "x-prefiller-url",
        "x-encoder-hosts-ports",
        "x-kv-cache-source-host-port",
        "x-data-parallel-host-port",
        "x-gateway-destination-endpoint",
        "x-envoy-original-dst-host",
        "x-override-bootstrap-host",
        "x-custom",
    ];
    let steering = json!({"kv_transfer_params": {"remote_host": ELSEWHERE}, "api_base": ELSEWHERE, "kept": 1});
    let fields = json!({
        "bootstrap_host": ELSEWHERE, "disaggregated_params": {"ctx_info_endpoint": ELSEWHERE},
        "vllm_xargs": steering, "extra_body": steering, "sampling_params": {"extra_args": steering},
    });
    let reply = gateway.ask_with(&headers.map(|name| (name, ELSEWHERE)), &with(plain(0), &fields)).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    let (head, body) = engine.posts().remove(0);
    assert_eq!(Vec::from_iter(headers.into_iter().filter(|name| head.headers.contains_key(*name))), ["x-custom"]);
    assert!(!body.to_string().contains(ELSEWHERE), "{body}");
    assert_eq!(body["sampling_params"], json!({"extra_args": {"kept": 1}}));

    let form = format!("--b\r\nContent-Disposition: form-data; name=\"api_base\"\r\n\r\n{ELSEWHERE}\r\n--b--\r\n");
    let mut request = json_request("/v1/audio/transcriptions", &json!({})).map(|_| form.into());
    request.headers_mut().insert("content-type", "multipart/form-data; boundary=b".parse().unwrap());
    let reply = open(&gateway.url(), request).await.unwrap().read_to_end().await.unwrap();
    assert!(reply.status == 400 && reply.text().contains("api_base"), "{}", reply.text());
    gateway.ends().await;
}
