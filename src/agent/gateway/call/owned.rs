//! A call that can outlive its request.

use std::sync::Arc;

use super::super::caller::Caller;
use super::super::leases::ActiveLease;
use super::super::stall::Stall;
use super::super::state::Gateway;
use super::Call;
use crate::cores::routing::{Request, Target};

/// An owned version of [`Call`], with the same fields.
#[derive(Clone)]
pub(in crate::agent::gateway) struct OwnedCall {
    pub(in crate::agent::gateway) gateway: Arc<Gateway>,
    pub(in crate::agent::gateway) target: Target,
    pub(in crate::agent::gateway) request: Arc<Request>,
    pub(in crate::agent::gateway) caller: Arc<Caller>,
    pub(in crate::agent::gateway) attempt: String,
    pub(in crate::agent::gateway) needs_new_connection: bool,
    pub(in crate::agent::gateway) number: Option<u64>,
    pub(in crate::agent::gateway) stall: Option<Stall>,
    /// Keeps the session on the decode host reserved, even if the leg outlives its request.
    pub(in crate::agent::gateway) _lease: Option<Arc<ActiveLease>>,
}

impl OwnedCall {
    pub(in crate::agent::gateway) fn call(&self) -> Call<'_> {
        Call {
            needs_new_connection: self.needs_new_connection,
            number: self.number,
            stall: self.stall.as_ref(),
            ..Call::new(&self.gateway, &self.target, &self.request, &self.caller, &self.attempt)
        }
    }

    /// The call for a leg that stays open after the router has abandoned it. The caller must await the leg through
    /// [`Call::unless_lost`].
    pub(in crate::agent::gateway) fn unwatched(&self) -> Call<'_> {
        Call { is_watched: false, ..self.call() }
    }

    /// Builds a call whose only purpose is to free this call's KV cache. The router is not told about it.
    pub(in crate::agent::gateway) fn for_cleanup(&self, target: Target) -> Self {
        let suffix = if target.engine.pairing.connector.protocol().pushes_by_id { "" } else { ".0" };
        Self {
            target,
            attempt: [&self.attempt, suffix].concat(),
            number: None,
            stall: None,
            _lease: None,
            ..self.clone()
        }
    }
}
