//! Agent processes on loopback that transfer over NIXL or UCX. The libraries come from `SEAM_NIXL_LIBRARY` and
//! `SEAM_UCX_LIBRARY`, or from the system. Tests are skipped if one is missing; `testbed/fabrics/nixl/run` and
//! `testbed/fabrics/ucx/run` install them.
#![cfg(any(feature = "nixl", feature = "ucx"))]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test fails by panicking")]

#[allow(dead_code, reason = "each crate uses a part of the shared support")]
mod support {
    pub(crate) mod common;
    pub(crate) mod fabric;
    pub(crate) mod ports;
    pub(crate) mod process;
}

use std::path::{Path, PathBuf};

use seam_types::api::{PathLine, TransferResult};
use seam_types::model::Extent;

use rustix::process::Signal;
use support::fabric::{Library, ONE_AT_A_TIME, first_error, send_blocks};
use support::process::{Pace, Setup, Site, request, until};

/// A library that moves bytes.
#[derive(Clone, Copy)]
struct Mover {
    backend: &'static str,
    /// The environment variable that names its file or directory.
    variable: &'static str,
    file: &'static str,
    /// Locates the library.
    find: fn(Option<&Path>) -> Result<PathBuf, String>,
}

#[cfg(feature = "nixl")]
const NIXL: Mover = Mover {
    backend: "nixl",
    variable: "SEAM_NIXL_LIBRARY",
    file: "libnixl_capi.so",
    find: |named| seam_io::transport::nixl::find(named).map(|found| found.path).map_err(|error| error.to_string()),
};

#[cfg(feature = "ucx")]
const UCX: Mover = Mover {
    backend: "ucx",
    variable: "SEAM_UCX_LIBRARY",
    file: "libucp.so.0",
    find: |named| seam_io::transport::ucx::find(named).map(|found| found.path).map_err(|error| error.to_string()),
};

impl Mover {
    /// A rail over the library that the environment names, or that is installed.
    fn rail(self) -> Option<String> {
        let named = std::env::var_os(self.variable).map(PathBuf::from);
        let found = (self.find)(named.as_deref());
        assert!(named.is_none() || found.is_ok(), "{}: {found:?}", self.variable);
        found.inspect_err(|error| println!("skipped: {error}")).ok().map(|path| self.rail_with(&path))
    }

    /// A rail over the library that another variable names.
    fn rail_named(self, variable: &str) -> Option<String> {
        let named = std::env::var_os(variable).map(PathBuf::from);
        if named.is_none() {
            println!("skipped: {variable} is not set");
        }
        named.map(|named| self.rail_with(&(self.find)(Some(&named)).unwrap()))
    }

    fn rail_with(self, library: &Path) -> String {
        let backend = self.backend;
        // Leave a bare file name to the dynamic loader.
        let library = match library.is_absolute() {
            true => format!("library = \"{}\"", library.display()),
            false => String::new(),
        };
        format!("backend = \"{backend}\"\n[rails.{backend}]\n{library}")
    }
}

macro_rules! of {
    ($($feature:literal $module:ident $mover:ident;)+) => {
        $(#[cfg(feature = $feature)]
        mod $module {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn scattered_blocks_of_every_size_arrive_as_they_were() {
                super::scattered_blocks_of_every_size_arrive_as_they_were(super::$mover).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn a_transfer_whose_host_is_killed_fails_over() {
                super::a_transfer_whose_host_is_killed_fails_over(super::$mover).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn a_sender_paused_mid_transfer_does_not_resume_writing() {
                super::a_sender_paused_mid_transfer_does_not_resume_writing(super::$mover).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn a_host_without_the_library_logs_it_and_uses_its_other_rails() {
                super::a_host_without_the_library_logs_it_and_uses_its_other_rails(super::$mover).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn a_host_reloads_its_config_and_shuts_down_cleanly() {
                super::a_host_reloads_its_config_and_shuts_down_cleanly(super::$mover).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn libraries_that_may_not_understand_each_other_come_to_an_end_within_the_deadline() {
                super::libraries_that_may_not_understand_each_other_come_to_an_end_within_the_deadline(super::$mover)
                    .await;
            }
        })+
    };
}

of! {
    "nixl" nixl NIXL;
    "ucx" ucx UCX;
}

/// Runs a scenario that is the same for every library.
async fn with(mover: Mover, act: impl AsyncFnOnce(Library<'_>)) {
    let _alone = ONE_AT_A_TIME.lock().await;
    let Some(rail) = mover.rail() else { return };
    let more = "[transfer]\nbudget = \"40s\"\n";
    act(Library { large: 24 << 20, blocks: 1 << 14, rail: &|_| rail.clone(), more, pace: Pace::DEFAULT }).await;
}

async fn scattered_blocks_of_every_size_arrive_as_they_were(mover: Mover) {
    let cases = [(1, 1), (3, 4_097), (1_000, 1_001), (32, 512 * 1024), (1, 20 << 20)];
    with(mover, async |kit| kit.scattered_blocks_arrive_as_they_were(&cases).await).await;
}

async fn a_transfer_whose_host_is_killed_fails_over(mover: Mover) {
    with(mover, async |kit| kit.a_transfer_whose_host_is_killed_fails_over().await).await;
}

async fn a_sender_paused_mid_transfer_does_not_resume_writing(mover: Mover) {
    with(mover, async |kit| kit.a_paused_sender_does_not_resume_writing().await).await;
}

/// The libraries install their own signal handlers and exit hooks.
async fn a_host_reloads_its_config_and_shuts_down_cleanly(mover: Mover) {
    let _alone = ONE_AT_A_TIME.lock().await;
    let Some(rail) = mover.rail() else { return };
    let site = Site::new();
    // Load all UCX modules, even if the test environment disables some.
    let all = [("UCX_MODULES", "all")];
    let mut d0 = site.start_with("d0", Setup { rail: &rail, ..Setup::DECODE }, &all).await;
    assert!(d0.log().contains("rail uses a transfer library"), "{}", d0.log());
    d0.rewrite("max_sessions = 4", "max_sessions = 9");
    d0.signal(Signal::HUP);
    until("the config is reloaded", async || d0.status().await.config_reloads == 1).await;
    d0.signal(Signal::TERM);
    let status = d0.wait_for_exit().await;
    assert!(status.success(), "{status}: {}", d0.log());
}

async fn a_host_without_the_library_logs_it_and_uses_its_other_rails(mover: Mover) {
    let _alone = ONE_AT_A_TIME.lock().await;
    let site = Site::new();
    let nowhere = mover.rail_with(&Path::new("/nowhere").join(mover.file));
    let both = format!("{nowhere}\n[[rails]]\nname = \"r1\"\nbackend = \"quic\"\nbind = \"127.0.0.1:0\"");
    let d0 = site.start("d0", Setup { rail: &both, ..Setup::DECODE }).await;
    let p0 = site.start("p0", Setup { rail: &both, ..Setup::PREFILL }).await;
    p0.settled(1).await;
    for agent in [&d0, &p0] {
        assert!(agent.log().contains(&format!("no {} in /nowhere;", mover.file)), "{}", agent.log());
    }
    let lease = p0.leased(&request("batch", 70_000)).await;
    let report = send_blocks(&p0, &lease, vec![Extent { offset: 0, bytes: 70_000 }]).await;
    assert_eq!(report.result, TransferResult::Delivered, "{report:?}");
    assert_eq!(report.attempts[0].path.rail.as_str(), "r1");

    // Without another rail, the agent exits.
    let mut alone = site.spawn("p1", Setup { rail: &nowhere, ..Setup::PREFILL }, &[]);
    assert!(!alone.wait_for_exit().await.success());
    assert!(alone.log().contains("rails.r0.backend"), "{}", alone.log());
}

async fn libraries_that_may_not_understand_each_other_come_to_an_end_within_the_deadline(mover: Mover) {
    let _alone = ONE_AT_A_TIME.lock().await;
    let other = mover.variable.replace("_LIBRARY", "_OLD_LIBRARY");
    let (Some(new), Some(old)) = (mover.rail(), mover.rail_named(&other)) else { return };
    let site = Site::new();
    let d0 = site.start("d0", Setup { rail: &old, ..Setup::DECODE }).await;
    let p0 = site.start("p0", Setup { rail: &new, ..Setup::PREFILL }).await;
    let mut line = None;
    until("the path has five samples", async || {
        let lines: Vec<PathLine> = p0.client.get("/v1/paths").await.unwrap();
        line = lines.into_iter().find(|line| line.health.sample_count >= 5);
        line.is_some()
    })
    .await;
    // Whatever the outcome, the mismatch is logged exactly once.
    let log = p0.log();
    let warning = "the peer's transfer library has a different version";
    assert_eq!(log.matches(warning).count(), 1, "{log}");
    assert!(log.contains(&format!("this side's {} is ", mover.backend.to_uppercase())), "{log}");
    // Either the versions interoperate, or the failure is detected and explained; nothing hangs.
    let line = line.unwrap();
    println!("{} to {}: {:?}", new, old, line.health);
    match p0.route(&request("batch", 70_000)).await.unwrap().lease {
        Some(lease) => {
            let report = send_blocks(&p0, &lease.id, vec![Extent { offset: 0, bytes: 70_000 }]).await;
            assert!(
                report.result == TransferResult::Delivered || first_error(&report).contains("the peer's"),
                "{report:?}"
            );
        }
        None => assert!(!line.health.state.carries(), "{line:?}"),
    }
    drop(d0);
}
