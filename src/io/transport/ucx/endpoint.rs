//! A UCX endpoint to one peer, and its shutdown sequence.

use std::ffi::{CStr, c_void};
use std::ptr;
use std::rc::Rc;
use std::sync::atomic::{AtomicI8, Ordering};
use std::time::{Duration, Instant};

use super::api::{
    AM_SEND_EAGER, CLOSE_FORCE, EP_ADDRESS, EP_ERROR_HANDLER, EP_ERROR_MODE, EP_TRANSPORTS, ERROR_MODE_PEER, EpAttr,
    EpParams, Handle, IN_PROGRESS, OK, OP_FLAGS, OP_MEMORY, Outcome, RequestParam, Status, Transport, outcome,
};
use super::objects::{ANNOUNCES, Request, Ucp};
use super::transports::{Chosen, printed};
use crate::transport::fabric::FabricError;
use crate::transport::worker::{Announcement, Area, Progress, Span};

/// The maximum number of transports queried per endpoint.
const MAX_TRANSPORTS: usize = 32;
/// The number of zero bytes appended to a peer's address or key.
const PADDING: usize = 4 * 1024;
/// The timeout for flushing an endpoint before closing it.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// An endpoint with keys to the peer's memory.
pub(super) struct Endpoint {
    ucp: Rc<Ucp>,
    handle: Handle,
    keys: Vec<(Area, Handle)>,
    /// The endpoint's error status, which the library may write until the endpoint is closed.
    failure: Box<AtomicI8>,
}

/// An endpoint that is being closed, and the resources that must stay alive until the close completes.
pub(super) struct Closing {
    endpoint: Endpoint,
    /// The flush that precedes the close, and its deadline.
    flush: Option<(Request, Instant)>,
    request: *mut c_void,
}

/// The error callback, by which the library reports that an endpoint has failed.
///
/// # Safety
/// Must be called only by the library, with the argument registered for it.
unsafe extern "C" fn failed(argument: *mut c_void, _endpoint: Handle, status: Status) {
    // SAFETY: the argument is the endpoint's boxed status, which is kept until the endpoint is closed.
    let failure = unsafe { &*argument.cast_const().cast::<AtomicI8>() };
    failure.store(status, Ordering::Relaxed);
}

impl Endpoint {
    /// Starts connecting to a worker's address.
    pub(super) fn new(ucp: &Rc<Ucp>, address: &[u8]) -> Result<Self, FabricError> {
        let address = padded("address", address)?;
        let failure = Box::new(AtomicI8::new(OK));
        let params = EpParams {
            field_mask: EP_ADDRESS | EP_ERROR_MODE | EP_ERROR_HANDLER,
            address: address.as_ptr().cast(),
            error_mode: ERROR_MODE_PEER,
            error_handler: failed,
            error_argument: (&raw const *failure).cast_mut().cast(),
            user_data: ptr::null_mut(),
            flags: 0,
            socket_address: [0; 2],
            connection_request: ptr::null_mut(),
            name: ptr::null(),
            local_socket_address: [0; 2],
        };
        let mut handle = ptr::null_mut();
        // SAFETY: the address is read before the call returns. It is trusted to come from UCX, since a cluster member
        // sent it, and it is padded with zeros. The handler's argument is kept alive.
        let status = unsafe { (ucp.api.ep_create)(ucp.worker, &raw const params, &raw mut handle) };
        if status != OK {
            return Err(ucp.fault("creating an endpoint", status));
        }
        Ok(Self { ucp: Rc::clone(ucp), handle, keys: Vec::new(), failure })
    }

    /// Unpacks a remote key to the peer's memory.
    pub(super) fn unpack_key(&mut self, area: Area, key: &[u8]) -> Result<(), FabricError> {
        let key = padded("key", key)?;
        let mut handle = ptr::null_mut();
        // SAFETY: the key is read before the call returns, and is trusted like the address.
        let status = unsafe { (self.ucp.api.ep_rkey_unpack)(self.handle, key.as_ptr().cast(), &raw mut handle) };
        if status != OK {
            return Err(FabricError::Skew(format!(
                "unpacking the peer's key failed: {}",
                self.ucp.api.describe(status)
            )));
        }
        self.keys.push((area, handle));
        Ok(())
    }

    /// Returns an error if the endpoint has failed.
    fn check(&self, what: &str) -> Result<(), FabricError> {
        match self.failure.load(Ordering::Relaxed) {
            OK => Ok(()),
            status => Err(FabricError::PeerGone(format!("{what}: {}", self.ucp.api.describe(status)))),
        }
    }

    /// Starts writing spans.
    ///
    /// # Safety
    /// Local addresses must be within the mapped memory of `area`.
    pub(super) unsafe fn post(&self, area: Area, spans: &[Span]) -> Result<Request, FabricError> {
        const WHAT: &str = "a put";
        self.check(WHAT)?;
        let key = self.keys.iter().find(|(keyed, _)| *keyed == area).map(|(_, key)| *key);
        let key = key.ok_or_else(|| FabricError::Local("no key to the peer's memory".to_owned()))?;
        let param = RequestParam { mask: OP_MEMORY, memory: self.ucp.memory(area), ..RequestParam::NONE };
        let mut request = Request::new(&self.ucp, WHAT);
        let mut begun = false;
        for (from, to, length) in spans {
            // SAFETY: the endpoint is open and the key belongs to it; the caller guarantees the local memory, and the
            // library and the peer check the remote memory.
            let put = unsafe {
                let from = *from as *const c_void;
                (self.ucp.api.put_nbx)(self.handle, from, *length, *to as u64, key, &raw const param)
            };
            if !request.add(put) {
                break;
            }
            begun = true;
        }
        match request.refused() {
            Some(error) if !begun => Err(error),
            _ => Ok(request),
        }
    }

    /// Starts a flush, which completes once all writes are in the peer's memory.
    pub(super) fn flush(&self) -> Result<Request, FabricError> {
        const WHAT: &str = "a flush";
        self.check(WHAT)?;
        let mut request = Request::new(&self.ucp, WHAT);
        let param = RequestParam::NONE;
        // SAFETY: the endpoint is open.
        request.add(unsafe { (self.ucp.api.ep_flush_nbx)(self.handle, &raw const param) });
        Ok(request)
    }

    pub(super) fn announce(&self, announcement: &Announcement) -> Result<Request, FabricError> {
        const WHAT: &str = "an announcement";
        self.check(WHAT)?;
        let mut request = Request::new(&self.ucp, WHAT);
        let message = request.store_message(announcement.to_bytes());
        let param = RequestParam { mask: OP_FLAGS, flags: AM_SEND_EAGER, ..RequestParam::NONE };
        // SAFETY: the endpoint is open, and the request keeps the message until it is sent.
        let sent = unsafe {
            let api = &self.ucp.api;
            (api.am_send_nbx)(self.handle, ANNOUNCES, message, Announcement::BYTES, ptr::null(), 0, &raw const param)
        };
        request.add(sent);
        Ok(request)
    }

    /// The transports that UCX chose for this endpoint.
    pub(super) fn transports(&self) -> Vec<Chosen> {
        let mut entries = [Transport { transport: ptr::null(), device: ptr::null() }; MAX_TRANSPORTS];
        let mut attr = EpAttr {
            field_mask: EP_TRANSPORTS,
            name: [0; 32],
            socket_addresses: [0; 32],
            entries: entries.as_mut_ptr(),
            entry_count: MAX_TRANSPORTS as u32,
            entry_size: size_of::<Transport>(),
        };
        // SAFETY: the endpoint is open; the result goes to `attr` and to the entries that it points to.
        // A library that does not know this field leaves both alone.
        let status = unsafe { (self.ucp.api.ep_query)(self.handle, &raw mut attr) };
        let chosen = entries.iter().take(attr.entry_count as usize).take_while(|entry| !entry.transport.is_null());
        // SAFETY: C strings of the library, which live as long as the endpoint.
        let chosen =
            chosen.map(|entry| unsafe { Chosen { transport: text(entry.transport), device: text(entry.device) } });
        let mut chosen: Vec<Chosen> = if status == OK { chosen.collect() } else { Vec::new() };
        chosen.sort();
        chosen.dedup();
        if chosen.is_empty() { printed(&self.printed()) } else { chosen }
    }

    /// The output of `ucp_ep_print_info`; empty on failure.
    fn printed(&self) -> String {
        let mut buffer = ptr::null_mut();
        let mut length = 0;
        // SAFETY: the stream allocates its own buffer and reports its address and length. The buffer is read and freed
        // only after the stream is closed.
        unsafe {
            let stream = libc::open_memstream(&raw mut buffer, &raw mut length);
            if stream.is_null() {
                return String::new();
            }
            (self.ucp.api.ep_print_info)(self.handle, stream);
            libc::fclose(stream);
            let text = std::slice::from_raw_parts(buffer.cast::<u8>(), length).to_vec();
            libc::free(buffer.cast());
            String::from_utf8_lossy(&text).into_owned()
        }
    }

    /// Starts closing the endpoint. Flushes first, because UCX 1.13 aborts the peer's process if a connection ends
    /// before the peer has sent its handshake reply.
    pub(super) fn close(self) -> Closing {
        let flush = self.flush().unwrap_or_else(|_| Request::new(&self.ucp, "nothing"));
        Closing { endpoint: self, flush: Some((flush, Instant::now() + FLUSH_TIMEOUT)), request: ptr::null_mut() }
    }
}

/// The progress of closing an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Closed {
    NotYet,
    Yes,
    /// Closing failed. Its resources must be leaked, since the library may still use them.
    Never,
}

impl Closing {
    /// Advances the close.
    pub(super) fn step(&mut self) -> Closed {
        if let Some((request, until)) = &mut self.flush {
            if matches!(request.progress(), Progress::InFlight) && Instant::now() < *until {
                return Closed::NotYet;
            }
            self.flush = None;
            return self.begin();
        }
        self.wait()
    }

    /// Force-closes the endpoint. Requests in flight on it fail.
    fn begin(&mut self) -> Closed {
        let Endpoint { ucp, handle, .. } = &self.endpoint;
        let param = RequestParam { mask: OP_FLAGS, flags: CLOSE_FORCE, ..RequestParam::NONE };
        // SAFETY: the endpoint is open and not used again: only this value owns it, and this runs once.
        match outcome(unsafe { (ucp.api.ep_close_nbx)(*handle, &raw const param) }) {
            Outcome::InFlight(request) => self.request = request,
            Outcome::Done => {}
            Outcome::Failed(status) => {
                tracing::warn!(error = ucp.api.describe(status), "closing a UCX endpoint failed");
                return Closed::Never;
            }
        }
        self.wait()
    }

    fn wait(&mut self) -> Closed {
        let ucp = &self.endpoint.ucp;
        if !self.request.is_null() {
            // SAFETY: this value owns the request until it is freed.
            if unsafe { (ucp.api.request_check_status)(self.request) } == IN_PROGRESS {
                return Closed::NotYet;
            }
            // SAFETY: the request has completed and is not used again.
            unsafe { (ucp.api.request_free)(self.request) };
            self.request = ptr::null_mut();
        }
        for (_, key) in self.endpoint.keys.drain(..) {
            // SAFETY: no request that uses the key is in flight.
            unsafe { (ucp.api.rkey_destroy)(key) };
        }
        Closed::Yes
    }
}

/// Pads a peer's address or key with zeros. UCX is not told the length of these bytes, so it would read past the end of
/// a truncated address or key.
fn padded(what: &str, message: &[u8]) -> Result<Vec<u8>, FabricError> {
    if message.is_empty() {
        return Err(FabricError::Skew(format!("the peer's {what} is empty")));
    }
    Ok([message, &[0; PADDING]].concat())
}

/// # Safety
/// `text` must be null or a C string.
unsafe fn text(text: *const std::ffi::c_char) -> String {
    if text.is_null() {
        return String::new();
    }
    // SAFETY: promised by the caller.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}
