//! A closed-loop load generator: keep-alive HTTP/1.1 connections on loopback, each with one request in flight, for a
//! fixed time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Maximum response size in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The result of a run: request latencies, duration, and the number of requests that got no lease.
pub struct Load {
    pub latencies_us: Vec<u32>,
    pub elapsed: Duration,
    pub unleased: u64,
}

/// The sequence that each connection repeats.
#[derive(Clone)]
pub struct Script {
    /// The request that is measured.
    pub request: Vec<u8>,
    /// Whether the response's lease is released before the next request.
    pub releases: bool,
}

impl Script {
    pub fn post(path: &str, body: &str, releases: bool) -> Self {
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: agent\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        Self { request: request.into_bytes(), releases }
    }
}

/// Runs the script on `connections` connections to `server` for `time`.
pub async fn run(server: SocketAddr, script: &Script, connections: usize, time: Duration) -> Load {
    let start = Instant::now();
    let workers: Vec<_> =
        (0..connections).map(|_| tokio::spawn(worker(server, script.clone(), start + time))).collect();
    let (mut latencies_us, mut unleased) = (Vec::new(), 0);
    for worker in workers {
        let (latencies, without_lease) = worker.await.unwrap();
        latencies_us.extend(latencies);
        unleased += without_lease;
    }
    Load { latencies_us, elapsed: start.elapsed(), unleased }
}

async fn worker(server: SocketAddr, script: Script, end: Instant) -> (Vec<u32>, u64) {
    let mut connection = Connection::open(server).await;
    let (mut latencies_us, mut unleased) = (Vec::new(), 0);
    loop {
        let start = Instant::now();
        if start >= end {
            return (latencies_us, unleased);
        }
        let response = connection.call(&script.request).await;
        latencies_us.push(u32::try_from(start.elapsed().as_micros()).unwrap_or(u32::MAX));
        if script.releases {
            let Some(lease) = lease_of(response) else {
                unleased += 1;
                continue;
            };
            let release = format!("DELETE /v1/leases/{lease} HTTP/1.1\r\nhost: agent\r\n\r\n");
            connection.call(release.as_bytes()).await;
        }
    }
}

/// The lease ID in a decision record, if there is one.
fn lease_of(response: &[u8]) -> Option<&str> {
    const BEFORE: &[u8] = br#""lease":{"id":""#;
    let rest = &response[find(response, BEFORE)? + BEFORE.len()..];
    std::str::from_utf8(&rest[..find(rest, b"\"")?]).ok()
}

struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    async fn open(server: SocketAddr) -> Self {
        let stream = TcpStream::connect(server).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self { stream, buffer: Vec::with_capacity(64 * 1024) }
    }

    /// Sends a request and waits for the response, which must be a 200 with a content length.
    async fn call(&mut self, request: &[u8]) -> &[u8] {
        self.stream.write_all(request).await.unwrap();
        self.buffer.clear();
        let mut range = None;
        loop {
            assert!(self.stream.read_buf(&mut self.buffer).await.unwrap() > 0, "the server hung up");
            range = range.or_else(|| body_range(&self.buffer));
            if let Some((body, end)) = range
                && self.buffer.len() >= end
            {
                return &self.buffer[body..end];
            }
        }
    }
}

/// The byte range of the response body, once the headers are complete.
fn body_range(response: &[u8]) -> Option<(usize, usize)> {
    let head = find(response, b"\r\n\r\n")?;
    let text = std::str::from_utf8(&response[..head]).unwrap();
    assert!(text.starts_with("HTTP/1.1 200"), "{}", String::from_utf8_lossy(response));
    let length = text.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    let length: usize = length.parse().unwrap();
    assert!(length <= MAX_RESPONSE_BYTES);
    Some((head + 4, head + 4 + length))
}

fn find(bytes: &[u8], what: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, what)
}
