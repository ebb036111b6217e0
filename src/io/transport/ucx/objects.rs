//! RAII wrappers for UCX's objects. Each is released on drop and keeps its parent alive. All belong to one thread.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ffi::{CString, c_void};
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::ptr;
use std::rc::Rc;

use super::api::{
    self, AM_ARGUMENT, AM_CALLBACK, AM_ID, AmHandler, Api, BUSY, FEATURE_AM, FEATURE_RMA, FEATURE_WAKEUP, Handle,
    IN_PROGRESS, MEM_ADDRESS, MEM_LENGTH, MEM_PROT, MEM_TYPE, MemParams, OK, Outcome, PARAM_FEATURES, PROT_LOCAL,
    PROT_REMOTE_WRITE, Params, Status, StatusPtr, THREAD_MODE_SINGLE, TYPE_CUDA, TYPE_HOST, WORKER_THREAD_MODE,
    WorkerParams, outcome,
};
use super::fabric::UcxError;
use super::{UcxConfig, library};
use crate::arena::Segment;
use crate::transport::fabric::FabricError;
use crate::transport::worker::{Announcement, Area, Memory, Progress, Region};

/// The id of the active message that announces a completed put.
pub(super) const ANNOUNCES: u32 = 0x5EA;
/// The maximum number of announcements buffered between polls. Further ones are lost, and their puts fail.
const MAX_RECEIVED: usize = 65_536;
/// Seam's default UCX settings, which the environment and the configuration override.
///
/// Keepalives are enabled, because a dead peer on the same host would otherwise go unnoticed.
///
/// The rendezvous protocol, which UCX uses for large messages, is disabled. While it is enabled, UCX writes directly
/// only over transports that can invalidate a remote key. TCP and shared memory cannot do that, so over them every put
/// would be copied through small messages (openucx/ucx, issue 11929). Seam's own messages are only a few bytes long, so
/// they do not need rendezvous.
const SETTINGS: [(&str, &str); 2] = [("KEEPALIVE_INTERVAL", "250ms"), ("RNDV_THRESH", "inf")];
/// The maximum number of progress calls in a row before other work runs.
const STEPS: u32 = 64;

/// A context with one worker, and this host's memory mapped in it.
pub(super) struct Ucp {
    pub(super) api: Api,
    context: Handle,
    pub(super) worker: Handle,
    mapped: Vec<(Area, Handle)>,
    received: Box<RefCell<Vec<Announcement>>>,
    memory: Rc<Memory>,
}

impl Ucp {
    /// Loads the library and maps memory. `receives` says whether peers may write to it.
    pub(super) fn new(configured: &UcxConfig, receives: bool, memory: &Rc<Memory>) -> Result<Self, UcxError> {
        let (api, _) = library::open(configured.library.as_deref())?;
        // Build the owner first, so that an early return releases whatever has been created.
        let mut ucp = Self {
            api,
            context: ptr::null_mut(),
            worker: ptr::null_mut(),
            mapped: Vec::new(),
            received: Box::default(),
            memory: Rc::clone(memory),
        };
        ucp.make_context(configured)?;
        ucp.make_worker()?;
        for area in [Area::Arena, Area::Scratch] {
            ucp.map(area, receives)?;
        }
        Ok(ucp)
    }

    fn check(&self, what: &str, status: Status) -> Result<(), UcxError> {
        if status == OK { Ok(()) } else { Err(UcxError::Call(format!("{what}: {}", self.api.describe(status)))) }
    }

    fn make_context(&mut self, configured: &UcxConfig) -> Result<(), UcxError> {
        let mut config = ptr::null_mut();
        // SAFETY: no prefix and no file; `config` is where the result goes, and is released below.
        let status = unsafe { (self.api.config_read)(ptr::null(), ptr::null(), &raw mut config) };
        self.check("reading settings failed", status)?;
        let params = Params {
            field_mask: PARAM_FEATURES,
            features: FEATURE_RMA | FEATURE_AM | FEATURE_WAKEUP,
            request_size: 0,
            request_init: ptr::null_mut(),
            request_cleanup: ptr::null_mut(),
            tag_sender_mask: 0,
            mt_workers_shared: 0,
            estimated_num_eps: 0,
            estimated_num_ppn: 0,
            name: ptr::null(),
        };
        let (major, minor) = api::API;
        let made = self.set(config, configured).and_then(|()| {
            let context = &raw mut self.context;
            // SAFETY: both structures are live; the result goes to `context`.
            let status = unsafe { (self.api.init_version)(major, minor, &raw const params, config, context) };
            self.check("initialisation failed (check rails.ucx.params and UCX_… in the environment)", status)
        });
        // SAFETY: created above, and not used again.
        unsafe { (self.api.config_release)(config) };
        made
    }

    fn set(&self, config: Handle, configured: &UcxConfig) -> Result<(), UcxError> {
        let own = SETTINGS.iter().filter(|(key, _)| std::env::var_os(format!("UCX_{key}")).is_none());
        let own = own.map(|(key, value)| (*key, *value));
        let params = configured.params.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        for (key, value) in own.chain(params) {
            let wrong = |detail| UcxError::Setting { key: key.to_owned(), value: value.to_owned(), detail };
            let c_string = |text: &str| CString::new(text).map_err(|_| wrong("contains a NUL byte".to_owned()));
            let c_key = c_string(key)?;
            let c_value = c_string(value)?;
            // SAFETY: `config` came from `config_read`; both arguments are C strings and are copied.
            let status = unsafe { (self.api.config_modify)(config, c_key.as_ptr(), c_value.as_ptr()) };
            if status != OK {
                return Err(wrong(self.api.describe(status)));
            }
        }
        Ok(())
    }

    fn make_worker(&mut self) -> Result<(), UcxError> {
        let params = WorkerParams {
            field_mask: WORKER_THREAD_MODE,
            thread_mode: THREAD_MODE_SINGLE,
            cpu_mask: [0; 16],
            events: 0,
            user_data: ptr::null_mut(),
            event_fd: 0,
            flags: 0,
            name: ptr::null(),
            am_alignment: 0,
            client_id: 0,
        };
        // SAFETY: the context is live; the result goes to `worker`.
        let status = unsafe { (self.api.worker_create)(self.context, &raw const params, &raw mut self.worker) };
        self.check("creating the worker failed", status)?;
        let handler = AmHandler {
            field_mask: AM_ID | AM_CALLBACK | AM_ARGUMENT,
            id: ANNOUNCES,
            flags: 0,
            callback: on_active_message,
            argument: (&raw const *self.received).cast_mut().cast(),
        };
        // SAFETY: the callback has the signature that the library expects, and its argument is boxed and outlives the
        // worker.
        let status = unsafe { (self.api.worker_set_am_recv_handler)(self.worker, &raw const handler) };
        self.check("setting the active message handler failed", status)
    }

    fn map(&mut self, area: Area, receives: bool) -> Result<(), UcxError> {
        let Region { segment, address, bytes: length } = self.memory.region(area);
        let params = MemParams {
            field_mask: MEM_ADDRESS | MEM_LENGTH | MEM_PROT | MEM_TYPE,
            address: address as *mut c_void,
            length,
            flags: 0,
            prot: PROT_LOCAL | if receives { PROT_REMOTE_WRITE } else { 0 },
            memory_type: match segment {
                Segment::Dram => TYPE_HOST,
                Segment::Vram { .. } => TYPE_CUDA,
            },
        };
        let mut mapped = ptr::null_mut();
        // SAFETY: this value keeps the memory alive, and unmaps it before releasing it.
        let status = unsafe { (self.api.mem_map)(self.context, &raw const params, &raw mut mapped) };
        self.check(&format!("mapping {length} bytes failed"), status)?;
        self.mapped.push((area, mapped));
        Ok(())
    }

    /// Returns the memory handle of `area`, or null if the area is not mapped. The library treats null as no handle.
    pub(super) fn memory(&self, area: Area) -> Handle {
        self.mapped.iter().find(|(mapped, _)| *mapped == area).map_or(ptr::null_mut(), |(_, handle)| *handle)
    }

    /// The packed remote key that a peer needs to write to `area`.
    pub(super) fn key(&self, area: Area) -> Result<Vec<u8>, UcxError> {
        let mut buffer = ptr::null_mut();
        let mut length = 0;
        let memory = self.memory(area);
        // SAFETY: the context and its mapping are live; both out-pointers refer to live locals.
        let status = unsafe { (self.api.rkey_pack)(self.context, memory, &raw mut buffer, &raw mut length) };
        self.check("packing the remote key failed", status)?;
        // SAFETY: the call succeeded, so `length` bytes are readable; they are copied, then released.
        unsafe {
            let key = std::slice::from_raw_parts(buffer.cast::<u8>(), length).to_vec();
            (self.api.rkey_buffer_release)(buffer);
            Ok(key)
        }
    }

    /// The address that a peer needs to reach the worker.
    pub(super) fn address(&self) -> Result<Vec<u8>, UcxError> {
        let mut address = ptr::null_mut();
        let mut length = 0;
        // SAFETY: the worker is live; both out-pointers refer to live locals.
        let status = unsafe { (self.api.worker_get_address)(self.worker, &raw mut address, &raw mut length) };
        self.check("reading the worker address failed", status)?;
        // SAFETY: the call succeeded, so `length` bytes are readable; they are copied, then released.
        unsafe {
            let copy = std::slice::from_raw_parts(address.cast::<u8>(), length).to_vec();
            (self.api.worker_release_address)(self.worker, address);
            Ok(copy)
        }
    }

    /// The event descriptor, which becomes readable when there is work once it has been [armed](Self::arm).
    pub(super) fn descriptor(&self) -> Result<BorrowedFd<'_>, UcxError> {
        let mut descriptor = -1;
        // SAFETY: the worker is live; the result goes to `descriptor`.
        self.check("getting the event descriptor failed", unsafe {
            (self.api.worker_get_efd)(self.worker, &raw mut descriptor)
        })?;
        // SAFETY: the call succeeded, so the descriptor is open, and it stays open while the worker lives.
        Ok(unsafe { BorrowedFd::borrow_raw(descriptor) })
    }

    /// Arms the event descriptor. Returns false if work is already pending.
    pub(super) fn arm(&self) -> Result<bool, UcxError> {
        // SAFETY: the worker is live.
        match unsafe { (self.api.worker_arm)(self.worker) } {
            BUSY => Ok(false),
            status => self.check("arming the event descriptor failed", status).map(|()| true),
        }
    }

    /// Drives progress for a bounded number of steps. Returns whether anything progressed.
    pub(super) fn progress(&self) -> bool {
        // SAFETY: the worker is live, and this is its thread. The callbacks touch only data that outlives the worker,
        // and none of that data is borrowed here.
        let step = || unsafe { (self.api.worker_progress)(self.worker) } > 0;
        let mut steps = 0;
        while steps < STEPS && step() {
            steps += 1;
        }
        steps > 0
    }

    /// The announcements received since the last call.
    pub(super) fn announced(&self) -> Vec<Announcement> {
        self.received.take()
    }

    /// Classifies an error status as a local fault or a path failure.
    pub(super) fn fault(&self, what: &str, status: Status) -> FabricError {
        let detail = format!("{what}: {}", self.api.describe(status));
        match status {
            // Out of memory, invalid parameter or address, not implemented, limit exceeded, unsupported.
            -4 | -5 | -7 | -8 | -19 | -21 | -22 => FabricError::Local(detail),
            _ => FabricError::PeerGone(detail),
        }
    }
}

impl Drop for Ucp {
    fn drop(&mut self) {
        // SAFETY: every object created from this value holds a reference to it, so the only objects left are those that
        // are released here, in order. A handle that was never created is null and is skipped.
        unsafe {
            for (_, memory) in self.mapped.drain(..) {
                (self.api.mem_unmap)(self.context, memory);
            }
            if !self.worker.is_null() {
                (self.api.worker_destroy)(self.worker);
            }
            if !self.context.is_null() {
                (self.api.cleanup)(self.context);
            }
        }
    }
}

/// The callback for an incoming active message.
///
/// # Safety
/// Must be called only by the library, with the argument registered for it.
unsafe extern "C" fn on_active_message(
    argument: *mut c_void,
    header: *const c_void,
    length: usize,
    _data: *mut c_void,
    _data_length: usize,
    _param: *const c_void,
) -> Status {
    if header.is_null() || length != Announcement::BYTES {
        return OK;
    }
    // SAFETY: the library guarantees `length` bytes at `header` for the duration of this call.
    let message = unsafe { std::slice::from_raw_parts(header.cast::<u8>(), length) };
    // SAFETY: the argument is the boxed cell of the worker's owner, which outlives the worker.
    let all = unsafe { &*argument.cast_const().cast::<RefCell<Vec<Announcement>>>() };
    if let (Some(announcement), Ok(mut all)) = (Announcement::from_bytes(message), all.try_borrow_mut())
        && all.len() < MAX_RECEIVED
    {
        all.push(announcement);
    }
    OK
}

/// A group of non-blocking calls in flight. Dropping it leaves them to the library.
pub(crate) struct Request {
    ucp: Rc<Ucp>,
    what: &'static str,
    in_flight: VecDeque<*mut c_void>,
    failed: Option<Status>,
    /// A message buffer that the library reads until the call has ended.
    message: Option<Box<[u8; Announcement::BYTES]>>,
}

impl Request {
    pub(super) fn new(ucp: &Rc<Ucp>, what: &'static str) -> Self {
        Self { ucp: Rc::clone(ucp), what, in_flight: VecDeque::new(), failed: None, message: None }
    }

    /// Adds a call's result. Returns false if any call has failed.
    pub(super) fn add(&mut self, pointer: StatusPtr) -> bool {
        match outcome(pointer) {
            Outcome::Done => {}
            Outcome::InFlight(request) => self.in_flight.push_back(request),
            Outcome::Failed(status) => self.failed = self.failed.or(Some(status)),
        }
        self.failed.is_none()
    }

    /// The first error among the calls, if any.
    pub(super) fn refused(&self) -> Option<FabricError> {
        self.failed.map(|status| self.ucp.fault(self.what, status))
    }

    /// Stores a message at a stable address for the library to read.
    pub(super) fn store_message(&mut self, message: [u8; Announcement::BYTES]) -> *const c_void {
        (&raw const **self.message.insert(Box::new(message))).cast()
    }

    /// Polls the calls. Reports a failure only once all have ended.
    pub(super) fn progress(&mut self) -> Progress {
        let api = &self.ucp.api;
        while let Some(&request) = self.in_flight.front() {
            // SAFETY: this value owns the request until it is freed.
            match unsafe { (api.request_check_status)(request) } {
                IN_PROGRESS => return Progress::InFlight,
                OK => {}
                status => self.failed = self.failed.or(Some(status)),
            }
            self.in_flight.pop_front();
            // SAFETY: the request has completed and is not used again.
            unsafe { (api.request_free)(request) };
        }
        self.refused().map_or(Progress::Done, Progress::Failed)
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if !self.in_flight.is_empty() {
            // The library may still read the buffer, so leak it.
            std::mem::forget(self.message.take());
        }
        for request in self.in_flight.drain(..) {
            // SAFETY: the request is not used again here; the library keeps it until it completes.
            unsafe { (self.ucp.api.request_free)(request) };
        }
    }
}

/// UCX's `TLS` transport list, if the configuration or the environment sets it.
pub(super) fn requested_tls(configured: &UcxConfig) -> Option<String> {
    configured.params.get("TLS").cloned().or_else(|| std::env::var("UCX_TLS").ok())
}

/// The sysfs mount point.
pub(super) fn sys() -> &'static Path {
    Path::new("/sys")
}
