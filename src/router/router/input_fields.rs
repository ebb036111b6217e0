//! Access to the fields of a router input that recording and replay need. Each `match` here lists every variant, so
//! that a new input cannot bring a hash into the journal unnoticed.

use super::Input;
use crate::lifecycle::StepResult;
use crate::request::RequestProfile;

impl Input {
    /// Replaces each hash that was derived from what a client sent: prompts, keys, sessions and ids.
    pub fn map_hashes(&mut self, map: impl Fn(u64) -> u64) {
        match self {
            Self::Begin { demand, .. } | Self::Continue { demand, .. } => {
                let RequestProfile { blocks, fingerprint, client, session, previous_response, .. } = demand;
                *blocks = blocks.iter().copied().map(&map).collect();
                for hash in [fingerprint, client].into_iter().chain(session).chain(previous_response) {
                    *hash = map(*hash);
                }
            }
            Self::Stored(_, hash) => *hash = map(*hash),
            Self::Peer(_, update) => update.map_hashes(map),
            Self::PeerPrefixes(.., blocks) => blocks.iter_mut().for_each(|(hash, _)| *hash = map(*hash)),
            Self::Result(
                _,
                StepResult::Placed(_)
                | StepResult::Prefilled(_)
                | StepResult::PrefillFailed(_)
                | StepResult::Failed(_)
                | StepResult::LeaseRefused(_)
                | StepResult::Sliced(_)
                | StepResult::Waited,
            )
            | Self::Tick
            | Self::Configure(..)
            | Self::RequestLimit(_)
            | Self::Stop
            | Self::Status(_)
            | Self::EngineRemoved(_)
            | Self::StatusOfRemoved(..)
            | Self::AgentGone(_)
            | Self::AgentLeft(_)
            | Self::SlowAgent(_)
            | Self::Restrictions(_)
            | Self::StoredNotes(_)
            | Self::Objections(..)
            | Self::Proof(..)
            | Self::ProcessFound(..)
            | Self::DecodeHosts(_)
            | Self::UnreadyPods(_)
            | Self::PodGone(_)
            | Self::CacheFlushed(_)
            | Self::ConfiguredModels(_)
            | Self::MemberModels(_)
            | Self::Checked { .. }
            | Self::CheckNow { .. }
            | Self::TokenTime(..)
            | Self::Blamed(_)
            | Self::Unreachable(_)
            | Self::KeyRejected(_)
            | Self::Test(..)
            | Self::Paused(_)
            | Self::PrefillDone(_)
            | Self::Invalid(_)
            | Self::FirstByte(_)
            | Self::Usage(..)
            | Self::SlicesFound(..)
            | Self::Generated(..)
            | Self::Garbled(_)
            | Self::Broken(..)
            | Self::Review(..)
            | Self::Copy { .. }
            | Self::Hedge { .. }
            | Self::Overdue(_)
            | Self::TransferTime(..)
            | Self::LegAbandoned { .. }
            | Self::LegEnded(..)
            | Self::AbandonMove(_)
            | Self::Evacuate(_)
            | Self::End(_)
            | Self::Cancel(_) => {}
        }
    }

    /// The request that the input is about; `None` if it is about the fleet.
    pub fn request(&self) -> Option<u64> {
        match self {
            Self::Begin { request, .. }
            | Self::Continue { request, .. }
            | Self::Copy { request, .. }
            | Self::Hedge { request, .. }
            | Self::LegAbandoned { request, .. }
            | Self::Overdue(request)
            | Self::TransferTime(request, _)
            | Self::Result(request, _)
            | Self::Objections(request, _)
            | Self::PrefillDone(request)
            | Self::Invalid(request)
            | Self::FirstByte(request)
            | Self::Usage(request, _)
            | Self::SlicesFound(request, _)
            | Self::Generated(request, _)
            | Self::Stored(request, _)
            | Self::Garbled(request)
            | Self::Broken(request, _)
            | Self::Review(request, _)
            | Self::AbandonMove(request)
            | Self::End(request)
            | Self::Cancel(request) => Some(*request),
            Self::Tick
            | Self::Configure(..)
            | Self::RequestLimit(_)
            | Self::Stop
            | Self::Status(_)
            | Self::EngineRemoved(_)
            | Self::StatusOfRemoved(..)
            | Self::AgentGone(_)
            | Self::AgentLeft(_)
            | Self::SlowAgent(_)
            | Self::Restrictions(_)
            | Self::StoredNotes(_)
            | Self::Proof(..)
            | Self::ProcessFound(..)
            | Self::DecodeHosts(_)
            | Self::UnreadyPods(_)
            | Self::PodGone(_)
            | Self::CacheFlushed(_)
            | Self::ConfiguredModels(_)
            | Self::MemberModels(_)
            | Self::Checked { .. }
            | Self::CheckNow { .. }
            | Self::TokenTime(..)
            | Self::Blamed(_)
            | Self::Unreachable(_)
            | Self::KeyRejected(_)
            | Self::Peer(..)
            | Self::PeerPrefixes(..)
            | Self::Test(..)
            | Self::Paused(_)
            | Self::LegEnded(..)
            | Self::Evacuate(_) => None,
        }
    }
}
