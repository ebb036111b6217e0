//! One KV port of this host, with its sockets and its RDMA device.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use seam_cores::kv_network::links::Links;
use seam_cores::kv_network::ports::{Listener, Port};
use seam_cores::kv_network::train::Train;
use seam_io::net::trains::{Egress, Responder, Sender};
use seam_io::transport::fabric::Fabric;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::rdma;

/// How long a responder waits after the first packet of a train (a burst of UDP probes), so that it can acknowledge the
/// whole train in one wakeup.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// How often a port without packet loss switches to new UDP source ports, so that its probes eventually cover every
/// route through the network.
const FLOW_LIFETIME: Duration = Duration::from_secs(30);
/// The maximum number of probe trains to send before reading their acknowledgements. The sockets' default buffers
/// easily hold that many.
const MAX_UNREAD_TRAINS: u32 = 16;

#[derive(Default)]
pub(super) struct OpenPort {
    pub(super) port: Port,
    /// The interface and settings with which the sockets were opened. They are kept when the port loses its address, so
    /// that its links show up as failed instead of disappearing.
    egress: Option<Egress>,
    responder: Option<(Arc<Responder>, AbortOnDropHandle<()>)>,
    sender: Option<(Sender, Instant)>,
    unread_trains: u32,
    pub(super) fabric: Option<Arc<dyn Fabric>>,
    /// The last attempt to open the RDMA device.
    pub(super) verbs_attempt: Option<(rdma::Settings, Instant)>,
    /// Opening the sockets has failed, which is logged once.
    pub(super) has_failed: bool,
}

/// Which sockets a port needs.
#[derive(Clone, Copy)]
pub(super) struct Duties {
    pub(super) sends: bool,
    pub(super) listens_at: Option<u16>,
}

impl OpenPort {
    /// Opens new sockets if the port's address or settings have changed. If the port has no packet loss, also replaces
    /// the sending sockets after `FLOW_LIFETIME`, so that the probes get new UDP source ports.
    pub(super) fn refresh(&mut self, egress: &Egress, duties: Duties, links: &mut Links) -> io::Result<()> {
        let has_changed = self.egress.as_ref() != Some(egress);
        let is_old = self.sender.as_ref().is_some_and(|(_, since)| since.elapsed() >= FLOW_LIFETIME);
        self.read_acks(links);
        if duties.sends && (has_changed || is_old && links.is_lossless(&self.port.name)) {
            self.sender = Some((Sender::open(egress)?, Instant::now()));
            links.excuse_port(&self.port.name);
        }
        if has_changed && let Some(udp_port) = duties.listens_at {
            if self.port.address() == Some(egress.interface.subnet.address) && self.responder.take().is_some() {
                // The old responder's task still holds the UDP port, so leave it to the next call to open the new
                // responder.
                self.egress = None;
                return Ok(());
            }
            let responder = Arc::new(listen(egress, udp_port)?);
            let task = respond(UdpSocket::from_std(responder.socket.try_clone()?)?, responder.clone());
            self.responder = Some((responder, AbortOnDropHandle::new(tokio::spawn(task))));
        }
        self.port.subnet = Some(egress.interface.subnet);
        self.egress = Some(egress.clone());
        Ok(())
    }

    /// Acknowledges all packets that have arrived, and then returns the port's current description.
    pub(super) fn describe(&self) -> Port {
        let listener = self.responder.as_ref().map(|(responder, _)| {
            responder.acknowledge();
            Listener { udp_port: responder.port, token: responder.token, overflows: responder.overflows() }
        });
        Port { listener, ..self.port.clone() }
    }

    /// Sends a train of probe packets, and returns whether it was sent.
    pub(super) fn send(&mut self, train: &Train, links: &mut Links) -> bool {
        if self.unread_trains >= MAX_UNREAD_TRAINS {
            self.read_acks(links);
        }
        self.unread_trains += 1;
        self.sender.as_ref().is_some_and(|(sender, _)| sender.send(train))
    }

    pub(super) fn read_acks(&mut self, links: &mut Links) {
        self.unread_trains = 0;
        if let Some((sender, _)) = &self.sender {
            sender.read().iter().for_each(|ack| links.record_ack(ack));
        }
    }
}

/// Opens a responder, on any free UDP port if `udp_port` is in use. Peers learn the port from this host, so any port
/// works unless a firewall blocks it.
fn listen(egress: &Egress, udp_port: u16) -> io::Result<Responder> {
    match Responder::open(egress, udp_port) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            tracing::warn!(udp_port, "the UDP port for KV probes is in use; taking a free one");
            Responder::open(egress, 0)
        }
        opened => opened,
    }
}

/// Acknowledges probes as they arrive. `socket` is a second handle to the responder's socket, used only to wait for
/// packets.
async fn respond(socket: UdpSocket, responder: Arc<Responder>) {
    while socket.readable().await.is_ok() {
        tokio::time::sleep(BATCH_DELAY).await;
        _ = socket.try_io(Interest::READABLE, || {
            if responder.acknowledge() { Err(ErrorKind::WouldBlock.into()) } else { Ok(()) }
        });
    }
}
