//! RAII wrappers for NIXL's objects. Each is released on drop and keeps its parent alive. All belong to one thread.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;
use std::rc::Rc;

use super::NixlConfig;
use super::api::{
    Api, Config, DRAM, Handle, IN_PROGRESS, INVALID_PARAM, INVALID_STATE, SUCCESS, Status, VRAM, WRITE, describe,
};
use super::fabric::NixlError;
use crate::arena::Segment;
use crate::transport::fabric::FabricError;
use crate::transport::worker::{Ends, Progress, Region, Span};

/// The sleep between polls of NIXL's progress thread, in microseconds.
const PROGRESS_DELAY_US: u64 = 100;

/// A NIXL agent with one plugin.
pub(super) struct Agent {
    api: Rc<Api>,
    handle: Handle,
    backend: Handle,
    options: Handle,
}

/// Registered memory.
pub(super) struct Registered {
    agent: Rc<Agent>,
    list: Handle,
}

/// A transfer request in flight.
pub(crate) struct Request {
    agent: Rc<Agent>,
    handle: Handle,
    local: Handle,
    remote: Handle,
    /// The error from posting the request, if any. Part of the request may have started despite it.
    refused: Option<FabricError>,
}

/// Classifies a request's error status as a local fault or a path failure.
fn fault(status: Status) -> FabricError {
    let detail = format!("{} ({status})", describe(status));
    match status {
        INVALID_PARAM | INVALID_STATE => FabricError::Local(detail),
        _ => FabricError::PeerGone(detail),
    }
}

fn check(what: &str, status: Status) -> Result<(), String> {
    if status == SUCCESS { Ok(()) } else { Err(format!("{what}: {} ({status})", describe(status))) }
}

impl Agent {
    pub(super) fn new(api: Rc<Api>, name: &str, receives: bool, config: &NixlConfig) -> Result<Self, NixlError> {
        let c_name = c_string(name).map_err(NixlError::Call)?;
        let settings = Config {
            // A receiver needs the progress thread, because puts over TCP land only while a thread drives progress.
            enable_prog_thread: receives,
            enable_listen_thread: false,
            listen_port: 0,
            thread_sync: 0,
            num_workers: 1,
            pthr_delay_us: PROGRESS_DELAY_US,
            lthr_delay_us: 0,
            capture_telemetry: false,
        };
        let mut handle = ptr::null_mut();
        // SAFETY: both pointers are to live values, and `handle` is where the result goes.
        let status = unsafe { (api.create_configured_agent)(c_name.as_ptr(), &raw const settings, &raw mut handle) };
        check("creating the agent failed", status).map_err(NixlError::Call)?;
        // Wrap the handle now, so that an early return releases it.
        let mut agent = Self { api, handle, backend: ptr::null_mut(), options: ptr::null_mut() };
        agent.open_plugin(config)?;
        // SAFETY: `options` is where the result goes; the handles were made by this library.
        let status = unsafe { (agent.api.create_opt_args)(&raw mut agent.options) };
        check("creating options failed", status).map_err(NixlError::Call)?;
        // SAFETY: as above.
        let status = unsafe { (agent.api.opt_args_add_backend)(agent.options, agent.backend) };
        check("setting options failed", status).map_err(NixlError::Call)?;
        Ok(agent)
    }

    fn open_plugin(&mut self, config: &NixlConfig) -> Result<(), NixlError> {
        let failed = |detail: String, agent: &Self| NixlError::Plugin {
            plugin: config.plugin.clone(),
            detail,
            available: agent.plugins(),
        };
        let plugin = c_string(&config.plugin).map_err(|detail| failed(detail, self))?;
        let mut memories = ptr::null_mut();
        let mut params = ptr::null_mut();
        // SAFETY: the agent is live, the name is a C string, and the two results are owned here.
        let status =
            unsafe { (self.api.get_plugin_params)(self.handle, plugin.as_ptr(), &raw mut memories, &raw mut params) };
        check("querying its parameters failed", status).map_err(|detail| failed(detail, self))?;
        let mut result = Ok(());
        for (key, value) in &config.params {
            result = result.and_then(|()| {
                let key = c_string(key)?;
                let value = c_string(value)?;
                // SAFETY: `params` was made above; both arguments are C strings and are copied.
                check("setting a parameter failed", unsafe {
                    (self.api.params_add)(params, key.as_ptr(), value.as_ptr())
                })
            });
        }
        if result.is_ok() {
            // SAFETY: as above; the backend belongs to the agent.
            let status =
                unsafe { (self.api.create_backend)(self.handle, plugin.as_ptr(), params, &raw mut self.backend) };
            result = check("starting it failed", status);
        }
        // SAFETY: created above, and not used again.
        unsafe {
            (self.api.destroy_params)(params);
            (self.api.destroy_mem_list)(memories);
        }
        result.map_err(|detail| failed(detail, self))
    }

    /// The names of the available plugins.
    fn plugins(&self) -> String {
        let mut list = ptr::null_mut();
        let mut count = 0;
        // SAFETY: `list` is where the result goes, and is destroyed below.
        if unsafe { (self.api.get_available_plugins)(self.handle, &raw mut list) } != SUCCESS {
            return "unknown".to_owned();
        }
        let mut names = Vec::new();
        // SAFETY: the list lives until it is destroyed; indices are below its size, and its strings are copied
        // immediately.
        unsafe {
            (self.api.string_list_size)(list, &raw mut count);
            for index in 0..count {
                let mut name: *const c_char = ptr::null();
                if (self.api.string_list_get)(list, index, &raw mut name) == SUCCESS && !name.is_null() {
                    names.push(CStr::from_ptr(name).to_string_lossy().into_owned());
                }
            }
            (self.api.destroy_string_list)(list);
        }
        names.sort();
        if names.is_empty() { "none".to_owned() } else { names.join(", ") }
    }

    /// The metadata that a peer needs to reach this agent and its registered memory.
    pub(super) fn metadata(&self) -> Result<Vec<u8>, NixlError> {
        let mut data = ptr::null_mut();
        let mut length = 0;
        // SAFETY: both out-pointers refer to live locals.
        let status = unsafe { (self.api.get_local_md)(self.handle, &raw mut data, &raw mut length) };
        check("reading local metadata failed", status).map_err(NixlError::Call)?;
        // SAFETY: the call succeeded, so `data` has `length` bytes from malloc, for the caller to free.
        Ok(unsafe { take_bytes(data, length) })
    }

    /// Loads a peer's metadata and returns its agent name.
    pub(super) fn load(&self, metadata: &[u8]) -> Result<CString, FabricError> {
        let mut name: *mut c_char = ptr::null_mut();
        // SAFETY: the metadata is only read; the returned name belongs to the caller, and is copied and freed below.
        let status =
            unsafe { (self.api.load_remote_md)(self.handle, metadata.as_ptr().cast(), metadata.len(), &raw mut name) };
        check("loading the peer's metadata failed", status).map_err(FabricError::Skew)?;
        if name.is_null() {
            return Err(FabricError::Skew("the peer's metadata has no agent name".to_owned()));
        }
        // SAFETY: a C string that was allocated for the caller.
        let copy = unsafe { CStr::from_ptr(name) }.to_owned();
        // SAFETY: allocated by the library with malloc, as its header says.
        unsafe { libc::free(name.cast()) };
        Ok(copy)
    }

    /// Invalidates a peer's metadata and connections.
    pub(super) fn forget(&self, name: &CStr) {
        // SAFETY: a C string; an unknown name is an error that changes nothing.
        unsafe { (self.api.invalidate_remote_md)(self.handle, name.as_ptr()) };
    }

    /// Sends a notification to a peer.
    pub(super) fn announce(&self, peer: &CStr, message: &[u8]) -> Result<(), String> {
        // SAFETY: `message` is copied before the call returns.
        let status = unsafe {
            (self.api.gen_notif)(self.handle, peer.as_ptr(), message.as_ptr().cast(), message.len(), self.options)
        };
        check("sending a notification failed", status)
    }

    /// The notifications received since the last call.
    pub(super) fn announced(&self) -> Vec<Vec<u8>> {
        let api = &self.api;
        let mut all = Vec::new();
        let mut map = ptr::null_mut();
        // SAFETY: the map is created, read and destroyed here; indices are below the sizes that it reports, and its
        // contents are copied while it lives.
        unsafe {
            if (api.create_notif_map)(&raw mut map) != SUCCESS {
                return all;
            }
            let mut agents = 0;
            if (api.get_notifs)(self.handle, map, self.options) == SUCCESS {
                (api.notif_map_size)(map, &raw mut agents);
            }
            for agent in 0..agents {
                let mut name = ptr::null();
                let mut count = 0;
                if (api.notif_map_get_agent_at)(map, agent, &raw mut name) != SUCCESS {
                    continue;
                }
                (api.notif_map_get_notifs_size)(map, name, &raw mut count);
                for index in 0..count {
                    let mut data: *const c_void = ptr::null();
                    let mut length: usize = 0;
                    if (api.notif_map_get_notif)(map, name, index, &raw mut data, &raw mut length) == SUCCESS {
                        all.push(bytes(data, length));
                    }
                }
            }
            (api.notif_map_clear)(map);
            (api.destroy_notif_map)(map);
        }
        all
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // SAFETY: every object created from the agent holds a reference to it, so none is left. A handle that was never
        // created is null and is skipped.
        unsafe {
            if !self.options.is_null() {
                (self.api.destroy_opt_args)(self.options);
            }
            if !self.backend.is_null() {
                (self.api.destroy_backend)(self.backend);
            }
            (self.api.destroy_agent)(self.handle);
        }
    }
}

impl Registered {
    /// Registers memory.
    ///
    /// # Safety
    /// The memory must stay where it is until this value is dropped.
    pub(super) unsafe fn new(agent: &Rc<Agent>, region: Region) -> Result<Self, NixlError> {
        let mut list = ptr::null_mut();
        let (kind, device) = kind(region.segment);
        // SAFETY: `list` is where the result goes.
        check("creating a list failed", unsafe { (agent.api.create_reg_dlist)(kind, &raw mut list) })
            .map_err(NixlError::Call)?;
        let Region { address, bytes, .. } = region;
        // SAFETY: the list is live; no metadata is given.
        let added = unsafe { (agent.api.reg_dlist_add_desc)(list, address, bytes, device, ptr::null(), 0) };
        // SAFETY: the caller guarantees that the memory stays mapped.
        let register = || unsafe { (agent.api.register_mem)(agent.handle, list, agent.options) };
        let registered =
            check("adding a region failed", added).and_then(|()| check("registering memory failed", register()));
        if let Err(error) = registered {
            // SAFETY: created above, and not used again.
            unsafe { (agent.api.destroy_reg_dlist)(list) };
            return Err(NixlError::Call(error));
        }
        Ok(Self { agent: Rc::clone(agent), list })
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let api = &self.agent.api;
        // SAFETY: the memory was registered with this list, which is not used again.
        unsafe {
            (api.deregister_mem)(self.agent.handle, self.list, self.agent.options);
            (api.destroy_reg_dlist)(self.list);
        }
    }
}

impl Request {
    /// Starts writing spans to a peer.
    ///
    /// # Safety
    /// Local addresses must be within memory that is registered until the request has ended.
    pub(super) unsafe fn post(agent: &Rc<Agent>, peer: &CStr, ends: Ends, spans: &[Span]) -> Result<Self, FabricError> {
        let (from_kind, from_device) = kind(ends.from);
        let (to_kind, to_device) = kind(ends.to);
        let mut request = Self {
            agent: Rc::clone(agent),
            handle: ptr::null_mut(),
            local: ptr::null_mut(),
            remote: ptr::null_mut(),
            refused: None,
        };
        let check_status = |status: Status| if status < SUCCESS { Err(fault(status)) } else { Ok(()) };
        let local = |status: Status| check("building a descriptor list failed", status).map_err(FabricError::Local);
        let api = &agent.api;
        // SAFETY: every handle is made here and owned by `request`, which destroys it; the caller
        // promises that local memory is registered, and the library checks the remote memory.
        unsafe {
            local((api.create_xfer_dlist)(from_kind, &raw mut request.local))?;
            local((api.create_xfer_dlist)(to_kind, &raw mut request.remote))?;
            for (from, to, length) in spans {
                local((api.xfer_dlist_add_desc)(request.local, *from, *length, from_device))?;
                local((api.xfer_dlist_add_desc)(request.remote, *to, *length, to_device))?;
            }
            check_status((api.create_xfer_req)(
                agent.handle,
                WRITE,
                request.local,
                request.remote,
                peer.as_ptr(),
                &raw mut request.handle,
                agent.options,
            ))?;
            let posted = (api.post_xfer_req)(agent.handle, request.handle, agent.options);
            // Part of the request may have started despite an error.
            request.refused = check_status(posted).err();
        }
        Ok(request)
    }

    pub(super) fn progress(&self) -> Progress {
        if let Some(error) = &self.refused {
            return Progress::Failed(error.clone());
        }
        // SAFETY: the agent and the request are both live.
        match unsafe { (self.agent.api.get_xfer_status)(self.agent.handle, self.handle) } {
            SUCCESS => Progress::Done,
            IN_PROGRESS => Progress::InFlight,
            status => Progress::Failed(fault(status)),
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        let api = &self.agent.api;
        // SAFETY: created by `post` and not used again; a handle that was never created is null and is skipped. A
        // request in flight is abandoned, and its bytes may still land.
        unsafe {
            if !self.handle.is_null() {
                (api.release_xfer_req)(self.agent.handle, self.handle);
                (api.destroy_xfer_req)(self.handle);
            }
            for list in [self.local, self.remote] {
                if !list.is_null() {
                    (api.destroy_xfer_dlist)(list);
                }
            }
        }
    }
}

/// NIXL's memory type and device number for a segment.
fn kind(segment: Segment) -> (c_int, u64) {
    match segment {
        Segment::Dram => (DRAM, 0),
        Segment::Vram { device } => (VRAM, u64::from(device)),
    }
}

fn c_string(text: &str) -> Result<CString, String> {
    CString::new(text).map_err(|_| format!("{text:?} contains a NUL byte"))
}

/// Copies a buffer that the library owns.
///
/// # Safety
/// `length` bytes at `data` must be readable, or `data` null.
unsafe fn bytes(data: *const c_void, length: usize) -> Vec<u8> {
    if data.is_null() {
        return Vec::new();
    }
    // SAFETY: promised by the caller.
    unsafe { std::slice::from_raw_parts(data.cast(), length) }.to_vec()
}

/// Copies and frees a buffer that the library allocated for the caller.
///
/// # Safety
/// As [`bytes`], and `data` must come from malloc and be used no more.
unsafe fn take_bytes(data: *mut c_void, length: usize) -> Vec<u8> {
    // SAFETY: promised by the caller.
    unsafe {
        let copy = bytes(data, length);
        libc::free(data);
        copy
    }
}
