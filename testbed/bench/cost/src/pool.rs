//! An HTTP/1.1 client with keep-alive connections to one port on loopback.

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::Result;

pub type Connection = SendRequest<Full<Bytes>>;

/// Holds at most as many connections as there were requests at once.
#[derive(Clone)]
pub struct Pool {
    port: u16,
    idle: Arc<Mutex<Vec<Connection>>>,
}

impl Pool {
    pub fn new(port: u16) -> Self {
        Self { port, idle: Arc::default() }
    }

    /// Sends a chat request. [Release](Self::release) the connection once the response has been read to its end.
    pub async fn post(&self, body: Bytes) -> Result<(Response<Incoming>, Connection)> {
        let request = Request::post("/v1/chat/completions")
            .header(HOST, "127.0.0.1")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;
        let mut connection = self.acquire().await?;
        let response = connection.send_request(request).await?;
        Ok((response, connection))
    }

    pub fn release(&self, connection: Connection) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(connection);
    }

    async fn acquire(&self) -> Result<Connection> {
        while let Some(mut connection) = self.pop() {
            if connection.ready().await.is_ok() {
                return Ok(connection);
            }
        }
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await?;
        stream.set_nodelay(true)?;
        let (connection, driver) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(driver);
        Ok(connection)
    }

    fn pop(&self) -> Option<Connection> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop()
    }
}
