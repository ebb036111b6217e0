//! Tests that need a connection's internals, or identities that cannot be loaded from files.

use super::super::ResetSecret;
use super::*;

async fn mtu_after_bulk(traffic: Traffic, enough: u16, at_most: usize) -> u16 {
    let dir = tempfile::tempdir().unwrap();
    let bind = |name: &str| {
        let identity = NodeIdentity::dev("c", &NodeName::new(name).unwrap(), dir.path()).unwrap();
        Endpoint::bind("127.0.0.1:0".parse().unwrap(), &identity, traffic).unwrap()
    };
    let client = bind("a");
    let server = bind("b");
    let connection = client.connect(server.local_addr(), None).await.unwrap();
    let accepted = server.accept().await.unwrap();
    let mtu = || connection.quinn().stats().path.current_mtu;
    for _ in 0..at_most {
        if mtu() >= enough {
            break;
        }
        let (mut out, _) = connection.quinn().open_bi().await.unwrap();
        out.write_all(&[7; 100_000]).await.unwrap();
        out.finish().unwrap();
        let (_, mut back) = accepted.quinn().accept_bi().await.unwrap();
        back.read_to_end(100_000).await.unwrap();
    }
    mtu()
}

#[tokio::test]
async fn only_loopback_rails_use_a_large_mtu() {
    assert!(mtu_after_bulk(Traffic::Rail, 60_000, 1_000).await >= 60_000);
    assert!(mtu_after_bulk(Traffic::Mesh, 1_473, 50).await <= 1_472);
}

#[tokio::test]
async fn connect_fails_if_the_server_refuses_the_client_certificate() {
    let ours = tempfile::tempdir().unwrap();
    let theirs = tempfile::tempdir().unwrap();
    let identity = |name: &str, dir: &tempfile::TempDir| {
        NodeIdentity::dev("c", &NodeName::new(name).unwrap(), dir.path()).unwrap()
    };
    let server_identity = identity("b", &ours);
    let client_identity = server_identity.presenting(&identity("a", &theirs));
    let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let server = Endpoint::bind(any, &server_identity, Traffic::Mesh).unwrap();
    let client = Endpoint::bind(any, &client_identity, Traffic::Mesh).unwrap();
    let error = client.connect(server.local_addr(), None).await.unwrap_err();
    assert!(
        matches!(&error, NetError::Identity { detail, .. } if detail.contains("did not accept this node")),
        "{error}"
    );
    assert_eq!(server.counters().accepted, 0);
}

/// One incarnation of an endpoint, on its own runtime.
struct Incarnation {
    runtime: tokio::runtime::Runtime,
    endpoint: Endpoint,
}

impl Incarnation {
    /// Binds `addr`, retrying while an earlier incarnation releases it.
    async fn start(identity: &NodeIdentity, traffic: Traffic, addr: SocketAddr) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        for _ in 0..500 {
            let entered = runtime.enter();
            let bound = Endpoint::bind(addr, identity, traffic);
            drop(entered);
            match bound {
                Ok(endpoint) => return Self { runtime, endpoint },
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
        panic!("{addr} is never free");
    }

    /// Stops as a killed process does, without notifying peers.
    async fn kill(self) {
        let Self { runtime, endpoint } = self;
        tokio::task::spawn_blocking(move || {
            runtime.shutdown_timeout(Duration::from_secs(10));
            drop(endpoint);
        })
        .await
        .unwrap();
    }
}

/// Kills an endpoint and restarts it at the same address. Returns how a peer's connection ended, and how long after the
/// restart.
async fn end_after_restart(traffic: Traffic, secrets: [ResetSecret; 2]) -> (ConnectionError, Duration) {
    let dir = tempfile::tempdir().unwrap();
    let identity = |name: &str| NodeIdentity::dev("c", &NodeName::new(name).unwrap(), dir.path()).unwrap();
    let [earlier, later] = secrets.map(|secret| identity("b").with_reset_secret(secret));
    let client = Endpoint::bind("127.0.0.1:0".parse().unwrap(), &identity("a"), traffic).unwrap();

    let first = Incarnation::start(&earlier, traffic, "127.0.0.1:0".parse().unwrap()).await;
    let addr = first.endpoint.local_addr();
    let connection = client.connect(addr, None).await.unwrap();
    let accepted = first.endpoint.accept().await.unwrap();
    first.kill().await;
    drop(accepted);
    assert!(connection.is_open(), "the client must not have been notified");

    let second = Incarnation::start(&later, traffic, addr).await;
    let started = std::time::Instant::now();
    // Send periodically, as a prober does, to provoke the reset.
    let send = async {
        loop {
            if let Ok((mut stream, _)) = connection.quinn().open_bi().await {
                let _ = stream.write_all(&[1; 64]).await;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let error = tokio::select! {
        error = connection.quinn().closed() => error,
        () = send => unreachable!("the send loop never ends"),
    };
    let took = started.elapsed();
    let again = client.connect(addr, None).await;
    assert!(again.is_ok(), "{:?}", again.err());
    second.kill().await;
    (error, took)
}

#[tokio::test]
async fn restarted_endpoint_resets_old_connections_only_with_the_same_secret() {
    let dir = tempfile::tempdir().unwrap();
    let secret = |name: &str| ResetSecret::load_or_create(&dir.path().join(name)).unwrap();
    for traffic in [Traffic::Mesh, Traffic::Rail] {
        let (error, took) = end_after_restart(traffic, [secret("one"), secret("one")]).await;
        println!("{traffic:?}: {error} after {took:?}");
        assert_eq!(error, ConnectionError::Reset, "{traffic:?}");
    }
    let (error, took) = end_after_restart(Traffic::Mesh, [secret("one"), secret("other")]).await;
    println!("another secret: {error} after {took:?}");
    assert_eq!(error, ConnectionError::TimedOut);
}
