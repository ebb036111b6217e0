//! Two legs at once. Neither can end without the other, so that one is closed as soon as the other fails.

use axum::response::Response;
use bytes::Bytes;

use super::super::legs::{Answered, Failed, Leg};
use super::super::places::Placed;
use super::{Next, Serving};
use crate::engine::connector::Calls;
use crate::gateway::{Chosen, Failure, Pieces, Standing, Told};
use crate::model::NodeName;

/// What both engines are sent.
struct Bodies {
    prefill: Pieces,
    decode: Pieces,
    /// The prefill engine's data parallel rank that the decode engine is told of.
    rank: Option<u32>,
}

/// Why a pair of legs has no answer.
enum Stopped {
    Prefill(Failed),
    Decode(Failed),
    /// The request is at fault.
    Refused(Box<Response<Bytes>>),
}

impl Serving {
    /// The answer counts only once the prefill leg has ended well: beside one that was refused, decode engines have
    /// answered with another prompt's text.
    pub(super) async fn together(&mut self, prefill: &Chosen, host: &NodeName, url: &str) -> Next {
        let Some(bodies) = self.bodies(&prefill.node, host) else {
            return Next::Told(Told::Computed(Err(Failure::NoKv), None));
        };
        self.there = self.placed.take().and_then(Placed::begun);
        let (gateway, caller, name) = (self.gateway.clone(), self.caller.clone(), self.life.try_name().to_owned());
        let (route, fetches) = (self.life.ask().route, self.life.ask().fetches);
        let leg =
            |host, url, rank| Leg { gateway: &gateway, host, url, route, caller: &caller, name: &name, fetches, rank };
        let computed = async {
            let answer = leg(&prefill.node, &prefill.url, bodies.rank).answer_well(bodies.prefill).await;
            match answer.map_err(Stopped::Prefill)? {
                Answered::Refused(word) => return Err(Stopped::Refused(word.into())),
                Answered::Begun(begun) => {
                    leg(&prefill.node, &prefill.url, None).finish(begun).await.map_err(Stopped::Prefill)?
                }
            }
            self.life.handed_over(gateway.links.clock.now().mono, &mut gateway.fleet.lock());
            self.stand(Standing::Answering);
            Ok(())
        };
        let answered = async {
            match leg(host, url, None).answer_well(bodies.decode).await.map_err(Stopped::Decode)? {
                Answered::Refused(word) => Err(Stopped::Refused(word.into())),
                Answered::Begun(begun) => Ok(begun),
            }
        };
        match tokio::try_join!(computed, answered) {
            Ok(((), begun)) => Next::Begun(begun),
            Err(Stopped::Refused(word)) => Next::Answer(*word),
            Err(Stopped::Prefill(failed)) => Next::Told(Told::Computed(Err(self.failure(failed)), None)),
            Err(Stopped::Decode(failed)) => Next::Told(Told::Failed(self.failure(failed))),
        }
    }

    /// `None` if the prefill engine has not reported where decode engines reach it, or no longer has such a connector.
    fn bodies(&self, prefill: &NodeName, decode: &NodeName) -> Option<Bodies> {
        let pairing = self.gateway.fleet.lock().pairing(prefill)?.clone();
        let Calls::Concurrent(build_legs) = pairing.connector.protocol().calls else { return None };
        let legs = build_legs(&pairing, getrandom::u64().ok()?)?;
        Some(Bodies {
            prefill: self.ask_of(prefill).body_with(&legs.prefill),
            decode: self.ask_of(decode).body_with(&legs.decode),
            rank: legs.prefill_rank,
        })
    }
}
