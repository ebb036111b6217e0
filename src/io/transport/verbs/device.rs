//! An open device, and the errors of using it.

use std::ffi::{CStr, c_int};
use std::io;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::path::Path;

use rdma_sys as sys;

use super::api::{Api, AsyncEvent, query_port};
use super::sysfs::{self, Address, GidSelector, NoPort, Port};
use super::window::MAX_WRITES;
use super::{VerbsConfig, handshake};

/// The number of receives that are kept posted for announcements. It is many times the number of announcements that
/// arrive between two polls.
pub(super) const RECEIVE_DEPTH: u32 = 256;
/// The smallest queue depth that a device must support.
const MIN_REQUESTS: u32 = if RECEIVE_DEPTH > MAX_WRITES { RECEIVE_DEPTH } else { MAX_WRITES };
/// The valid path MTUs, in the verbs encoding.
const MTUS: std::ops::RangeInclusive<u32> = 1..=5;

/// An error using verbs on this host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerbsError {
    /// The library is missing or unusable.
    #[error(
        "{path}: {detail}; install it with its drivers (Debian: libibverbs1 ibverbs-providers), or set \
         rails.verbs.library"
    )]
    Library {
        /// The file.
        path: String,
        /// The dynamic loader's message.
        detail: String,
    },
    /// There is no device, or no usable port.
    #[error(transparent)]
    Port(#[from] NoPort),
    /// The kernel has the device, but libibverbs has no provider for it.
    #[error(
        "libibverbs has no driver for {device} (devices with one: {there}); install it (Debian: ibverbs-providers)"
    )]
    NoDriver {
        /// The device.
        device: String,
        /// The devices that libibverbs lists.
        there: String,
    },
    /// The device file cannot be opened.
    #[error("failed to open {device}: {detail}; let the agent's user read and write /dev/infiniband/uverbs*")]
    Open {
        /// The device.
        device: String,
        /// The operating system's error.
        detail: String,
    },
    /// Registering memory failed while a locked-memory limit is in effect.
    #[error(
        "{bytes} bytes cannot be registered: this user may lock at most {limit} bytes (RLIMIT_MEMLOCK), this rail \
         needs {needed}, and each other rail that registers the arena needs as much; set LimitMEMLOCK=infinity in \
         the agent's unit, or ulimit -l unlimited"
    )]
    Memlock {
        /// The size of the region that failed.
        bytes: u64,
        /// The limit in bytes.
        limit: u64,
        /// The total bytes that this rail registers.
        needed: u64,
    },
    /// A libibverbs call failed.
    #[error("{call}: {detail}")]
    Call {
        /// The function's name.
        call: &'static str,
        /// The operating system's error.
        detail: String,
    },
    /// The peer is unreachable: there is no route, or its hardware address did not resolve.
    #[error("{call}: {detail}")]
    Unreachable {
        /// The function that failed.
        call: &'static str,
        /// The operating system's error.
        detail: String,
    },
    /// A system resource, such as a thread or memory, is unavailable.
    #[error("{0}")]
    System(String),
}

pub(super) fn failed(call: &'static str) -> VerbsError {
    VerbsError::Call { call, detail: io::Error::last_os_error().to_string() }
}

/// Converts the result of a call that returns an errno.
pub(super) fn check_errno(call: &'static str, code: c_int) -> Result<(), VerbsError> {
    match code {
        0 => Ok(()),
        code => Err(VerbsError::Call { call, detail: io::Error::from_raw_os_error(code.abs()).to_string() }),
    }
}

/// Like `check_errno`, but for a call that resolves a route to a peer. Losing the local address also counts as
/// unreachable.
pub(super) fn check_route(call: &'static str, code: c_int) -> Result<(), VerbsError> {
    check_errno(call, code).map_err(|error| match (code.abs(), error) {
        (
            libc::ETIMEDOUT | libc::EHOSTUNREACH | libc::ENETUNREACH | libc::ENODATA,
            VerbsError::Call { call, detail },
        ) => VerbsError::Unreachable { call, detail },
        (_, error) => error,
    })
}

/// Loads the library and resolves all its functions, as a rail does.
///
/// # Errors
/// If loading fails or a symbol is missing.
pub fn try_load(config: &VerbsConfig) -> Result<(), VerbsError> {
    load(config).map(drop)
}

fn load(config: &VerbsConfig) -> Result<Api, VerbsError> {
    Api::load(config.library.as_deref()).map_err(|(path, detail)| VerbsError::Library { path, detail })
}

/// An open device, one of its ports, and a protection domain. Only queue pairs of that domain can reach the memory
/// registered in it.
pub(super) struct Device {
    pub(super) port: Port,
    gid: GidSelector,
    pub(super) traffic_class: u8,
    pub(super) service_level: u8,
    /// The largest message of the port, in bytes.
    pub(super) max_message: u64,
    /// The maximum number of scatter/gather entries per work request.
    pub(super) max_gather_entries: usize,
    pub(super) mtu: u8,
    lid: u16,
    pub(super) domain: *mut sys::ibv_pd,
    pub(super) context: *mut sys::ibv_context,
    pub(super) api: Api,
}

// SAFETY: libibverbs locks its shared state, so a context may be used from several threads at once.
unsafe impl Send for Device {}
// SAFETY: as above.
unsafe impl Sync for Device {}

impl Device {
    pub(super) fn open(config: &VerbsConfig, address: Option<IpAddr>) -> Result<Self, VerbsError> {
        let api = load(config)?;
        let port = sysfs::choose(Path::new("/"), config)?.port;
        let context = open(&api, &port.device)?;
        let mut device = Self {
            gid: GidSelector::new(config.gid_index, address),
            traffic_class: config.traffic_class(port.is_ethernet()),
            service_level: config.service_level.unwrap_or_default(),
            port,
            max_message: 0,
            max_gather_entries: 0,
            mtu: 0,
            lid: 0,
            domain: std::ptr::null_mut(),
            context,
            api,
        };
        // SAFETY: the device is open. From here on it is closed when `device` is dropped.
        device.domain = unsafe { (device.api.alloc_pd)(context) };
        if device.domain.is_null() {
            return Err(failed("ibv_alloc_pd"));
        }
        // SAFETY: as above.
        let port = unsafe { query_port(context, device.port.number) };
        let port = port.or_else(|code| check_errno("ibv_query_port", code).and(Err(failed("ibv_query_port"))))?;
        let mtu = Some(port.active_mtu).filter(|mtu| MTUS.contains(mtu)).and_then(|mtu| u8::try_from(mtu).ok());
        let unknown =
            || VerbsError::Call { call: "ibv_query_port", detail: format!("unknown MTU code {}", port.active_mtu) };
        device.mtu = mtu.ok_or_else(unknown)?;
        device.lid = port.lid;
        device.max_message = u64::from(port.max_msg_sz).max(1);
        // SAFETY: a plain C structure, for which all zeros is valid.
        let mut limits: sys::ibv_device_attr = unsafe { std::mem::zeroed() };
        // SAFETY: an open device, and a structure of the size that the library knows.
        check_errno("ibv_query_device", unsafe { (device.api.query_device)(context, &raw mut limits) })?;
        device.max_gather_entries = usize::try_from(limits.max_sge).unwrap_or(1).max(1);
        let queue_depth = limits.max_qp_wr.min(limits.max_cqe);
        if i64::from(queue_depth) < i64::from(MIN_REQUESTS) {
            let detail = format!("the device's queue depth is {queue_depth}, but at least {MIN_REQUESTS} is required");
            return Err(VerbsError::Call { call: "ibv_query_device", detail });
        }
        Ok(device)
    }

    /// Looks up the source address for a new connection.
    pub(super) fn address(&self) -> Result<Address, VerbsError> {
        Ok(self.port.select_address(self.gid)?)
    }

    /// Describes the local end of a link.
    pub(super) fn end(&self, address: Address, queue_pair: u32, first_packet: u32) -> handshake::End {
        // Query the port's LID (its InfiniBand address) again, because a subnet manager may change it at any time.
        // SAFETY: the device is open.
        let lid = unsafe { query_port(self.context, self.port.number) }.map_or(self.lid, |port| port.lid);
        handshake::End {
            queue_pair,
            first_packet,
            mtu: self.mtu,
            ethernet: self.port.is_ethernet(),
            lid,
            gid: address.gid,
        }
    }

    /// The descriptor for asynchronous device events.
    pub(super) fn events(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor stays open as long as the device does.
        unsafe { BorrowedFd::borrow_raw((*self.context).async_fd) }
    }

    /// Reads the kind of the next event. Blocks unless [`events`](Self::events) is readable.
    pub(super) fn event(&self) -> Option<c_int> {
        let mut event = AsyncEvent { element: std::ptr::null_mut(), kind: 0 };
        // SAFETY: an open device, and a structure that is at least as large as the library's.
        if unsafe { (self.api.get_async_event)(self.context, &raw mut event) } != 0 {
            return None;
        }
        // Acknowledge first: the event's object cannot be destroyed until then.
        // SAFETY: the event was just received, and is acknowledged once.
        unsafe { (self.api.ack_async_event)(&raw mut event) };
        Some(event.kind)
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // SAFETY: every object created from the domain or the context holds an `Arc` of this device, so none is left.
        unsafe {
            if !self.domain.is_null() && (self.api.dealloc_pd)(self.domain) != 0 {
                tracing::warn!("freeing a protection domain failed; it is leaked until exit");
            }
            (self.api.close_device)(self.context);
        }
    }
}

fn open(api: &Api, name: &str) -> Result<*mut sys::ibv_context, VerbsError> {
    let mut count = 0;
    // SAFETY: the library writes the number of devices.
    let list = unsafe { (api.get_device_list)(&raw mut count) };
    if list.is_null() {
        // Report a null list as a missing device. The library returns null on a kernel without RDMA support.
        return Err(VerbsError::NoDriver { device: name.to_owned(), there: "none".to_owned() });
    }
    let mut known = Vec::new();
    let mut opened = None;
    for at in 0..usize::try_from(count).unwrap_or(0) {
        // SAFETY: the list has `count` entries, each a device with a NUL-terminated name.
        let (device, found) = unsafe {
            let device = *list.add(at);
            (device, CStr::from_ptr((api.get_device_name)(device)).to_string_lossy().into_owned())
        };
        if found == name {
            // SAFETY: the device comes from the list, which has not been freed yet.
            let context = unsafe { (api.open_device)(device) };
            let refused =
                || VerbsError::Open { device: name.to_owned(), detail: io::Error::last_os_error().to_string() };
            opened = Some(if context.is_null() { Err(refused()) } else { Ok(context) });
            break;
        }
        known.push(found);
    }
    // SAFETY: the list is not used again, and an opened device stays valid without it.
    unsafe { (api.free_device_list)(list) };
    opened.unwrap_or_else(|| {
        let there = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(VerbsError::NoDriver { device: name.to_owned(), there })
    })
}

#[cfg(test)]
mod tests {
    use super::super::event_loop::fault;
    use super::*;
    use crate::transport::fabric::FabricError;

    #[test]
    fn an_unreachable_peer_is_not_a_local_fault() {
        for code in [libc::ETIMEDOUT, libc::EHOSTUNREACH, -libc::ENETUNREACH, libc::ENODATA] {
            let error = check_route("ibv_modify_qp to RTR", code).unwrap_err();
            assert!(matches!(error, VerbsError::Unreachable { .. }), "{error:?}");
            assert!(
                matches!(fault(error), FabricError::PeerGone(detail) if detail.starts_with("ibv_modify_qp to RTR: "))
            );
        }
        let error = check_route("ibv_modify_qp to RTR", libc::EINVAL).unwrap_err();
        assert!(matches!(fault(error), FabricError::Local(_)));
        assert_eq!(check_route("ibv_modify_qp to RTR", 0), Ok(()));
    }
}
