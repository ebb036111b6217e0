//! A stopping gateway finishes what it has accepted.

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::direct::aggregated;
use crate::engines::{Engine, expected_text};
use crate::mesh::{Host, NO_CHECKS, PLAIN, plain, with};
use crate::support::common::until;
use crate::support::http::post;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_queued_and_arriving_requests_are_served_and_half_a_head_is_not_awaited() {
    let engine = Engine::start(aggregated()).unwrap();
    // An output check would take one of the stalled engine's sessions.
    let gateway = Host::pool_with(&[&engine.url()], &["decode.max_sessions=2", NO_CHECKS]).await;
    let address = gateway.agent.gateway_addr().unwrap();
    let mut half_a_head = TcpStream::connect(address).await.unwrap();
    half_a_head.write_all(b"POST /v1/comp").await.unwrap();

    let body = plain(9).to_string();
    let headers = "host: a\r\ncontent-type: application/json\r\nexpect: 100-continue";
    let head = format!("POST {PLAIN} HTTP/1.1\r\n{headers}\r\ncontent-length: {}\r\n\r\n", body.len());
    let mut upload = TcpStream::connect(address).await.unwrap();
    upload.write_all(head.as_bytes()).await.unwrap();
    upload.read_exact(&mut [0; b"HTTP/1.1 100 Continue\r\n\r\n".len()]).await.unwrap();

    engine.set_faults(|faults| faults.stall = true);
    let mut requests = tokio::task::JoinSet::new();
    for number in 0..6 {
        let url = gateway.url();
        requests.spawn(async move {
            let body = with(plain(number), &json!({"stream": number % 2 == 0}));
            let reply = post(&url, PLAIN, &body).await.unwrap();
            assert_eq!((reply.status, reply.choice(0)), (200, expected_text(&body)), "{}", reply.text());
        });
    }
    gateway.shows("seam_gateway_model_waiting{model=\"tiny\"} 4").await;

    let clients = async {
        until("the gateway has stopped listening", async || TcpStream::connect(address).await.is_err()).await;
        upload.write_all(body.as_bytes()).await.unwrap();
        engine.clear_faults();
        requests.join_all().await;
        let mut response = String::new();
        upload.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    };
    let stopped = tokio::time::timeout(crate::support::common::wait_timeout(), gateway.agent.shutdown());
    tokio::join!(stopped, clients).0.unwrap();
    drop(half_a_head);
}
