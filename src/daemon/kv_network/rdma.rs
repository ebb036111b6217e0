//! Probes a link over RDMA, with one small write on a reliable connection of the verbs backend.
//!
//! The queue pairs are set up over the mesh, so a port needs no IP address. Peers can write only to probe memory.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use seam_io::transport::fabric::{Fabric, FabricError, Link};
use seam_io::transport::verbs::VerbsConfig;
use seam_types::model::NodeName;

use crate::actors::handles::Cores;
use crate::rpc::Rpc;
use crate::rpc::client::call_one;
use crate::rpc::kv_ports::{ConnectRequest, ConnectResponse};

/// The size of a probe write: four packets of the largest RDMA MTU.
const WRITE_BYTES: u32 = 16 << 10;
/// The timeout of a probe write. The device's own timeout is shorter.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// What an RDMA device is opened with.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) verbs: VerbsConfig,
    /// The address of the port's UDP probes. RDMA probes use its GID, so that both take the same network.
    pub(super) address: Option<IpAddr>,
}

/// Opens an RDMA device. This call blocks.
#[cfg(feature = "verbs")]
pub(super) fn open(settings: &Settings, receives: bool) -> Result<Arc<dyn Fabric>, String> {
    let arena = seam_io::arena::Arena::anonymous(seam_types::model::PAGE_BYTES).map_err(|error| error.to_string())?;
    match seam_io::transport::verbs::Verbs::start_at(&settings.verbs, settings.address, receives, Arc::new(arena)) {
        Ok(verbs) => Ok(Arc::new(verbs)),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(not(feature = "verbs"))]
pub(super) fn open(_: &Settings, _: bool) -> Result<Arc<dyn Fabric>, String> {
    Err("this build lacks the feature verbs, which the packages have".to_owned())
}

/// One write over one link.
pub(super) struct Write {
    pub(super) cores: Arc<Cores>,
    pub(super) fabric: Arc<dyn Fabric>,
    pub(super) peer: NodeName,
    /// The request for a new connection. Its `greeting` is empty until `connect` fills it in.
    pub(super) request: ConnectRequest,
    pub(super) connection: Option<Arc<dyn Link>>,
}

impl Write {
    /// Performs the write, and returns the connection and the write's duration. A failed write drops the connection. If
    /// the peer's agent has died, no new connection can be made, so at most one write counts as failed.
    pub(super) async fn run(mut self) -> Result<(Arc<dyn Link>, Duration), FabricError> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let began = Instant::now();
        connection.probe(WRITE_BYTES, WRITE_TIMEOUT).await?;
        Ok((connection, began.elapsed()))
    }

    async fn connect(self) -> Result<Arc<dyn Link>, FabricError> {
        let greeting = self.fabric.greet(&self.peer).await?;
        let own = self.request.from.clone();
        let rpc = Rpc::KvConnect(ConnectRequest { greeting: greeting.words, ..self.request });
        match call_one(&self.cores, &own, &self.peer, &rpc).await {
            Some(ConnectResponse { welcome: Some(welcome), .. }) => greeting.opening.connect(welcome).await,
            Some(ConnectResponse { is_unreachable: true, .. }) => {
                Err(FabricError::PeerGone("the peer has no route to this port".to_owned()))
            }
            Some(_) | None => Err(FabricError::Local("the peer has made no queue pair".to_owned())),
        }
    }
}
