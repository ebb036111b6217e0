//! The memory allocator, and the thread that returns its free pages to the kernel.
//!
//! The program uses mimalloc. The libc allocator takes a sixth of a request's time, and keeps returning transfer buffers
//! to the kernel only to allocate them again.
//!
//! By default, mimalloc cleans up during whichever allocation comes next, when the thread may hold the router's lock.
//! After a peak, returning free pages takes up to 200 ms, so a background thread does it. Collecting the blocks that
//! other threads have freed takes over 10 ms, so each worker does it while it is idle.

use std::cell::Cell;
use std::ffi::c_long;
use std::hint::black_box;
use std::time::{Duration, Instant};
use std::{io, thread};

use mimalloc::sys::{mi_option_generic_collect, mi_option_purge_delay, mi_option_set_default};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How often free pages are returned. A busy gateway needs most of them again, and then pays a page fault for each.
const PURGE_INTERVAL: Duration = Duration::from_secs(3);
/// How long a page must have been free before any other thread returns it.
const FALLBACK_DELAY_MS: c_long = 60_000;
/// How often a worker collects the blocks that other threads have freed.
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);
/// A thread that is never idle still collects after this many allocations on mimalloc's slow path. This is the
/// option's maximum.
const FALLBACK_ALLOCATIONS: c_long = 1_000_000;

thread_local! {
    static COLLECTED_AT: Cell<Instant> = Cell::new(Instant::now());
}

/// Collects this thread's freed blocks, if that is due. A worker calls it when it has no work, and so holds no lock.
pub(crate) fn collect_if_due() {
    if COLLECTED_AT.get().elapsed() >= COLLECT_INTERVAL {
        mimalloc::collect(false);
        COLLECTED_AT.set(Instant::now());
    }
}

/// Defers mimalloc's own clean-up, and starts the thread that returns free pages. Must be called while the process has
/// one thread.
pub(crate) fn purge_in_background() -> io::Result<()> {
    // SAFETY: mimalloc's options are not synchronised, but no other thread exists yet.
    unsafe {
        mi_option_set_default(mi_option_purge_delay, FALLBACK_DELAY_MS);
        mi_option_set_default(mi_option_generic_collect, FALLBACK_ALLOCATIONS);
    }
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
