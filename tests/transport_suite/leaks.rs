//! A leak test: after ten thousand transfers, the process must hold no more resources than after the warm-up. Run it by
//! name and alone, since it measures the whole process:
//! `cargo test --test transport_suite -- --ignored quic::ten_thousand`.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use seam_types::model::Extent;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::MIB;
use crate::world::{AMPLE, Node, World, extent, lease};

const TRANSFERS: u64 = 10_000;
/// Transfers before the baseline is taken: enough of every size for all buffers to have grown.
const WARM_UP: u64 = 2_000;
/// Short-lived senders that run after the main phase.
const SHORT_SENDERS: u64 = 5;
/// Transfers per short-lived sender.
const TRANSFERS_PER_SENDER: u64 = 100;
const AT_ONCE: u64 = 4;
const LARGEST_BYTES: u64 = 256 * 1024;
/// The heap that may stay in use: buffers for the largest transfer at both ends for each concurrent write, plus 1 MiB of
/// noise. A leak of 315 bytes per transfer exceeds it.
const SLACK_BYTES: u64 = 2 * AT_ONCE * LARGEST_BYTES + MIB;

/// Runs the tests one at a time, because each measures the whole process.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// The process's resource usage.
#[derive(Clone, Copy, Debug)]
struct Held {
    descriptors: usize,
    threads: usize,
    heap_bytes: u64,
    rss_bytes: u64,
}

/// The bytes that Rust code and C libraries have allocated and not freed.
#[cfg(target_env = "gnu")]
fn heap_bytes() -> u64 {
    // SAFETY: it takes no arguments, and locks each arena that it reads.
    let info = unsafe { libc::mallinfo() };
    u64::from(info.uordblks.cast_unsigned()) + u64::from(info.hblkhd.cast_unsigned())
}

#[cfg(not(target_env = "gnu"))]
fn heap_bytes() -> u64 {
    0
}

fn held() -> Held {
    let count = |path: &str| fs::read_dir(path).unwrap().count();
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let rss_bytes = line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1_024;
    Held { descriptors: count("/proc/self/fd"), threads: count("/proc/self/task"), heap_bytes: heap_bytes(), rss_bytes }
}

impl Held {
    /// Waits until the descriptor and thread counts are back at this baseline, since closing takes a moment. Returns
    /// the usage then.
    async fn wait_for_baseline(self, what: &str) -> Self {
        let until = Instant::now() + AMPLE;
        loop {
            let now = held();
            if now.descriptors <= self.descriptors && now.threads <= self.threads {
                println!("{what}: {self:?}, then {now:?}");
                return now;
            }
            assert!(Instant::now() < until, "{what}: {self:?}, then {now:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

pub(crate) async fn run(world: World) {
    let _alone = ONE_AT_A_TIME.lock().await;
    let mut rng = ChaCha8Rng::seed_from_u64(11);
    let d = world.node("d", AT_ONCE * LARGEST_BYTES);
    let mut next = 0;
    let mut some = |transfers: u64| {
        next += transfers;
        next - transfers..next
    };
    // The first sender triggers one-time initialisation.
    short_lived_sender(&world, &d, some(TRANSFERS_PER_SENDER), &mut rng).await;
    let before = held();

    let p = world.node("p", MIB);
    p.fill(1);
    transfers(&p, &d, some(WARM_UP), &mut rng).await;
    let warm = held();
    transfers(&p, &d, some(TRANSFERS), &mut rng).await;
    let after = warm.wait_for_baseline(&format!("{TRANSFERS} transfers")).await;
    assert!(after.heap_bytes <= warm.heap_bytes + SLACK_BYTES, "heap: {warm:?}, {after:?}");
    // The bound above finds leaks on the heap. This coarser one is for mappings, which the heap does not count.
    // It allows the slack once per thread, because each thread's allocator arena may keep freed buffers.
    assert!(after.rss_bytes <= warm.rss_bytes + SLACK_BYTES * after.threads as u64, "memory: {warm:?}, {after:?}");
    p.backend.close().await;
    drop(p);

    // Each of the allocator's pools may keep a sender's worth of memory, so check only descriptors and threads.
    for _ in 0..SHORT_SENDERS {
        short_lived_sender(&world, &d, some(TRANSFERS_PER_SENDER), &mut rng).await;
    }
    before.wait_for_baseline(&format!("{SHORT_SENDERS} senders")).await;
}

/// Starts a sender, runs its transfers, and closes it.
async fn short_lived_sender(world: &World, d: &Node, numbers: Range<u64>, rng: &mut ChaCha8Rng) {
    let p = world.node("p", MIB);
    p.fill(numbers.start);
    transfers(&p, d, numbers, rng).await;
    p.backend.close().await;
}

async fn transfers(p: &Node, d: &Node, numbers: Range<u64>, rng: &mut ChaCha8Rng) {
    for first in numbers.step_by(AT_ONCE as usize) {
        let writes: Vec<_> = (0..AT_ONCE).map(|at| (first + at, at, blocks(rng))).collect();
        let writes = writes.iter().map(|(number, at, blocks)| transfer(p, d, *number, *at, blocks));
        futures_util::future::join_all(writes).await;
    }
}

async fn transfer(p: &Node, d: &Node, number: u64, at: u64, blocks: &[Extent]) {
    let bytes = blocks.iter().map(|block| block.bytes).sum();
    let into = [extent(at * LARGEST_BYTES, bytes)];
    d.ledger.grant(lease(number), "p", &into);
    p.write(&d.peer, lease(number), blocks).await.unwrap();
    assert!(d.bytes(&into) == p.bytes(blocks), "transfer {number}");
    d.ledger.until(&lease(number), |granted| granted.quiet == 1).await;
    d.ledger.forget(&lease(number));
}

/// The blocks of a random transfer: up to 16, with a log-uniform total of 1 byte to `LARGEST_BYTES`.
fn blocks(rng: &mut ChaCha8Rng) -> Vec<Extent> {
    let most = 1 << rng.random_range(0..=LARGEST_BYTES.ilog2());
    let count = rng.random_range(1..=16_u64.min(most));
    let each = most / count;
    (0..count).map(|_| extent(rng.random_range(0..=MIB - each), each)).collect()
}
