//! Two legs at once. Neither can finish without the other, so each is closed as soon as the other fails.

use axum::response::Response;
use bytes::Bytes;

use super::super::call::{Call, CallError, Outcome};
use super::{Attempt, Next, Proxy};
use crate::engines::connector::{Calls, ConcurrentLegs};
use crate::routing::{Failure, Input, Leg, Phase, StepResult, Target};

/// Why a pair of legs has no response.
enum Stopped {
    Prefill(CallError),
    Decode(CallError),
    ClientError(Box<Response<Bytes>>),
}

fn served<T>(outcome: Outcome<T>) -> Result<T, Stopped> {
    match outcome {
        Outcome::Served(value) => Ok(value),
        Outcome::ClientError(response) => Err(Stopped::ClientError(response)),
    }
}

/// `None` if the prefill engine has not reported where decode engines reach it.
fn build_legs(prefill: &Target) -> Option<ConcurrentLegs> {
    let Calls::Concurrent(build) = prefill.engine.pairing.connector.protocol().calls else { return None };
    build(&prefill.engine.pairing, prefill.rank, getrandom::u64().ok()?)
}

impl Proxy {
    /// The response counts only after the prefill leg has succeeded: when that was rejected, decode engines have
    /// responded with another prompt's text.
    pub(super) async fn concurrent(
        &mut self,
        attempt: Attempt<'_>,
        prefill: &Target,
        decode: &Target,
        is_placed: bool,
    ) -> Next {
        self.set_phase(Some(Phase::Prefill));
        let Some(legs) = build_legs(prefill) else { return Next::Report(StepResult::PrefillFailed(Failure::no_kv())) };
        self.activate_lease(is_placed);
        let (gateway, caller) = (self.gateway.clone(), self.caller.clone());
        let call = |target| Call::new(&gateway, target, attempt.request, &caller, attempt.name);
        let prefilled = async {
            let mut call = call(prefill);
            call.rank = call.rank.or(legs.prefill_rank);
            let started = call.start_successfully(Leg::Concurrent(&legs.prefill)).await.map_err(Stopped::Prefill)?;
            call.finish(served(started)?).await.map_err(Stopped::Prefill)?;
            gateway.links.router.step(Input::PrefillDone(self.id));
            self.set_phase(Some(Phase::Answering));
            Ok(())
        };
        let started = async {
            served(call(decode).start_successfully(Leg::Concurrent(&legs.decode)).await.map_err(Stopped::Decode)?)
        };
        match tokio::try_join!(prefilled, started) {
            Ok(((), started)) => self.on_response(decode, Ok(Outcome::Served(started))),
            Err(Stopped::ClientError(response)) => Next::ClientError(response),
            Err(Stopped::Prefill(error)) => Next::Report(StepResult::PrefillFailed(self.keep_error(error))),
            Err(Stopped::Decode(error)) => self.on_response(decode, Err(error)),
        }
    }
}
