//! What the tasks that watch this host's network share with the rest of the agent.

use std::sync::Arc;

use seam_cores::nics::Nic;
use tokio::sync::watch;

use super::state::KvNetwork;
use crate::actors::handles::Cores;
use crate::console::Console;
use crate::engine::HostedEngines;
use crate::traffic::state::TrafficState;

pub(crate) struct Handles {
    pub(crate) cores: Arc<Cores>,
    pub(crate) console: Arc<Console>,
    pub(crate) traffic: Arc<TrafficState>,
    pub(crate) hosted: Option<Arc<HostedEngines>>,
    /// This host's NICs at their last reading.
    pub(crate) nics: watch::Sender<Vec<Nic>>,
    pub(crate) kv_network: Arc<KvNetwork>,
}
