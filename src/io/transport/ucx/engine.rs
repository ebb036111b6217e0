//! Implements the worker thread's `Engine` trait for UCX.

use std::collections::HashMap;
use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use seam_types::model::NodeName;

use super::UcxConfig;
use super::endpoint::{Closed, Closing, Endpoint};
use super::fabric::{Expected, Keys, UcxError};
use super::library::are_compatible;
use super::objects::{Request, Ucp, requested_tls, sys};
use super::transports::{Host, doubt, listed};
use crate::transport::fabric::FabricError;
use crate::transport::waker::wait;
use crate::transport::worker::{Announcement, Area, Ends, Engine, Members, Memory, Progress, Span};

/// The timeout for closing all endpoints at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum time for which the worker keeps running at shutdown, so that incoming connection handshakes can finish
/// before the worker is destroyed.
const SETTLE: Duration = Duration::from_millis(50);

/// A UCX worker with mapped memory, and its endpoints. The field order is the drop order.
pub(crate) struct UcxEngine {
    endpoints: HashMap<u64, Endpoint>,
    closing: Vec<Closing>,
    next: u64,
    requested_tls: Option<String>,
    expected: Expected,
    ucp: Rc<Ucp>,
}

impl UcxEngine {
    /// Loads the library and maps memory. Also returns the address and keys that peers need.
    pub(super) fn new(
        config: &UcxConfig,
        receives: bool,
        expected: Expected,
        memory: &Rc<Memory>,
    ) -> Result<(Self, Keys), UcxError> {
        let ucp = Rc::new(Ucp::new(config, receives, memory)?);
        // Fail at start-up if the library has no event descriptor.
        ucp.descriptor()?;
        let keys = Keys { address: ucp.address()?, arena: ucp.key(Area::Arena)?, scratch: ucp.key(Area::Scratch)? };
        let engine = Self {
            endpoints: HashMap::new(),
            closing: Vec::new(),
            next: 0,
            requested_tls: requested_tls(config),
            expected,
            ucp,
        };
        Ok((engine, keys))
    }

    fn endpoint(&self, peer: u64) -> Result<&Endpoint, FabricError> {
        self.endpoints
            .get(&peer)
            .ok_or_else(|| FabricError::PeerGone("the UCX endpoint to the peer was aborted".to_owned()))
    }

    fn close(&mut self, peer: u64) {
        self.closing.extend(self.endpoints.remove(&peer).map(Endpoint::close));
    }

    fn advance_closing(&mut self) {
        for mut closing in std::mem::take(&mut self.closing) {
            match closing.step() {
                Closed::NotYet => self.closing.push(closing),
                Closed::Yes => {}
                // This also leaks the worker and the memory that it refers to.
                Closed::Never => std::mem::forget(closing),
            }
        }
    }

    /// Logs the transports that UCX chose, and warns if they are slower than expected.
    fn report(&self, endpoint: &Endpoint, node: &NodeName) {
        let chosen = endpoint.transports();
        let Expected { rail, bandwidth_gbps } = &self.expected;
        tracing::info!(%rail, peer = %node, transports = listed(&chosen), "UCX has chosen its transports");
        if let Some(doubt) = doubt(&chosen, self.requested_tls.as_deref(), *bandwidth_gbps, &Host::seen(sys())) {
            tracing::warn!(%rail, peer = %node, found = doubt, "UCX chose a slower transport than expected");
        }
    }
}

impl Engine for UcxEngine {
    type Peer = u64;
    type ConnectionInfo = Keys;
    type Request = Request;

    const NAME: &'static str = "UCX";
    const WELCOME: &'static str = "UCX welcome";
    // UCX wakes the thread whenever it has work, so this sleep limits only how late the thread notices a cancellation
    // or a deadline.
    const BUSY_SLEEP: Duration = Duration::from_millis(1);
    const IDLE_SLEEP: Duration = Duration::from_millis(1);

    fn version_rule(ours: &str, theirs: &str) -> Option<&'static str> {
        (!are_compatible(ours, theirs)).then_some("both must have the same minor version")
    }

    fn register(&mut self, keys: &Keys, node: &NodeName, _is_used: impl Fn(&u64) -> bool) -> Result<u64, FabricError> {
        let mut endpoint = Endpoint::new(&self.ucp, &keys.address)?;
        let keys = [(Area::Arena, &keys.arena), (Area::Scratch, &keys.scratch)];
        if let Err(error) = keys.into_iter().try_for_each(|(area, key)| endpoint.unpack_key(area, key)) {
            self.closing.push(endpoint.close());
            return Err(error);
        }
        self.report(&endpoint, node);
        self.next += 1;
        self.endpoints.insert(self.next, endpoint);
        Ok(self.next)
    }

    fn forget(&mut self, peer: &u64) {
        self.close(*peer);
    }

    fn abort(&mut self, peer: &u64) {
        self.close(*peer);
    }

    unsafe fn post(&mut self, peer: &u64, ends: Ends, spans: &[Span]) -> Result<Request, FabricError> {
        // SAFETY: guaranteed by the caller; that memory stays mapped while this engine lives.
        unsafe { self.endpoint(*peer)?.post(ends.area, spans) }
    }

    fn progress(&self, request: &mut Request) -> Progress {
        request.progress()
    }

    fn flush(&mut self, peer: &u64) -> Result<Option<Request>, FabricError> {
        self.endpoint(*peer)?.flush().map(Some)
    }

    fn announce(&mut self, peer: &u64, announcement: &Announcement) -> Result<Option<Request>, FabricError> {
        self.endpoint(*peer)?.announce(announcement).map(Some)
    }

    fn poll(&mut self, members: &Members, _expects_announcements: bool) -> bool {
        let moved = self.ucp.progress();
        self.ucp.announced().into_iter().for_each(|one| members.deliver(one));
        self.advance_closing();
        moved
    }

    fn is_busy(&self) -> bool {
        !self.closing.is_empty()
    }

    fn sleep(&mut self, waker: BorrowedFd<'_>, limit: Duration) {
        match self.ucp.descriptor().and_then(|descriptor| Ok((descriptor, self.ucp.arm()?))) {
            Ok((descriptor, true)) => {
                wait([waker, descriptor], Some(limit));
            }
            // Work is already pending.
            Ok((_, false)) => {}
            // Without a usable descriptor, poll.
            Err(_) => {
                wait([waker], Some(limit.min(Self::IDLE_SLEEP)));
            }
        }
    }
}

impl Drop for UcxEngine {
    fn drop(&mut self) {
        self.closing.extend(self.endpoints.drain().map(|(_, endpoint)| endpoint.close()));
        let begun = Instant::now();
        // Keep the worker running until the endpoints have closed, and for at least `SETTLE`. UCX 1.13 aborts the
        // process if a worker is destroyed before it has sent its handshake reply to a peer.
        while !self.closing.is_empty() || begun.elapsed() < SETTLE {
            if !self.ucp.progress() {
                std::thread::sleep(Self::IDLE_SLEEP);
            }
            self.advance_closing();
            if begun.elapsed() >= CLOSE_TIMEOUT && !self.closing.is_empty() {
                tracing::warn!(left = self.closing.len(), "closing UCX endpoints failed: timed out; leaking them");
                std::mem::forget(std::mem::take(&mut self.closing));
            }
        }
    }
}
