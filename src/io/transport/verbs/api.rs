//! The functions of libibverbs that are used, loaded at run time.
//!
//! `rdma-sys` provides the types and the functions that are inline in C. Calling any other function through it would
//! link the library, and the program would not start on a host without it. The other functions are therefore resolved
//! at run time. The inline port query falls back to one of them, so it is reimplemented here.

use std::ffi::{c_char, c_int, c_uint, c_void};
use std::path::Path;

use libloading::Library;
use rdma_sys as sys;

use crate::transport::loader;

/// The library's file.
const NAME: &str = "libibverbs.so.1";

/// An asynchronous device event. `kind` is a plain number because devices have more kinds than `rdma-sys` lists.
#[repr(C)]
pub(super) struct AsyncEvent {
    pub(super) element: *mut c_void,
    pub(super) kind: c_int,
}

pub(super) type RegMr = unsafe extern "C" fn(*mut sys::ibv_pd, *mut c_void, usize, c_int) -> *mut sys::ibv_mr;
pub(super) type RegMrIova2 =
    unsafe extern "C" fn(*mut sys::ibv_pd, *mut c_void, usize, u64, c_uint) -> *mut sys::ibv_mr;

macro_rules! functions {
    ($($name:ident($($argument:ty),*) -> $result:ty;)+) => {
        /// The loaded functions, named without their prefix. Valid while this value lives.
        pub(super) struct Api {
            $(pub(super) $name: unsafe extern "C" fn($($argument),*) -> $result,)+
            /// `ibv_reg_mr_iova2`, which does not exist before rdma-core 28.
            pub(super) reg_mr_iova2: Option<RegMrIova2>,
            _library: Library,
        }

        impl Api {
            /// Loads the library and finds its functions.
            ///
            /// # Errors
            /// The library's path, with the dynamic loader's message or the name of the missing symbol.
            pub(super) fn load(configured: Option<&Path>) -> Result<Self, (String, String)> {
                let path = match configured {
                    None => NAME.into(),
                    Some(path) if path.is_dir() => path.join(NAME),
                    Some(path) => path.to_owned(),
                };
                let failed = |detail| (path.display().to_string(), detail);
                let library = loader::open(&path).map_err(failed)?;
                Ok(Self {
                    $($name: {
                        let symbol = concat!("ibv_", stringify!($name));
                        // SAFETY: these are the arguments that the library's header declares; they are stable under
                        // symbol version 1.1, which the dynamic loader resolves by default.
                        *unsafe { library.get(symbol) }.map_err(|_| failed(format!("{symbol} is missing")))?
                    },)+
                    // SAFETY: these are the arguments that the library's header declares.
                    reg_mr_iova2: unsafe { library.get::<RegMrIova2>("ibv_reg_mr_iova2") }.ok().map(|found| *found),
                    _library: library,
                })
            }
        }
    };
}

functions! {
    get_device_list(*mut c_int) -> *mut *mut sys::ibv_device;
    free_device_list(*mut *mut sys::ibv_device) -> ();
    get_device_name(*mut sys::ibv_device) -> *const c_char;
    open_device(*mut sys::ibv_device) -> *mut sys::ibv_context;
    close_device(*mut sys::ibv_context) -> c_int;
    query_device(*mut sys::ibv_context, *mut sys::ibv_device_attr) -> c_int;
    get_async_event(*mut sys::ibv_context, *mut AsyncEvent) -> c_int;
    ack_async_event(*mut AsyncEvent) -> ();
    alloc_pd(*mut sys::ibv_context) -> *mut sys::ibv_pd;
    dealloc_pd(*mut sys::ibv_pd) -> c_int;
    reg_mr(*mut sys::ibv_pd, *mut c_void, usize, c_int) -> *mut sys::ibv_mr;
    dereg_mr(*mut sys::ibv_mr) -> c_int;
    create_comp_channel(*mut sys::ibv_context) -> *mut sys::ibv_comp_channel;
    destroy_comp_channel(*mut sys::ibv_comp_channel) -> c_int;
    create_cq(*mut sys::ibv_context, c_int, *mut c_void, *mut sys::ibv_comp_channel, c_int) -> *mut sys::ibv_cq;
    destroy_cq(*mut sys::ibv_cq) -> c_int;
    get_cq_event(*mut sys::ibv_comp_channel, *mut *mut sys::ibv_cq, *mut *mut c_void) -> c_int;
    ack_cq_events(*mut sys::ibv_cq, c_uint) -> ();
    create_qp(*mut sys::ibv_pd, *mut sys::ibv_qp_init_attr) -> *mut sys::ibv_qp;
    modify_qp(*mut sys::ibv_qp, *mut sys::ibv_qp_attr, c_int) -> c_int;
    destroy_qp(*mut sys::ibv_qp) -> c_int;
}

/// Queries all of a port's attributes, like the header's inline `___ibv_query_port`. The exported function fills only
/// part of the structure. The inline version in `rdma-sys` 0.3.0 treats the extended-context marker as 32 bits wide, so
/// on 64-bit hosts it always falls back to that function.
///
/// # Safety
/// `context` must be an open device of the library.
pub(super) unsafe fn query_port(context: *mut sys::ibv_context, port: u8) -> Result<sys::ibv_port_attr, c_int> {
    // SAFETY: a plain C structure, for which all zeros is valid.
    let mut attributes: sys::ibv_port_attr = unsafe { std::mem::zeroed() };
    // SAFETY: guaranteed by the caller.
    if unsafe { (*context).abi_compat } as usize != usize::MAX {
        return Err(libc::EOPNOTSUPP);
    }
    // SAFETY: a context with this `abi_compat` marker is the last field of a `verbs_context`.
    let table = unsafe { context.byte_sub(std::mem::offset_of!(sys::verbs_context, context)) };
    let table = table.cast::<sys::verbs_context>();
    let below = size_of::<sys::verbs_context>() - std::mem::offset_of!(sys::verbs_context, query_port);
    // SAFETY: `sz` is present in every version, because new fields are added at the start of the structure. It holds
    // the size of the structure in the loaded library.
    let known = unsafe { (*table).sz } >= below;
    // SAFETY: `known` shows that the field exists.
    let query = if known { unsafe { (*table).query_port } } else { None };
    let query = query.ok_or(libc::EOPNOTSUPP)?;
    // SAFETY: the device is open, and the structure's size is passed along.
    match unsafe { query(context, port, &raw mut attributes, size_of::<sys::ibv_port_attr>()) } {
        0 => Ok(attributes),
        code => Err(code),
    }
}
