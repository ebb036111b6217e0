//! Two legs, one after the other.

use super::super::handovers::Timed;
use super::super::kv::Kv;
use super::super::legs::{Computed, SIDE_CHANNEL};
use super::super::places::Placed;
use super::{Next, Serving};
use crate::gateway::{Chosen, Errand, Failure, Told};
use crate::model::NodeName;

impl Serving {
    /// Has the prompt computed, and asks for a place meanwhile; holds the place for as long as it takes.
    pub(super) async fn prefill(&mut self, prefill: Chosen, is_placed: bool) -> Next {
        let mut held = self.placed.take().map(Ok);
        // Whatever becomes of this request, the KV is somebody's from the moment it is there.
        let kv = Kv::new(&self.gateway, &prefill, self.life.ask(), &self.caller, self.life.try_name());
        let leg = {
            let leg = self.leg(&prefill.node, &prefill.url);
            let (ask, names_kv) = (self.ask_of(&prefill.node), prefill.connector.is_nixl());
            let body = ask.body(if names_kv { Errand::Prefill } else { Errand::Caching });
            let mut computing = std::pin::pin!(leg.compute(body, names_kv));
            let mut placing = std::pin::pin!(self.place(&prefill.node));
            let computed = loop {
                let leased = held.as_ref().and_then(|held| held.as_ref().ok()).filter(|it| it.place.lease.is_some());
                let ttl = leased.map(|placed| placed.ttl);
                let renewal = async { tokio::time::sleep(ttl.unwrap_or_default() / 2).await };
                tokio::select! {
                    computed = &mut computing => break computed,
                    placed = &mut placing, if held.is_none() && !is_placed => held = Some(placed),
                    () = renewal, if ttl.is_some() => {
                        if let Some(Ok(placed)) = &held {
                            placed.renew();
                        }
                    }
                }
            };
            let computed = match computed {
                Ok(Computed::Handed(handed)) => Ok(Ok(kv.with(handed))),
                Ok(Computed::Done) => Ok(Ok(kv)),
                Ok(Computed::Refused(word)) => Ok(Err(word)),
                Err(failed) => Err(failed),
            };
            if held.is_none() && !is_placed {
                held = Some(placing.await);
            }
            computed
        };
        let place = held.map(|placed| self.keep(placed)).filter(|_| !is_placed);
        match leg {
            Ok(Ok(kv)) => {
                self.kv = Some(kv);
                Next::Told(Told::Computed(Ok(()), place))
            }
            // What is wrong with a request is its client's to know, and no other engine's to find out again.
            Ok(Err(word)) => Next::Answer(word),
            Err(failed) => {
                self.placed = None;
                Next::Told(Told::Computed(Err(self.failure(failed)), place))
            }
        }
    }

    /// Has the answer given, from the KV that is at `prefill`.
    pub(super) async fn decode(&mut self, prefill: &Chosen, host: &NodeName, url: &str) -> Next {
        let mut kv = self.kv.take();
        let handed = kv.as_ref().and_then(Kv::handed);
        if let Some(at) = handed.and_then(|handed| handed.hidden_at(&prefill.url, url)) {
            let words = format!("{}: its engine offers the KV at {at}: {SIDE_CHANNEL}", prefill.node);
            return Next::Told(Told::Failed(Failure::Hidden(words)));
        }
        let ask = self.ask_of(host);
        let body = ask.body(match handed {
            Some(handed) => Errand::Decode { parameters: &handed.parameters, tokens: handed.tokens.as_deref() },
            None => Errand::Alone,
        });
        // Told as it sets off: the engine is read twice a second, and the way there is shorter.
        self.there = self.placed.take().and_then(Placed::begun);
        // From here on another engine may have fetched it. A second time it would be another prompt's.
        let told = kv.as_mut().and_then(Kv::tell);
        let moving = self.gateway.fleet.lock().moving(self.life.ask(), prefill, host);
        let mut timed = Timed::begin(&self.gateway, moving);
        let next = self.answer(host, url, body).await;
        if let Next::Begun(begun) = &next {
            timed.end(begun.tokens);
        }
        if let (Next::Told(Told::Failed(Failure::Unreached(_))), Some(kv), Some(handed)) = (&next, kv, told) {
            // The engine has not heard of it: another one may go on from there.
            self.kv = Some(kv.with(handed));
        }
        next
    }
}
