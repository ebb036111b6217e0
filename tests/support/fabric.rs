//! Scenarios shared by all agents whose bytes a library moves.

use std::time::Duration;

use rustix::process::Signal;
use seam_io::arena::Arena;
use seam_types::api::{TransferReport, TransferRequest, TransferResult};
use seam_types::model::{Extent, LeaseId};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::process::{Pace, Process, Setup, Site, request, until};

/// Agents measure time: two sites at once would disturb each other.
pub(crate) static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// The settings that differ between libraries.
pub(crate) struct Library<'a> {
    /// The largest transfer, which is a prefill host's whole arena. A decode host has capacity for two, because after a
    /// failed lease request it counts as used until its next report.
    pub(crate) large: u64,
    /// The number of blocks in a transfer that is interrupted. More blocks take more time but no more memory.
    pub(crate) blocks: u64,
    /// Returns a node's rail configuration, starting at the first rail's `backend` key.
    pub(crate) rail: &'a dyn Fn(&str) -> String,
    /// Further sections of the prefill host.
    pub(crate) more: &'a str,
    pub(crate) pace: Pace,
}

fn pattern(bytes: u64) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

/// The error of the first attempt.
pub(crate) fn first_error(report: &TransferReport) -> String {
    report.attempts[0].error.clone().unwrap_or_default()
}

pub(crate) async fn send_blocks(p0: &Process, lease: &LeaseId, blocks: Vec<Extent>) -> TransferReport {
    p0.client
        .post("/v1/transfers", &TransferRequest { lease: lease.clone(), blocks, chunk: None, checksum: None })
        .await
        .unwrap()
}

impl Library<'_> {
    /// All of a prefill host's arena.
    fn all(&self) -> Vec<Extent> {
        let bytes = self.large / self.blocks;
        (0..self.blocks).map(|at| Extent { offset: at * bytes, bytes }).collect()
    }

    fn arena(&self, site: &Site, node: &str) -> Arena {
        let bytes = if node.starts_with('d') { 2 * self.large } else { self.large };
        Arena::open(&site.path().join(format!("{node}.arena")), bytes).unwrap()
    }

    /// Decode hosts and a prefill host, all ready.
    pub(crate) async fn start(&self, site: &Site, hosts: &[&str], paths: usize) -> (Vec<Process>, Process) {
        let rails: Vec<String> = hosts.iter().map(|host| (self.rail)(host)).collect();
        let mut started = Vec::new();
        for (host, rail) in hosts.iter().zip(&rails) {
            let decode = Setup {
                arena_bytes: 2 * self.large,
                rail,
                first: started.is_empty(),
                pace: self.pace,
                ..Setup::DECODE
            };
            started.push(site.start(host, decode).await);
        }
        let rail = (self.rail)("p0");
        let prefill =
            Setup { arena_bytes: self.large, rail: &rail, pace: self.pace, more: self.more, ..Setup::PREFILL };
        let p0 = site.start("p0", prefill).await;
        p0.settled(paths).await;
        self.arena(site, "p0").write(0, &pattern(self.large)).unwrap();
        (started, p0)
    }

    /// Moves blocks of each count and size, and compares what has arrived.
    pub(crate) async fn scattered_blocks_arrive_as_they_were(&self, cases: &[(u64, u64)]) {
        let site = Site::new();
        let (_hosts, p0) = self.start(&site, &["d0", "d1"], 2).await;
        assert!(p0.log().contains("rail uses a transfer library"), "{}", p0.log());
        for &(count, bytes) in cases {
            let blocks: Vec<Extent> = (0..count).map(|at| Extent { offset: at * (bytes + 13) + 5, bytes }).collect();
            let lease = p0.granted(&request("batch", count * bytes)).await;
            let report = send_blocks(&p0, &lease.id, blocks.clone()).await;
            // After a failover, the bytes would be in another lease than the one that is compared below.
            let outcome = (report.result, report.attempts.len());
            assert_eq!(outcome, (TransferResult::Delivered, 1), "{count} of {bytes}: {report:?}");
            let source = pattern(self.large);
            let sent: Vec<u8> = blocks
                .iter()
                .flat_map(|block| &source[block.offset as usize..(block.offset + block.bytes) as usize])
                .copied()
                .collect();
            let hash = self.arena(&site, lease.id.node.as_str()).hash(&lease.extents, count * bytes).unwrap();
            assert_eq!(hash, *blake3::hash(&sent).as_bytes(), "{count} of {bytes}");
            p0.client.delete::<seam_types::api::Done>(&format!("/v1/leases/{}", lease.id)).await.unwrap();
        }
    }

    /// Stops the sender during a transfer, for so long that it must abandon the transfer.
    pub(crate) async fn a_paused_sender_does_not_resume_writing(&self) {
        let site = Site::new();
        let (_hosts, p0) = self.start(&site, &["d0", "d1"], 2).await;
        let granted = p0.granted(&request("batch", self.large)).await;
        let (lease, landing) = (granted.id, granted.extents[0].offset);
        let stop = async {
            self.bytes_land(&site, &lease, landing).await;
            p0.signal(Signal::STOP);
            tokio::time::sleep(Duration::from_secs(5)).await;
            p0.signal(Signal::CONT);
        };
        let blocks = self.all();
        let (report, ()) = tokio::join!(send_blocks(&p0, &lease, blocks), stop);
        assert_eq!(report.attempts[0].result, TransferResult::Failed, "{report:?}");
        let log = p0.log();
        assert!(log.contains("this host stalled"), "{log}");
        println!("stood still in flight: {}", first_error(&report));
    }

    async fn bytes_land(&self, site: &Site, lease: &LeaseId, landing: u64) {
        let (arena, sent) = (self.arena(site, lease.node.as_str()), pattern(1_000));
        until("bytes land", async || {
            let mut head = [0; 1_000];
            arena.read_into(landing, &mut head).unwrap();
            head[..] == sent[..]
        })
        .await;
    }

    /// Kills the receiver during a transfer, which must fail over. Prints the detection time.
    pub(crate) async fn a_transfer_whose_host_is_killed_fails_over(&self) {
        let site = Site::new();
        let (mut hosts, p0) = self.start(&site, &["d0", "d1"], 2).await;
        let granted = p0.granted(&request("batch", self.large)).await;
        let (lease, landing) = (granted.id, granted.extents[0].offset);
        let victim = usize::from(lease.node.as_str() == "d1");
        let began = Instant::now();
        let kill = async {
            self.bytes_land(&site, &lease, landing).await;
            let killed = began.elapsed();
            hosts[victim].kill();
            (killed, began.elapsed())
        };
        let blocks = self.all();
        let transfer = async { (send_blocks(&p0, &lease, blocks).await, began.elapsed()) };
        let ((report, reported), (killed, exited)) = tokio::join!(transfer, kill);
        assert_eq!((report.result, report.attempts.len()), (TransferResult::Delivered, 2), "{report:?}");
        assert_eq!(report.attempts[0].result, TransferResult::Failed);
        let second = Duration::from_secs_f64(report.attempts[1].elapsed_ms / 1000.0);
        // Assume that the second attempt started immediately and that the report came at its end.
        let failed = reported.saturating_sub(second);
        assert!(failed > killed, "failed after {failed:?}, killed after {killed:?}: {report:?}");
        // A queue pair outlives the signal until the kernel has closed the process's files, which is slow in an emulator.
        let known = failed.saturating_sub(exited).as_millis();
        println!("killed in flight: the attempt failed {known} ms later: {}", first_error(&report));
        let lease = report.lease.unwrap();
        let hash = self.arena(&site, lease.id.node.as_str()).hash(&lease.extents, self.large).unwrap();
        assert_eq!(hash, *blake3::hash(&pattern(self.large)).as_bytes());
    }
}
