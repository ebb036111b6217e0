use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::super::EngineClient;
use super::*;

const COMPLETE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

struct Engine {
    listener: TcpListener,
    engines: EngineClient,
}

impl Engine {
    async fn start() -> Self {
        Self { listener: TcpListener::bind("127.0.0.1:0").await.unwrap(), engines: EngineClient::default() }
    }

    async fn send(&self) -> Result<Response<ResponseBody>, SendError> {
        let url = format!("http://{}/v1/models?a=1", self.listener.local_addr().unwrap());
        self.engines.send(Request::get(url).body(Full::default()).unwrap(), None).await
    }

    /// Sends a request that must arrive on a new connection, and responds with the given text.
    async fn first(&self, text: &str) -> (ResponseBody, TcpStream) {
        let serve = async {
            let (mut stream, _) = self.listener.accept().await.unwrap();
            let head = respond_on(&mut stream, text).await;
            let host = self.listener.local_addr().unwrap();
            assert_eq!(head, format!("GET /v1/models?a=1 HTTP/1.1\r\nhost: {host}\r\n\r\n"));
            stream
        };
        let (response, stream) = tokio::join!(self.send(), serve);
        (response.unwrap().into_body(), stream)
    }
}

async fn respond_on(stream: &mut TcpStream, text: &str) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    stream.write_all(text.as_bytes()).await.unwrap();
    String::from_utf8(head).unwrap()
}

async fn is_closed(stream: &mut TcpStream) -> bool {
    stream.read_u8().await.is_err()
}

#[tokio::test]
async fn a_connection_is_reused_and_closed_after_the_idle_timeout() {
    let engine = Engine::start().await;
    let (body, mut stream) = engine.first(COMPLETE).await;
    assert_eq!(body.collect().await.unwrap().to_bytes(), "ok");
    let (again, _) = tokio::join!(engine.send(), respond_on(&mut stream, COMPLETE));
    assert_eq!(again.unwrap().into_body().collect().await.unwrap().to_bytes(), "ok");
    tokio::time::pause();
    assert!(is_closed(&mut stream).await);
    assert!(lock(&engine.engines.open.origins).is_empty());
}

#[tokio::test]
async fn dropping_a_partial_response_closes_its_connection() {
    let engine = Engine::start().await;
    let (mut body, mut stream) = engine.first("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf").await;
    body.frame().await.unwrap().unwrap();
    drop(body);
    let (next, _) = engine.first(COMPLETE).await;
    assert_eq!(next.collect().await.unwrap().to_bytes(), "ok");
    assert!(is_closed(&mut stream).await);
}

#[tokio::test]
async fn a_connection_that_the_engine_has_closed_is_not_used() {
    let engine = Engine::start().await;
    let (body, mut stream) = engine.first(COMPLETE).await;
    body.collect().await.unwrap();
    stream.shutdown().await.unwrap();
    assert!(is_closed(&mut stream).await);
    assert_eq!(engine.first(COMPLETE).await.0.collect().await.unwrap().to_bytes(), "ok");
}

#[tokio::test]
async fn only_a_request_that_got_no_connection_counts_as_unseen() {
    let engine = Engine::start().await;
    let hang_up = async { respond_on(&mut engine.listener.accept().await.unwrap().0, "").await };
    let (broken, _) = tokio::join!(engine.send(), hang_up);
    assert_eq!(broken.err().unwrap().reach, Reach::Sent);

    // Bind the port so that nobody else gets it, but do not listen on it.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let request = Request::get(format!("http://{}", closed.local_addr().unwrap())).body(Full::default()).unwrap();
    let refused = engine.engines.send(request, None).await.err().unwrap();
    assert!(refused.reach == Reach::Unreached && refused.how.contains("refused"), "{refused}");
}

#[tokio::test]
async fn a_reset_of_a_reused_connection_is_stale_and_clears_the_pool() {
    let engine = Engine::start().await;
    let (first, mut older) = engine.first(COMPLETE).await;
    let (second, newer) = engine.first(COMPLETE).await;
    for body in [first, second] {
        body.collect().await.unwrap();
    }
    let close_unread = async move { newer.peek(&mut [0]).await.unwrap() };
    let (stale, _) = tokio::join!(engine.send(), close_unread);
    assert_eq!(stale.err().unwrap().reach, Reach::Stale);
    assert!(is_closed(&mut older).await);
}

#[test]
fn a_lack_of_descriptors_is_not_the_engines_failure() {
    let reach = |errno: Errno| connect_error(&io::Error::from(errno)).reach;
    assert_eq!([Errno::MFILE, Errno::CONNREFUSED].map(reach), [Reach::NoResources, Reach::Unreached]);
}
