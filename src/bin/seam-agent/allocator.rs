//! The memory allocator, and the thread that returns its free pages to the kernel.
//!
//! The program uses mimalloc. The libc allocator takes a sixth of a request's time, and keeps returning transfer buffers
//! to the kernel only to allocate them again.
//!
//! By default, mimalloc returns all free pages on whichever thread next frees or allocates a page. After a peak that
//! takes up to 200 ms, during which the thread may hold the router's lock.

use std::ffi::c_long;
use std::hint::black_box;
use std::time::Duration;
use std::{io, thread};

use mimalloc::sys::{mi_option_purge_delay, mi_option_set_default};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How often free pages are returned. A busy gateway needs most of them again, and then pays a page fault for each.
const PURGE_INTERVAL: Duration = Duration::from_secs(3);
/// How long a page must have been free before any other thread returns it.
const FALLBACK_DELAY_MS: c_long = 60_000;

/// Starts the thread that returns free pages. Must be called while the process has one thread.
pub(crate) fn purge_in_background() -> io::Result<()> {
    // SAFETY: mimalloc's options are not synchronised, but no other thread exists yet.
    unsafe { mi_option_set_default(mi_option_purge_delay, FALLBACK_DELAY_MS) };
    thread::Builder::new().name("seam-purge".to_owned()).spawn(|| {
        // `collect` does nothing on a thread that has never allocated.
        drop(black_box(Box::new(0_u8)));
        loop {
            thread::sleep(PURGE_INTERVAL);
            mimalloc::collect(true);
        }
    })?;
    Ok(())
}
