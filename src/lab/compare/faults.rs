//! The fault schedule of a run: the ground truth of when and where each fault occurs.

use std::ops::Range;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use seam_config::plan::FaultName;
use seam_sim::Fault;
use seam_types::model::Blame;

use super::case::Case;

/// The time of the first request: late enough for the agents to have joined the mesh and probed their paths.
const FIRST_REQUEST_MS: f64 = 5_000.0;
const SILENCE_MS: f64 = 30_000.0;
const FLAP_MS: Range<f64> = 5_000.0..60_000.0;
/// The timing of load bursts, as three values in milliseconds. The first is the interval between two bursts. The second
/// is how long a burst's background load lasts. The third is how long after the start of a burst its extra requests
/// arrive.
const BURST_MS: (f64, f64, f64) = (15_000.0, 500.0, 10.0);

/// A path, as indexes of its prefill host, decode host and rail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub(super) prefill: usize,
    pub(super) decode: usize,
    pub(super) rail: usize,
}

/// An injected fault. Prefill hosts and decode hosts are each indexed from 0. In the NIC and rail faults, the `f64` is
/// the fraction of the bandwidth that remains.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Injection {
    Path(Route, Fault),
    PathsTo(usize, Fault),
    DecodeNics(usize, f64),
    PrefillNics(usize, f64),
    Rail(usize, f64),
    SlowEngine(usize, f64),
    Drains(usize),
    Down(usize),
    NoHeadroom,
    NoProbes,
    /// `Island(p, d)` partitions the first `p` prefill hosts and the first `d` decode hosts from the rest.
    Island(usize, usize),
    /// Background load takes every free session but one.
    BackgroundLoad,
}

impl Injection {
    /// Whether the fault affects a path or its destination host.
    pub(super) fn touches(self, route: Route) -> bool {
        match self {
            Self::Path(faulty, _) => faulty == route,
            Self::PathsTo(host, _) | Self::DecodeNics(host, _) | Self::SlowEngine(host, _) | Self::Down(host) => {
                host == route.decode
            }
            Self::PrefillNics(host, _) => host == route.prefill,
            Self::Rail(rail, _) => rail == route.rail,
            Self::Island(prefill, decode) => (route.prefill < prefill) != (route.decode < decode),
            Self::Drains(_) | Self::NoHeadroom | Self::NoProbes | Self::BackgroundLoad => false,
        }
    }

    /// The part of a path that is really at fault: its source, its destination, or the network between them.
    pub(super) fn blame(self) -> Blame {
        match self {
            Self::PathsTo(..) | Self::DecodeNics(..) | Self::SlowEngine(..) | Self::Down(_) => Blame::Destination,
            Self::PrefillNics(..) => Blame::Source,
            _ => Blame::Between,
        }
    }
}

/// The schedule of one run, in milliseconds since it began.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    /// The period in which requests arrive.
    pub(super) requests: Range<f64>,
    /// The fault period. Only requests whose KV becomes ready in it are measured.
    pub(super) fault: Range<f64>,
    pub(super) injections: Vec<(Range<f64>, Injection)>,
}

impl Schedule {
    pub(super) fn draw(case: &Case<'_>, rng: &mut ChaCha8Rng) -> Self {
        let fleet = case.fleet();
        let time = case.plan.time;
        let begin = FIRST_REQUEST_MS + time.before.as_millis() as f64;
        let lasts = time.fault.as_millis() as f64;
        let end = begin + if case.fault == FaultName::Silence { lasts.min(SILENCE_MS) } else { lasts };
        let [prefill, decode, rail] =
            [fleet.prefill, fleet.decode, fleet.rails].map(|count| rng.random_range(0..count as u64) as usize);
        let throughout =
            |injections: &[Injection]| injections.iter().map(|&injection| (begin..end, injection)).collect();
        let on_a_path = |fault| throughout(&[Injection::Path(Route { prefill, decode, rail }, fault)]);
        let narrow = Injection::DecodeNics(decode, 0.2);
        let slow = Injection::SlowEngine((decode + 1) % fleet.decode, 3.0);
        let injections = match case.fault {
            FaultName::None => Vec::new(),
            FaultName::Jitter => on_a_path(Fault::Jitter { base_ms: 10.0 }),
            FaultName::SlowPath => on_a_path(Fault::Collapse { bandwidth_gbps: case.link_gbps / 10.0 }),
            FaultName::Drops => on_a_path(Fault::Lossy { share: 0.02 }),
            FaultName::DecodeNic => throughout(&[narrow]),
            FaultName::SlowEngine => throughout(&[slow]),
            FaultName::TwoFaults => throughout(&[narrow, slow]),
            FaultName::PrefillNic => throughout(&[Injection::PrefillNics(prefill, 0.2)]),
            FaultName::Stuck => throughout(&[Injection::PathsTo(decode, Fault::Stall { from_bytes: 1 << 20 })]),
            FaultName::DeadRail => throughout(&[Injection::Rail(rail, 0.02)]),
            FaultName::StaleHeadroom => throughout(&[Injection::NoHeadroom]),
            FaultName::Silence => throughout(&[Injection::NoHeadroom, Injection::NoProbes]),
            FaultName::Partition => throughout(&[Injection::Island(fleet.prefill / 4, (fleet.decode / 4).max(1))]),
            FaultName::RollingRestart => {
                let third = |count: usize| begin + lasts * count as f64 / (3 * fleet.decode) as f64;
                let restart = |host| {
                    let [drains, dies, starts] = [0, 2, 3].map(|step| third(3 * host + step));
                    [(drains..dies, Injection::Drains(host)), (dies..starts, Injection::Down(host))]
                };
                (0..fleet.decode).flat_map(restart).collect()
            }
            FaultName::Flapping => intermittent(begin..end, Injection::DecodeNics(decode, 0.1), || {
                (rng.random_range(FLAP_MS), rng.random_range(FLAP_MS))
            }),
            FaultName::Burst => {
                intermittent(begin..end, Injection::BackgroundLoad, || (BURST_MS.1, BURST_MS.0 - BURST_MS.1))
            }
        };
        Self { requests: FIRST_REQUEST_MS..end + time.after.as_millis() as f64, fault: begin..end, injections }
    }

    /// The times at which every prefill host gets one extra request.
    pub(super) fn bursts_ms(&self) -> impl Iterator<Item = f64> {
        self.injections
            .iter()
            .filter(|(_, injection)| *injection == Injection::BackgroundLoad)
            .map(|(when, _)| when.start + BURST_MS.2)
    }

    /// Returns the index and kind of the latest fault that affects `route` at `at_ms`. A fault still counts for
    /// `grace_ms` after it has ended.
    pub(super) fn active_on(&self, route: Route, at_ms: f64, grace_ms: f64) -> Option<(usize, Injection)> {
        let injections = self.injections.iter().enumerate();
        let present = injections.filter(|(_, (when, _))| (when.start..when.end + grace_ms).contains(&at_ms));
        present.map(|(number, (_, injection))| (number, *injection)).rfind(|(_, injection)| injection.touches(route))
    }
}

fn intermittent(
    mut rest: Range<f64>,
    injection: Injection,
    mut on_and_off_ms: impl FnMut() -> (f64, f64),
) -> Vec<(Range<f64>, Injection)> {
    let mut injections = Vec::new();
    while !rest.is_empty() {
        let (on_ms, off_ms) = on_and_off_ms();
        injections.push((rest.start..rest.end.min(rest.start + on_ms), injection));
        rest.start += on_ms + off_ms;
    }
    injections
}
