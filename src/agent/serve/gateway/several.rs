//! A request for several answers: each part is served as a request of its own, and their answers are joined.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{StatusCode, response};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use http_body_util::BodyExt;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;

use super::account::Account;
use super::answer::{ANSWERED, Fault, NOT_WHOLE};
use super::intake::{self, Caller};
use super::serve::Serving;
use super::{Gateway, MAX_BODY, OfEngine, headers};
use crate::gateway::{Join, Parts, Unjoined};

/// Parts of one request that are under way at once.
const AT_ONCE: usize = 64;

/// What comes of a part, in this order.
enum Piece {
    Head(response::Parts),
    Bytes(Bytes),
    End,
    /// In place of all: the gateway had no room or no time for it, as this answer says.
    PutOff(Response),
}

/// Why there is no whole answer.
enum Spoiled {
    /// The answer to a part, which is an error.
    Refused(Response),
    Unjoined(Unjoined),
}

type Heard = Result<(usize, Piece), Box<Spoiled>>;

/// The parts of one request. Dropping it ends those that are under way.
struct Several {
    gateway: Arc<Gateway>,
    caller: Arc<Caller>,
    parts: Parts,
    unbegun: BTreeSet<usize>,
    under_way: usize,
    /// Since one has ended none was put off, and they are not too large together.
    may_begin: bool,
    tasks: JoinSet<()>,
    tell: mpsc::Sender<Heard>,
    heard: mpsc::Receiver<Heard>,
    account: Account,
    _room: OwnedSemaphorePermit,
}

/// Serves all parts. The first error is the request's.
pub(super) async fn serve(
    gateway: Arc<Gateway>,
    caller: Arc<Caller>,
    parts: Parts,
    account: Account,
    room: OwnedSemaphorePermit,
) -> Response {
    let ((tell, heard), tasks) = (mpsc::channel(AT_ONCE), JoinSet::new());
    let mut several = Several {
        gateway,
        caller,
        unbegun: (0..parts.count()).collect(),
        parts,
        under_way: 0,
        may_begin: true,
        tasks,
        tell,
        heard,
        account,
        _room: room,
    };
    let mut head = loop {
        match several.hear().await {
            Ok((_, Piece::Head(head))) => break head,
            Ok(_) => {}
            Err(spoiled) => return several.refuse(*spoiled),
        }
    };
    // The answer has begun in time.
    Arc::make_mut(&mut several.caller).deadline = None;
    head.headers.remove(CONTENT_LENGTH);
    let is_stream = headers::is_stream(&head.headers);
    let mut join = Join::new(several.parts.choices, is_stream);
    if is_stream {
        several.account.first_byte(head.status);
        return Response::from_parts(head, several.stream(join));
    }
    if let Err(spoiled) = several.events(&mut join).await {
        return several.refuse(*spoiled);
    }
    several.account.first_byte(head.status);
    several.account.close(ANSWERED);
    Response::from_parts(head, join.finish().into())
}

impl Several {
    /// The next piece of any part. One that found no room behind the others begins anew when one of those has ended.
    async fn hear(&mut self) -> Heard {
        while self.tasks.try_join_next().is_some() {}
        while self.may_begin
            && self.under_way < AT_ONCE
            && let Some(index) = self.unbegun.pop_first()
        {
            if let Err(fault) = self.begin(index) {
                self.put_off(index, fault.into_response())?;
            }
        }
        loop {
            match self.heard.recv().await.ok_or_else(|| broke_off(0))?? {
                (index, Piece::PutOff(refusal)) => {
                    self.under_way -= 1;
                    self.put_off(index, refusal)?;
                }
                ended @ (_, Piece::End) => {
                    (self.under_way, self.may_begin) = (self.under_way - 1, true);
                    return Ok(ended);
                }
                piece => return Ok(piece),
            }
        }
    }

    /// The refusal is the request's where no part is left to wait for.
    fn put_off(&mut self, index: usize, refusal: Response) -> Result<(), Box<Spoiled>> {
        self.unbegun.insert(index);
        self.may_begin = false;
        if self.under_way == 0 { Err(Spoiled::Refused(refusal).into()) } else { Ok(()) }
    }

    fn begin(&mut self, index: usize) -> Result<(), Fault> {
        let (ask, tell) = (self.parts.part(index)?, self.tell.clone());
        // Each has a copy of its prompt.
        self.may_begin = self.under_way * ask.bytes() < MAX_BODY;
        let (room, account) = (intake::room(&self.gateway, ask.bytes())?, self.account.of_choice(index));
        let serving = Serving::new(self.gateway.clone(), self.caller.clone(), ask, account, room);
        self.tasks.spawn(async move { _ = tell.send(serve_part(serving, index, &tell).await).await });
        self.under_way += 1;
        Ok(())
    }

    /// The next events of a stream; none once all parts have ended.
    async fn events(&mut self, join: &mut Join) -> Result<Option<String>, Box<Spoiled>> {
        while self.under_way + self.unbegun.len() > 0 {
            match self.hear().await? {
                (_, Piece::Head(_) | Piece::PutOff(_)) => {}
                (index, Piece::Bytes(bytes)) => {
                    let events = join.more(index, &bytes).map_err(Spoiled::Unjoined)?;
                    if !events.is_empty() {
                        return Ok(Some(events));
                    }
                }
                (index, Piece::End) => {
                    join.end(index).map_err(Spoiled::Unjoined)?;
                }
            }
        }
        Ok(None)
    }

    /// An error after the status ends the stream with an event that says it, as engines do.
    fn stream(self, join: Join) -> Body {
        Body::from_stream(stream::unfold(Some((self, join)), |state| async {
            let (mut several, mut join) = state?;
            let (last, how) = match several.events(&mut join).await {
                Ok(Some(events)) => return Some((Ok(events), Some((several, join)))),
                Ok(None) => (Ok(join.finish()), ANSWERED),
                Err(spoiled) => (spoiled.event().await.map(|event| format!("data: {event}\n\n")), NOT_WHOLE),
            };
            several.account.close(how);
            Some((last, None))
        }))
    }

    fn refuse(self, spoiled: Spoiled) -> Response {
        let response = match spoiled {
            Spoiled::Refused(response) => response,
            Spoiled::Unjoined(why) => {
                Fault::new(StatusCode::BAD_GATEWAY, "engines_failed", why.to_string()).into_response()
            }
        };
        self.account.first_byte(response.status());
        self.account.close("refused: one of its choices has no answer");
        response
    }
}

impl Spoiled {
    /// What a stream says of it, in one line; an error where it can only break off.
    async fn event(self) -> Result<String, axum::BoxError> {
        match self {
            Self::Unjoined(Unjoined::Error(event)) => Ok(event),
            Self::Unjoined(why) => Err(why.into()),
            Self::Refused(response) => {
                let said = axum::body::to_bytes(response.into_body(), super::legs::MAX_ERROR).await?;
                let said: serde_json::Value = serde_json::from_slice(&said)?;
                Ok(serde_json::json!({"error": said.get("error").unwrap_or(&said)}).to_string())
            }
        }
    }
}

/// Tells of a part's answer as it comes, and returns its last piece.
async fn serve_part(serving: Box<Serving>, index: usize, tell: &mpsc::Sender<Heard>) -> Heard {
    let response = serving.run().await;
    let is_later = matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT);
    if is_later && response.extensions().get::<OfEngine>().is_none() {
        return Ok((index, Piece::PutOff(response)));
    }
    if !response.status().is_success() {
        return Err(Spoiled::Refused(response).into());
    }
    let (head, mut body) = response.into_parts();
    // Whoever stops listening ends this task.
    let _ = tell.send(Ok((index, Piece::Head(head)))).await;
    while let Some(frame) = body.frame().await {
        let bytes = frame.map_err(|_| broke_off(index))?.into_data().unwrap_or_default();
        let _ = tell.send(Ok((index, Piece::Bytes(bytes)))).await;
    }
    Ok((index, Piece::End))
}

fn broke_off(index: usize) -> Box<Spoiled> {
    Spoiled::Unjoined(Unjoined::BrokeOff(index)).into()
}
