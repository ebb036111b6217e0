//! The list of an agent's parts. Only the code that wires them up or reports on all of them uses this list: startup,
//! reload, the service and the gauges. Each part gets only the handles that it needs.

use std::sync::{Arc, OnceLock};

use seam_cores::nics::Nic;
use seam_findings::found::Found;
use tokio::sync::watch;

use crate::actors::handles::Cores;
use crate::actors::ledger::Inbound;
use crate::console::Console;
use crate::engine::drain::DrainTimers;
use crate::engine::{DirectEngines, HostedEngines};
use crate::gateway::{GatewayHandle, Log};
use crate::kv_network::handles::Handles;
use crate::kv_network::state::KvNetwork;
use crate::metrics::Metrics;
use crate::pair_reports::PairReports;
use crate::store::Store;
use crate::traffic::state::TrafficState;
use crate::wrong_output::WrongOutput;

pub struct Parts {
    pub cores: Arc<Cores>,
    pub store: Arc<Store>,
    pub(crate) console: Arc<Console>,
    pub traffic: Arc<TrafficState>,
    pub(crate) inbound: Arc<Inbound>,
    /// The engines that this agent reports to the mesh, if it has any.
    pub(crate) hosted: OnceLock<Arc<HostedEngines>>,
    /// The engines that the gateway polls itself.
    pub direct: Arc<DirectEngines>,
    pub(crate) drain_timers: DrainTimers,
    /// Set if this agent has a gateway.
    pub gateway: OnceLock<Arc<GatewayHandle>>,
    pub(crate) gateway_log: Arc<Log>,
    /// This host's NICs at their last reading.
    pub(crate) nics: watch::Sender<Vec<Nic>>,
    pub(crate) kv_network: Arc<KvNetwork>,
    pub(crate) pair_reports: Arc<PairReports>,
    pub(crate) wrong_output: WrongOutput,
}

impl Parts {
    /// Creates the state of each part, and starts nothing.
    pub fn new(metrics: Arc<Metrics>) -> Self {
        let cores = Arc::new(Cores::new(metrics));
        let console = Arc::new(Console::new(cores.clone()));
        Self {
            store: Arc::default(),
            traffic: Arc::new(TrafficState::new(cores.clone())),
            inbound: Arc::default(),
            hosted: OnceLock::new(),
            direct: Arc::new(DirectEngines::new(cores.clone(), console.clone())),
            drain_timers: DrainTimers::default(),
            gateway: OnceLock::new(),
            gateway_log: Arc::default(),
            nics: watch::Sender::default(),
            kv_network: Arc::default(),
            pair_reports: Arc::new(PairReports::new(cores.clone())),
            wrong_output: WrongOutput::default(),
            cores,
            console,
        }
    }

    /// The handles for the tasks that watch the network. The hosted engines must have been set by now.
    pub(crate) fn network_handles(&self) -> Handles {
        Handles {
            cores: self.cores.clone(),
            console: self.console.clone(),
            traffic: self.traffic.clone(),
            hosted: self.hosted.get().cloned(),
            nics: self.nics.clone(),
            kv_network: self.kv_network.clone(),
        }
    }

    /// Finds this node's request records and decisions, by client request ID or attempt ID.
    pub(crate) fn find_requests(&self, names: &[String]) -> Found {
        let requests = self.gateway_log.find(names);
        let decisions = self.store.named(names);
        Found { requests, decisions, not_asked: Vec::new() }
    }
}
