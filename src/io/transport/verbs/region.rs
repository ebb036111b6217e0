//! Registers memory with a device, with relaxed ordering where that is supported.
//!
//! Relaxed ordering lets a device's writes pass each other on the PCIe bus, which some CPUs need to reach line rate.
//! Nothing here depends on their order. The writes of a transfer do not overlap, and the receiver never polls the
//! arena: it waits for the completion of the announcement, and a completion makes all earlier writes of its queue pair
//! visible even with relaxed ordering (see ibv_reg_mr(3)).

use std::ffi::{c_int, c_uint, c_void};
use std::io;
use std::sync::Arc;

use rdma_sys as sys;
use rustix::process::{Resource, getrlimit};

use super::api::{RegMr, RegMrIova2};
use super::device::{Device, VerbsError};
use super::handshake;

/// The access flags for receiving: remote write, and local write, which remote write requires.
pub(super) const RECEIVE_ACCESS: c_int = 1 | 2;
/// `IBV_ACCESS_RELAXED_ORDERING`, which old headers lack. It is an optional flag: a device without it ignores it.
const RELAXED_ORDERING: c_uint = 1 << 20;

/// Memory that the device may read, and that peers may write if so registered.
pub(super) struct Region {
    region: *mut sys::ibv_mr,
    pub(super) address: u64,
    pub(super) bytes: u64,
    device: Arc<Device>,
}

impl Region {
    /// Registers memory. `all` is the total number of bytes that this rail registers. It is used only in the error that
    /// reports too low a locked-memory limit.
    ///
    /// # Safety
    /// The memory must stay mapped, with no Rust reference into it, while the region lives.
    pub(super) unsafe fn new(
        device: &Arc<Device>,
        address: usize,
        bytes: u64,
        receives: bool,
        all: u64,
    ) -> Result<Self, VerbsError> {
        let length = usize::try_from(bytes).map_err(|error| VerbsError::System(error.to_string()))?;
        let access = if receives { RECEIVE_ACCESS } else { 0 };
        let api = &device.api;
        // SAFETY: the domain belongs to this device; the caller guarantees that the memory stays mapped.
        let region = unsafe { register(api.reg_mr, api.reg_mr_iova2, device.domain, address, length, access) };
        if region.is_null() {
            let error = io::Error::last_os_error();
            return Err(not_registered(bytes, all, &error, getrlimit(Resource::Memlock).current));
        }
        Ok(Self { region, address: address as u64, bytes, device: Arc::clone(device) })
    }

    pub(super) fn local_key(&self) -> u32 {
        // SAFETY: the region stays registered until `self` is dropped.
        unsafe { (*self.region).lkey }
    }

    /// The address, size and key that a peer needs to write to it.
    pub(super) fn memory(&self) -> handshake::Memory {
        // SAFETY: as above.
        let key = unsafe { (*self.region).rkey };
        handshake::Memory { address: self.address, bytes: self.bytes, key }
    }
}

/// Registers memory with relaxed ordering, and retries without it if that fails. If both fail, returns null and leaves
/// `errno` set.
///
/// Relaxed ordering is requested only through `ibv_reg_mr_iova2`, because that function removes optional flags if the
/// kernel would reject them.
///
/// # Safety
/// `domain` must belong to the functions' library, and the memory must be as [`Region::new`] requires.
unsafe fn register(
    reg_mr: RegMr,
    reg_mr_iova2: Option<RegMrIova2>,
    domain: *mut sys::ibv_pd,
    address: usize,
    length: usize,
    access: c_int,
) -> *mut sys::ibv_mr {
    let start = address as *mut c_void;
    if let Some(reg_mr_iova2) = reg_mr_iova2 {
        // SAFETY: guaranteed by the caller.
        let region =
            unsafe { reg_mr_iova2(domain, start, length, address as u64, access.cast_unsigned() | RELAXED_ORDERING) };
        if !region.is_null() {
            return region;
        }
        let error = io::Error::last_os_error();
        tracing::info!(%error, "registering memory with relaxed ordering failed; retrying without it");
    }
    // SAFETY: guaranteed by the caller.
    unsafe { reg_mr(domain, start, length, access) }
}

/// Builds the error for a failed registration. `ENOMEM` is blamed on the locked-memory limit even if this rail alone
/// would fit, because other rails count against the same limit.
fn not_registered(bytes: u64, all: u64, error: &io::Error, limit: Option<u64>) -> VerbsError {
    match (error.raw_os_error(), limit) {
        (Some(libc::ENOMEM), Some(limit)) => VerbsError::Memlock { bytes, limit, needed: all },
        _ => VerbsError::Call { call: "ibv_reg_mr", detail: format!("{bytes} bytes: {error}") },
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: the region was registered by `new` and is not used again.
        if unsafe { (self.device.api.dereg_mr)(self.region) } != 0 {
            // Leaking the region is safe: its pages stay pinned for the device, so nothing else in this process can
            // reuse them.
            tracing::warn!(bytes = self.bytes, "deregistering memory failed; it stays pinned until exit");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::ptr::{dangling_mut, null_mut};

    use super::*;

    thread_local! {
        /// The access flags of each call of the mock library.
        static CALLS: RefCell<Vec<c_uint>> = const { RefCell::new(Vec::new()) };
    }

    extern "C" fn reg_mr(_: *mut sys::ibv_pd, _: *mut c_void, _: usize, access: c_int) -> *mut sys::ibv_mr {
        CALLS.with_borrow_mut(|calls| calls.push(access.cast_unsigned()));
        dangling_mut()
    }

    extern "C" fn reg_mr_iova2<const SUCCEEDS: bool>(
        _: *mut sys::ibv_pd,
        address: *mut c_void,
        _: usize,
        iova: u64,
        access: c_uint,
    ) -> *mut sys::ibv_mr {
        CALLS.with_borrow_mut(|calls| calls.push(access));
        // Peers and work requests address the region by its virtual address.
        if SUCCEEDS && iova == address as u64 { dangling_mut() } else { null_mut() }
    }

    #[test]
    fn relaxed_ordering_is_requested_first_and_is_not_required() {
        let calls = |relaxed: Option<RegMrIova2>| {
            // SAFETY: the mock library dereferences no pointer.
            let region = unsafe { register(reg_mr, relaxed, null_mut(), 0x7000, 4_096, RECEIVE_ACCESS) };
            assert!(!region.is_null());
            CALLS.take()
        };
        assert_eq!(calls(Some(reg_mr_iova2::<true>)), [0x10_0003]);
        assert_eq!(calls(Some(reg_mr_iova2::<false>)), [0x10_0003, 3], "the driver rejects the flag");
        assert_eq!(calls(None), [3], "the library is too old");
    }

    #[test]
    fn a_failed_registration_names_the_memlock_limit_if_there_is_one() {
        let refused =
            |limit| not_registered(1_000, 3_000, &io::Error::from_raw_os_error(libc::ENOMEM), limit).to_string();
        for limit in [2_000, 5_000] {
            let detail = refused(Some(limit));
            assert!(
                detail.contains(&format!("lock at most {limit} bytes (RLIMIT_MEMLOCK), this rail needs 3000")),
                "{detail}"
            );
        }
        assert!(refused(None).starts_with("ibv_reg_mr: 1000 bytes: "), "{}", refused(None));
    }
}
