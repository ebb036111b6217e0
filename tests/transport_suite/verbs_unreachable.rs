//! A verbs peer whose address does not resolve must not stall the writes to other peers.

use std::net::Ipv4Addr;
use std::sync::Arc;

use futures_util::FutureExt as _;
use seam_io::arena::Arena;
use seam_io::transport::BoxFuture;
use seam_io::transport::fabric::{Fabric as _, FabricError, Link};
use seam_io::transport::verbs::{Verbs, sysfs};

use crate::MIB;
use crate::world::{AMPLE, Kind, name, verbs};

/// The variable with a /24 subnet that is routed through the senders' device, and in which nothing answers ARP.
const SILENT_SUBNET: &str = "SEAM_VERBS_SILENT_SUBNET";
/// The kernel gives up on an address after a second, which a busy machine may need for one write. A rail that stalls
/// fails every attempt.
const ATTEMPTS: usize = 20;

/// Two ports, and a subnet that the first one cannot reach.
struct Network {
    own: Verbs,
    peer: Verbs,
    silent_subnet: Ipv4Addr,
}

impl Network {
    fn new() -> Option<Self> {
        if !Kind::Verbs.is_here() {
            return None;
        }
        let Ok(subnet) = std::env::var(SILENT_SUBNET) else {
            println!("skipped: {SILENT_SUBNET} is not set");
            return None;
        };
        let start = |node| Verbs::start(&verbs(node), true, Arc::new(Arena::anonymous(MIB).unwrap())).unwrap();
        Some(Self { own: start("p"), peer: start("d"), silent_subnet: subnet.parse().unwrap() })
    }

    /// Asserts that a write to the healthy peer completes while a handshake waits for the address that it is given.
    async fn assert_writes_pass<'a>(
        &self,
        first_host: u32,
        handshake: impl Fn(Ipv4Addr) -> BoxFuture<'a, Result<(), FabricError>>,
    ) {
        let greeting = self.own.greet(&name("d")).await.unwrap();
        let welcome = self.peer.welcome(&name("p"), greeting.words).await.unwrap();
        let healthy: Arc<dyn Link> = greeting.opening.connect(welcome.words).await.unwrap();
        for host in (first_host..).take(ATTEMPTS) {
            let address = Ipv4Addr::from_bits(self.silent_subnet.to_bits() + host);
            let mut stalled = handshake(address);
            tokio::select! {
                biased;
                () = until_resolving(address) => {}
                _ = &mut stalled => continue,
            }
            healthy.probe(1, AMPLE).await.unwrap();
            if stalled.as_mut().now_or_never().is_none() {
                let result = stalled.await;
                assert!(matches!(result, Err(FabricError::PeerGone(_))), "{result:?}");
                return;
            }
        }
        panic!("every write waited until the handshake with the unreachable peer had failed");
    }
}

/// Waits until the kernel has begun to resolve an address.
async fn until_resolving(address: Ipv4Addr) {
    let entry = format!("{address} ");
    while !std::fs::read_to_string("/proc/net/arp").unwrap().lines().any(|line| line.starts_with(&entry)) {
        tokio::task::yield_now().await;
    }
}

/// Replaces the peer's GID in its handshake message.
fn with_address(mut message: Vec<u8>, address: Ipv4Addr) -> Vec<u8> {
    let gid = sysfs::choose("/".as_ref(), &verbs("d")).unwrap().gid;
    let at = message.windows(gid.len()).position(|bytes| bytes == gid).unwrap();
    message[at..at + gid.len()].copy_from_slice(&address.to_ipv6_mapped().octets());
    message
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connecting_to_an_unreachable_receiver_does_not_stall_other_writes() {
    let Some(network) = &Network::new() else { return };
    let connect = async |address| {
        let greeting = network.own.greet(&name("d")).await.unwrap();
        let welcome = network.peer.welcome(&name("p"), greeting.words).await.unwrap();
        greeting.opening.connect(with_address(welcome.words, address)).await.map(drop)
    };
    network.assert_writes_pass(1, |address| Box::pin(connect(address))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepting_an_unreachable_sender_does_not_stall_other_writes() {
    let Some(network) = &Network::new() else { return };
    let accept = async |address| {
        let greeting = network.peer.greet(&name("p")).await.unwrap();
        network.own.welcome(&name("d"), with_address(greeting.words, address)).await.map(drop)
    };
    network.assert_writes_pass(101, |address| Box::pin(accept(address))).await;
}
