//! Sends heartbeats, so that the client's stream does not look idle while the engine is sending data.
//!
//! Proxies have an idle timeout between bytes, and some clients have one between events. So whenever the gateway drops
//! or holds back data from an engine, it sends the client a heartbeat instead, unless real output follows within
//! [`DELAY`].

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use seam_types::sse;
use tokio::time::{Sleep, sleep};

/// How long the gateway may withhold an engine's data before it sends the client a heartbeat.
pub(super) const DELAY: Duration = Duration::from_millis(500);

/// The kind of data that the gateway has withheld from the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Withheld {
    Bytes,
    Event,
}

#[derive(Default)]
pub(super) struct Heartbeat {
    withheld: Option<Withheld>,
    /// The timer for the next heartbeat. It starts only when the stream has to wait for the engine, which is rare while
    /// data is withheld.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Heartbeat {
    pub(super) fn record_withheld(&mut self, withheld: Withheld) {
        self.withheld = self.withheld.max(Some(withheld));
    }

    /// Records bytes that go to the client, which cancels the pending heartbeat. If an event was withheld, an SSE
    /// comment is not enough to cancel it.
    pub(super) fn record_sent(&mut self, bytes: &[u8]) {
        if self.withheld != Some(Withheld::Event) || sse::lines(bytes).any(|line| sse::data(line).is_some()) {
            *self = Self::default();
        }
    }

    /// Completes when a heartbeat is due. Poll it whenever the stream waits for its engine.
    pub(super) fn poll_due(&mut self, context: &mut Context<'_>) -> Poll<Withheld> {
        let Some(withheld) = self.withheld else { return Poll::Pending };
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(DELAY))).as_mut().poll(context));
        *self = Self::default();
        Poll::Ready(withheld)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn due(heartbeat: &mut Heartbeat) -> Option<Withheld> {
        tokio::time::timeout(2 * DELAY, std::future::poll_fn(|context| heartbeat.poll_due(context))).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn one_heartbeat_is_due_unless_the_client_has_got_as_much_meanwhile() {
        for (withheld, sent, expected) in [
            (Withheld::Bytes, ": comment", None),
            (Withheld::Event, ": comment", Some(Withheld::Event)),
            (Withheld::Event, "data: {}", None),
        ] {
            let mut heartbeat = Heartbeat::default();
            heartbeat.record_withheld(withheld);
            heartbeat.record_sent(sent.as_bytes());
            assert_eq!([due(&mut heartbeat).await, due(&mut heartbeat).await], [expected, None]);
        }
    }
}
