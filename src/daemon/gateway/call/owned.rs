//! A call that can outlive its request.

use std::sync::Arc;

use seam_router::{Request, Target};

use super::super::caller::Caller;
use super::super::leases::ActiveLease;
use super::super::stall::Stall;
use super::super::state::Gateway;
use super::Call;

/// An owned version of [`Call`], with the same fields.
#[derive(Clone)]
pub(in crate::gateway) struct OwnedCall {
    pub(in crate::gateway) gateway: Arc<Gateway>,
    pub(in crate::gateway) target: Target,
    pub(in crate::gateway) request: Arc<Request>,
    pub(in crate::gateway) caller: Arc<Caller>,
    pub(in crate::gateway) attempt: String,
    pub(in crate::gateway) needs_new_connection: bool,
    pub(in crate::gateway) number: Option<u64>,
    pub(in crate::gateway) stall: Option<Stall>,
    /// Keeps the session on the decode host reserved, even if the leg outlives its request.
    pub(in crate::gateway) _lease: Option<Arc<ActiveLease>>,
}

impl OwnedCall {
    pub(in crate::gateway) fn call(&self) -> Call<'_> {
        Call {
            needs_new_connection: self.needs_new_connection,
            number: self.number,
            stall: self.stall.as_ref(),
            ..Call::new(&self.gateway, &self.target, &self.request, &self.caller, &self.attempt)
        }
    }

    /// The call for a leg that stays open after the router has abandoned it. The caller must await the leg through
    /// [`Call::unless_lost`].
    pub(in crate::gateway) fn unwatched(&self) -> Call<'_> {
        Call { is_watched: false, ..self.call() }
    }

    /// Builds a call whose only purpose is to free this call's KV cache. The router is not told about it.
    pub(in crate::gateway) fn for_cleanup(&self, target: Target) -> Self {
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
