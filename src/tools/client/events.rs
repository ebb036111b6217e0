//! Parses the API's server-sent event streams.

use http_body_util::BodyExt;
use hyper::body::Incoming;
use seam_types::sse;
use serde::de::DeserializeOwned;

use super::ClientError;

/// Maximum size of an event, in bytes.
const MAX_EVENT_BYTES: usize = 4 * 1024 * 1024;

/// One event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// The event's type; empty if the server sent none.
    pub kind: String,
    /// The event's data.
    pub data: String,
}

impl Event {
    /// The data as JSON.
    ///
    /// # Errors
    /// The data is not valid JSON for this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_str(&self.data)
    }
}

/// A stream of events; closes when dropped.
pub struct Events {
    url: String,
    body: Incoming,
    reader: Reader,
}

impl Events {
    pub(super) fn new(url: String, body: Incoming) -> Self {
        Self { url, body, reader: Reader::default() }
    }

    /// The next event; `None` when the server has ended the stream.
    ///
    /// # Errors
    /// Reading the stream failed, or an event is too large.
    pub async fn next(&mut self) -> Result<Option<Event>, ClientError> {
        loop {
            if let Some(event) = self.reader.next() {
                return Ok(Some(event));
            }
            let broken = |detail: String| ClientError::Unreachable { url: self.url.clone(), detail };
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            let frame = frame.map_err(|error| broken(format!("failed to read the event stream: {error}")))?;
            if let Some(data) = frame.data_ref() {
                self.reader.push(data).map_err(|()| broken(format!("an event exceeds {MAX_EVENT_BYTES} bytes")))?;
            }
        }
    }
}

/// An incremental parser of server-sent events.
#[derive(Default)]
struct Reader {
    bytes: Vec<u8>,
}

impl Reader {
    fn push(&mut self, data: &[u8]) -> Result<(), ()> {
        if self.bytes.len() + data.len() > MAX_EVENT_BYTES {
            return Err(());
        }
        self.bytes.extend_from_slice(data);
        Ok(())
    }

    fn next(&mut self) -> Option<Event> {
        let text = |value: &[u8]| String::from_utf8_lossy(value).trim_end_matches(['\n', '\r']).to_owned();
        while let Some(end) = sse::end_of_first_event(&self.bytes) {
            let event: Vec<u8> = self.bytes.drain(..end).collect();
            let data: Vec<String> = sse::lines(&event).filter_map(sse::data).map(text).collect();
            if !data.is_empty() {
                let kind = sse::lines(&event).filter_map(sse::name).last().map(text).unwrap_or_default();
                return Some(Event { kind, data: data.join("\n") });
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::client::Client;

    #[tokio::test]
    async fn a_stream_that_is_dropped_closes_its_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(&format!("http://{}", listener.local_addr().unwrap()), None).unwrap();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await.unwrap();
            stream
        };
        let (events, mut stream) = tokio::join!(client.events("/v1/events"), server);
        drop(events.unwrap());
        let closed = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut [0; 1])).await;
        assert_eq!(closed.unwrap().unwrap(), 0);
    }

    #[test]
    fn events_are_parsed_across_any_chunk_boundary() {
        let text = b": hello\n\nevent: decision\r\ndata: {\"a\":\ndata:1}\n\ndata: x\nid: 7\n\ndata: unfinished\n";
        let expected = [
            Event { kind: "decision".to_owned(), data: "{\"a\":\n1}".to_owned() },
            Event { kind: String::new(), data: "x".to_owned() },
        ];
        for step in 1..text.len() {
            let mut reader = Reader::default();
            let mut events = Vec::new();
            for chunk in text.chunks(step) {
                reader.push(chunk).unwrap();
                events.extend(std::iter::from_fn(|| reader.next()));
            }
            assert_eq!(events, expected, "in chunks of {step}");
        }
    }

    #[test]
    fn an_oversized_event_is_rejected() {
        let mut reader = Reader::default();
        assert!(reader.push(&vec![b'x'; MAX_EVENT_BYTES]).is_ok());
        assert!(reader.push(b"x").is_err());
    }
}
