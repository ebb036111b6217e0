//! Baselines for the transfer backends.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::ends::gb_per_s;

pub(crate) const NIXL: &str = "NIXL alone";
pub(crate) const UCX: &str = "ucx_perftest put";
pub(crate) const UCX_AT_ONCE: &str = "ucx_perftest put, 8 at once";
/// Puts in flight in the concurrent measurements.
pub(crate) const AT_ONCE: u64 = 8;
/// The writes of one size in a round, after a first one that warms up.
pub(crate) const TIMES: usize = 5;

/// The one-minute load average.
pub(crate) fn load() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap();
    text.split(' ').next().unwrap().parse().unwrap()
}

/// The location of the NIXL wheel's libraries, if configured.
pub(crate) fn nixl_library() -> Option<PathBuf> {
    std::env::var_os("SEAM_NIXL_LIBRARY").map(Into::into)
}

/// One round of the baselines that need no library.
pub(crate) fn round(bytes: u64) -> Vec<(&'static str, f64)> {
    let payload = vec![7; usize::try_from(bytes).unwrap()];
    let mut sink = vec![1; payload.len()];
    let begun = Instant::now();
    sink.copy_from_slice(&payload);
    std::hint::black_box(&mut sink);
    let copy = gb_per_s(bytes, begun.elapsed());
    let begun = Instant::now();
    std::hint::black_box(blake3::hash(&payload));
    let hash = gb_per_s(bytes, begun.elapsed());
    vec![("memcpy", copy), ("BLAKE3, one thread", hash), ("AES-128-GCM, one thread", cipher(&mut sink))]
}

/// Encrypts in packets of the size that QUIC uses on loopback.
fn cipher(bytes: &mut [u8]) -> f64 {
    let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[7; 16]).unwrap());
    let begun = Instant::now();
    for packet in bytes.chunks_mut(65_000) {
        let tag = key.seal_in_place_separate_tag(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), packet);
        std::hint::black_box(&tag.unwrap());
    }
    gb_per_s(bytes.len() as u64, begun.elapsed())
}

/// One round of each bare library, for every size.
pub(crate) fn libraries(sizes: &[u64]) -> Vec<(&'static str, u64, f64)> {
    let mut found = Vec::new();
    if cfg!(feature = "nixl")
        && let Some(site) = nixl_library().and_then(|path| path.parent().map(PathBuf::from))
    {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/testbed/bench/bare/nixl.py");
        let sizes = sizes.iter().map(u64::to_string);
        // The plugins of Debian's libibverbs crash the process on exit.
        let run = Command::new("python3")
            .arg(script)
            .arg(site)
            .arg(TIMES.to_string())
            .args(sizes)
            .env("UCX_MODULES", "^ib")
            .output();
        let run = run.unwrap();
        assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
        for line in String::from_utf8_lossy(&run.stdout).lines() {
            let (bytes, gb_per_s) = line.split_once(' ').unwrap();
            found.push((NIXL, bytes.parse().unwrap(), gb_per_s.parse().unwrap()));
        }
    }
    for (name, at_once) in [(UCX, 1), (UCX_AT_ONCE, AT_ONCE)] {
        found.extend(sizes.iter().filter_map(|bytes| Some((name, *bytes, perftest(*bytes, at_once)?))));
    }
    found
}

/// A server that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        // Fails only if the server has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// How many puts of a size are made in a row.
pub(crate) fn puts(bytes: u64) -> u64 {
    (128 * 1024 * 1024 / bytes).clamp(8, 1_000) / AT_ONCE * AT_ONCE
}

/// Measures `ucx_perftest` puts of one size in GB/s, with `at_once` in flight. Returns `None` if it is not installed.
fn perftest(bytes: u64, at_once: u64) -> Option<f64> {
    let port = TcpListener::bind("127.0.0.1:0").ok()?.local_addr().ok()?.port().to_string();
    let start = |more: &[&str]| {
        let mut command = Command::new("ucx_perftest");
        command.args(["-p", &port]).args(more).stdout(Stdio::piped()).stderr(Stdio::null());
        command.spawn()
    };
    let _server = Server(start(&[]).ok()?);
    let (size, times, at_once) = (bytes.to_string(), puts(bytes).to_string(), at_once.to_string());
    let until = Instant::now() + Duration::from_secs(10);
    // The server does not report when it is listening, so retry.
    while Instant::now() < until {
        let client = ["-t", "ucp_put_bw", "-s", &size, "-n", &times, "-w", "2", "-O", &at_once, "-f", "127.0.0.1"];
        let run = start(&client).unwrap().wait_with_output().unwrap();
        if run.status.success() {
            let text = String::from_utf8_lossy(&run.stdout).into_owned();
            let last = text.lines().rfind(|line| line.split_whitespace().all(|word| word.parse::<f64>().is_ok()))?;
            // Iterations, three latencies, then the bandwidth on average and overall, in MB (of 2^20) a second.
            let numbers: Vec<f64> = last.split_whitespace().filter_map(|word| word.parse().ok()).collect();
            return numbers.get(5).map(|mb| mb * 1024.0 * 1024.0 / 1e9);
        }
    }
    None
}
