//! Replays a router's recorded inputs, and compares each decision with the recorded one.

use std::path::PathBuf;

use seam_journal::routing::{RoutingEntry, Snapshot};
use seam_router::{Decision, Input, Output, Router};
use seam_types::model::{Generation, NodeName};
use serde::Serialize;

use super::logs::{FileReport, LogFile, RoutingLogs};
use super::playback::step;

/// The result of [`verify`].
#[derive(Clone, Debug, Serialize)]
pub struct Verification {
    /// The result for each incarnation of each gateway.
    pub gateways: Vec<GatewayReport>,
    /// The result of reading each log file.
    pub files: Vec<FileReport>,
}

/// The replay of one incarnation of a gateway.
#[derive(Clone, Debug, Serialize)]
pub struct GatewayReport {
    /// The gateway.
    pub node: NodeName,
    /// The incarnation.
    pub generation: Generation,
    /// The build that wrote the log.
    pub build: String,
    /// The number of client requests that began within the log.
    pub requests: u64,
    /// The number of recorded router outputs. A request has one output for each of its legs.
    pub decisions: u64,
    /// The number of decision records that the replayed steps produced. These are the records that `seamctl decisions`
    /// lists.
    pub path_decisions: u64,
    /// The number of recorded steps.
    pub steps: u64,
    /// The number of steps whose replay matched the recording. After a difference, the rest of that file is not
    /// replayed.
    pub verified: u64,
    /// The entries that the gateway dropped instead of recording them.
    pub lost: u64,
    /// The first difference in each file that has one.
    pub differences: Vec<Difference>,
}

/// A step that the replay decided differently.
#[derive(Clone, Debug, Serialize)]
pub struct Difference {
    /// The file.
    pub file: PathBuf,
    /// The byte offset of the pack (a batch of entries) that contains the step.
    pub at: u64,
    /// The step's time, in milliseconds since the Unix epoch.
    pub ts: u64,
    /// The decision that the gateway recorded.
    pub recorded: Option<Decision>,
    /// The decision that the replay made.
    pub replayed: Option<Decision>,
}

impl Verification {
    /// The number of differences in logs that this build wrote. Differences in another build's logs are not errors,
    /// because that build may have different rules.
    #[must_use]
    pub fn errors(&self) -> usize {
        self.gateways.iter().filter(|it| it.build == seam_journal::BUILD).map(|it| it.differences.len()).sum()
    }
}

impl GatewayReport {
    fn new(LogFile { header, .. }: LogFile<'_>) -> Self {
        Self {
            node: header.node.clone(),
            generation: header.generation,
            build: header.build.clone(),
            requests: 0,
            decisions: 0,
            path_decisions: 0,
            steps: 0,
            verified: 0,
            lost: 0,
            differences: Vec::new(),
        }
    }
}

/// Replays every file from its snapshot.
#[must_use]
pub fn verify(logs: &RoutingLogs) -> Verification {
    let mut gateways = Vec::<GatewayReport>::new();
    let mut router = None::<Box<Router>>;
    let files = logs.read(|file, entry| {
        if gateways.last().is_none_or(|it| it.node != file.header.node || it.generation != file.header.generation) {
            gateways.push(GatewayReport::new(file));
        }
        let Some(report) = gateways.last_mut() else { return };
        match entry {
            // Another build's snapshot would restore only an empty router. Keep the replayed state instead, which is
            // closer to the recorded one.
            RoutingEntry::Snapshot { router: Snapshot::Foreign(_), lost: 0, .. }
                if file.follows_previous && router.is_some() => {}
            RoutingEntry::Snapshot { router: snapshot, config, lost } => {
                router = Some(snapshot.into_router(config));
                report.lost = report.lost.saturating_add(lost);
            }
            RoutingEntry::Step { now, input, decision: recorded } => {
                report.steps += 1;
                report.requests += u64::from(matches!(input, Input::Begin { .. }));
                report.decisions += u64::from(recorded.is_some());
                let Some(running) = &mut router else { return };
                let output = step(running, now, input);
                if let Some(Output::Routed(_, trace)) = &output {
                    report.path_decisions += trace.choices.len() as u64;
                }
                let replayed = output.as_ref().and_then(Decision::of);
                if replayed == recorded {
                    report.verified += 1;
                } else {
                    let at = file.at;
                    let ts = now.wall_ms;
                    let file = file.path.to_owned();
                    report.differences.push(Difference { file, at, ts, recorded, replayed });
                    router = None;
                }
            }
            RoutingEntry::Response { .. } | RoutingEntry::Request { .. } | RoutingEntry::Event { .. } => {}
        }
    });
    Verification { gateways, files }
}
