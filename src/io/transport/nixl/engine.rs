//! Implements the worker thread's `Engine` trait for NIXL.

use std::ffi::CString;
use std::rc::Rc;
use std::time::Duration;

use seam_types::model::NodeName;

use super::NixlConfig;
use super::fabric::NixlError;
use super::library::{self, Found};
use super::objects::{Agent, Registered, Request};
use crate::transport::fabric::FabricError;
use crate::transport::worker::{Announcement, Area, Ends, Engine, Members, Memory, Progress, Span};

/// A NIXL agent and its registered memory. The field order is the drop order.
pub(crate) struct NixlEngine {
    _registered: [Registered; 2],
    agent: Rc<Agent>,
}

impl NixlEngine {
    /// Loads the library and registers memory. Also returns the metadata that peers need.
    pub(super) fn new(
        found: &Found,
        node: &NodeName,
        receives: bool,
        config: &NixlConfig,
        memory: &Memory,
    ) -> Result<(Self, Vec<u8>), NixlError> {
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(|error| NixlError::System(error.to_string()))?;
        // Give the NIXL agent a new random name at each start. Peers store an agent's metadata under its name, so with
        // the old name they would use stale metadata.
        let name = format!("{node}.{:016x}", u64::from_le_bytes(random));
        let api = Rc::new(library::load(found)?);
        let agent = Rc::new(Agent::new(api, &name, receives, config)?);
        let register = |area| {
            // SAFETY: the memory stays mapped until after the engine is dropped.
            unsafe { Registered::new(&agent, memory.region(area)) }
        };
        let registered = [register(Area::Arena)?, register(Area::Scratch)?];
        let metadata = agent.metadata()?;
        Ok((Self { _registered: registered, agent }, metadata))
    }
}

impl Engine for NixlEngine {
    type Peer = CString;
    type ConnectionInfo = Vec<u8>;
    type Request = Request;

    const NAME: &'static str = "NIXL";
    const WELCOME: &'static str = "NIXL welcome";
    const BUSY_SLEEP: Duration = Duration::from_micros(50);
    const IDLE_SLEEP: Duration = Duration::from_micros(200);

    fn register(
        &mut self,
        metadata: &Vec<u8>,
        node: &NodeName,
        is_used: impl Fn(&CString) -> bool,
    ) -> Result<CString, FabricError> {
        let name = self.agent.load(metadata)?;
        // The name in the metadata is self-declared, so check it against the peer's certificate.
        let owner = name.to_str().ok().and_then(|name| name.rsplit_once('.')).map(|(owner, _)| owner);
        if owner != Some(node.as_str()) {
            if !is_used(&name) {
                self.agent.forget(&name);
            }
            return Err(FabricError::Protection(format!(
                "{node} sent the NIXL metadata of another agent, {}",
                name.to_string_lossy()
            )));
        }
        Ok(name)
    }

    fn forget(&mut self, peer: &CString) {
        self.agent.forget(peer);
    }

    unsafe fn post(&mut self, peer: &CString, ends: Ends, spans: &[Span]) -> Result<Request, FabricError> {
        // SAFETY: guaranteed by the caller; that memory stays registered while this engine lives.
        unsafe { Request::post(&self.agent, peer, ends, spans) }
    }

    fn progress(&self, request: &mut Request) -> Progress {
        request.progress()
    }

    fn flush(&mut self, _peer: &CString) -> Result<Option<Request>, FabricError> {
        // No flush is needed, because a completed NIXL request has completed at the peer too.
        Ok(None)
    }

    fn announce(&mut self, peer: &CString, announcement: &Announcement) -> Result<Option<Request>, FabricError> {
        self.agent.announce(peer, &announcement.to_bytes()).map(|()| None).map_err(FabricError::PeerGone)
    }

    fn poll(&mut self, members: &Members, expects_announcements: bool) -> bool {
        if !expects_announcements {
            return false;
        }
        let announced = self.agent.announced();
        announced.iter().filter_map(|message| Announcement::from_bytes(message)).for_each(|one| members.deliver(one));
        !announced.is_empty()
    }
}
