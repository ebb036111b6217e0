//! The API's server-sent event streams. A slow reader gets a `lagged` event with the number of events that it missed.
//! The number of streams is limited, and all end at shutdown.

use std::collections::HashSet;
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt};
use seam_types::model::LeaseId;
use tokio::sync::OwnedSemaphorePermit;
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;

use super::problem::Refusal;
use super::state::ApiState;

/// The idle time after which a comment is sent, so that a dead reader is detected.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

pub(super) async fn events(State(api): State<Arc<ApiState>>) -> Result<Response, Refusal> {
    let permit = acquire_permit(&api)?;
    Ok(stream(&api, permit, BroadcastStream::new(api.service.events()), |event| event.to_string()))
}

pub(super) async fn overviews(State(api): State<Arc<ApiState>>) -> Result<Response, Refusal> {
    let permit = acquire_permit(&api)?;
    Ok(stream(&api, permit, api.service.overviews().map(Ok), |seen| seen.json.to_string()))
}

/// Streams completed transfers, starting with those that the engine has not adopted yet, so that a reader that connects
/// late misses none.
pub(super) async fn arrivals(State(api): State<Arc<ApiState>>) -> Result<Response, Refusal> {
    let permit = acquire_permit(&api)?;
    let (landed, receiver) = api.service.landed_and_arrivals().await?;
    let known: HashSet<LeaseId> = landed.iter().map(|arrival| arrival.lease.clone()).collect();
    let later = BroadcastStream::new(receiver)
        .filter(move |received| ready(received.as_ref().map_or(true, |arrival| !known.contains(&arrival.lease))));
    let events = futures_util::stream::iter(landed.into_iter().map(Ok)).chain(later);
    Ok(stream(&api, permit, events, |arrival| serde_json::to_string(arrival.as_ref()).unwrap_or_default()))
}

/// Acquires a permit for one stream.
fn acquire_permit(api: &ApiState) -> Result<OwnedSemaphorePermit, Refusal> {
    Arc::clone(&api.streams).try_acquire_owned().map_err(|_| {
        api.server.metrics.dropped("api_streams");
        Refusal::overloaded("event streams", api.server.limits.streams)
    })
}

fn stream<T: Send + 'static>(
    api: &ApiState,
    permit: OwnedSemaphorePermit,
    events: impl Stream<Item = Result<T, BroadcastStreamRecvError>> + Send + 'static,
    text: impl Fn(&T) -> String + Send + 'static,
) -> Response {
    let metrics = Arc::clone(&api.server.metrics);
    let events = events
        .map(move |received| {
            // The permit is released when the stream is dropped.
            let _held = &permit;
            Ok::<_, Infallible>(match received {
                Ok(event) => Event::default().data(text(&event)),
                Err(BroadcastStreamRecvError::Lagged(missed)) => {
                    metrics.dropped("event_stream");
                    Event::default().event("lagged").data(format!("{{\"kind\":\"lagged\",\"missed\":{missed}}}"))
                }
            })
        })
        .take_until(api.server.closing.clone().cancelled_owned());
    Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response()
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use http_body_util::BodyExt;

    use tokio::sync::broadcast;

    use super::*;
    use crate::metrics::Metrics;
    use crate::server::{Access, Limits, ServerState};
    use crate::service::Service;

    fn api(streams: usize) -> Arc<ApiState> {
        let limits = Limits { streams, ..Limits::default() };
        let server = ServerState::new(Arc::new(Metrics::new("reference", 1)), limits, Access::default());
        Arc::new(ApiState::new(Service::closed(), server))
    }

    async fn text(body: Body) -> String {
        String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap()
    }

    #[tokio::test]
    async fn a_reader_that_falls_behind_learns_how_much_it_missed() {
        let api = api(1);
        let (sender, receiver) = broadcast::channel(2);
        for number in 0..5 {
            sender.send(number).unwrap();
        }
        drop(sender);
        let response = stream(&api, acquire_permit(&api).unwrap(), BroadcastStream::new(receiver), u32::to_string);
        let text = text(response.into_body()).await;
        assert_eq!(text, "event: lagged\ndata: {\"kind\":\"lagged\",\"missed\":3}\n\ndata: 3\n\ndata: 4\n\n");
        assert!(api.server.metrics.render().contains("seam_queue_dropped_total{queue=\"event_stream\"} 1"));
    }

    #[tokio::test]
    async fn streams_past_the_limit_are_refused_until_one_ends() {
        let api = api(1);
        let (sender, _) = broadcast::channel::<u32>(2);
        let permit = acquire_permit(&api).unwrap();
        let first = stream(&api, permit, BroadcastStream::new(sender.subscribe()), u32::to_string);
        assert!(super::acquire_permit(&api).is_err());
        drop(first);
        assert!(super::acquire_permit(&api).is_ok());
    }

    #[tokio::test]
    async fn a_stream_ends_when_the_server_shuts_down() {
        let api = api(1);
        let (sender, receiver) = broadcast::channel::<u32>(2);
        let response = stream(&api, acquire_permit(&api).unwrap(), BroadcastStream::new(receiver), u32::to_string);
        api.server.closing.cancel();
        assert_eq!(text(response.into_body()).await, "");
        drop(sender);
    }
}
