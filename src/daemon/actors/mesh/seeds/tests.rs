use std::sync::Mutex;

use tokio::time::{Instant, sleep};

use super::*;

/// A mock of a seed's DNS records over time, which logs lookups and contacts.
#[derive(Clone)]
struct Zone {
    started: Instant,
    /// The name's addresses, each set with its start time.
    entries: Arc<Vec<(Duration, Vec<SocketAddr>)>>,
    /// The listening nodes, each with its end time.
    listeners: Arc<Vec<(SocketAddr, &'static str, Duration)>>,
    lookups: Arc<Mutex<Vec<Duration>>>,
    seen: Arc<Mutex<Vec<(Duration, NodeName, SocketAddr)>>>,
}

impl SeedNetwork for Zone {
    fn resolve<'a>(&'a self, _: &'a HostPort) -> BoxFuture<'a, Vec<SocketAddr>> {
        let now = self.started.elapsed();
        self.lookups.lock().unwrap().push(now);
        let entry = self.entries.iter().rev().find(|(from, _)| *from <= now).map(|(_, addrs)| addrs.clone());
        Box::pin(async move { entry.unwrap_or_default() })
    }

    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, Result<Option<NodeName>, NetError>> {
        Box::pin(async move {
            match self.listeners.iter().find(|(at, _, until)| *at == addr && self.started.elapsed() < *until) {
                Some((_, "stranger", _)) => Err(NetError::Identity { addr, detail: "another CA".to_owned() }),
                Some((_, name, _)) => Ok(Some(NodeName::new(name).unwrap())),
                None => {
                    sleep(Duration::from_secs(5)).await;
                    Err(NetError::Unreachable { addr, detail: "no answer".to_owned() })
                }
            }
        })
    }

    fn connected(&self, node: &NodeName) -> bool {
        self.listeners.iter().any(|(_, name, until)| *name == node.as_str() && self.started.elapsed() < *until)
    }

    fn report_seed(&self, node: NodeName, addr: SocketAddr) -> BoxFuture<'_, bool> {
        self.seen.lock().unwrap().push((self.started.elapsed(), node, addr));
        Box::pin(async { true })
    }
}

#[tokio::test(start_paused = true)]
async fn seed_is_found_despite_unreachable_addresses() {
    let own: IpAddr = "::".parse().unwrap();
    let ips = |list: &[&str]| list.iter().map(|ip| ip.parse().unwrap()).collect::<Vec<IpAddr>>();
    let found = ips(&["2001:db8::1", "2001:db8::2", "2001:db8::3", "10.0.0.1", "10.0.0.2"]);
    let interleaved = ips(&["2001:db8::1", "10.0.0.1", "2001:db8::2", "10.0.0.2", "2001:db8::3"]);
    assert_eq!(dial_order(found.clone(), own), interleaved);
    assert_eq!(dial_order(found.clone(), "10.9.9.9".parse().unwrap()), ips(&["10.0.0.1", "10.0.0.2"]));
    assert_eq!(dial_order(found, "2001:db8::9".parse().unwrap()).len(), 3);

    // One address family never responds.
    let started = Instant::now();
    let addrs = interleaved.iter().map(|ip| SocketAddr::new(*ip, 7981)).collect();
    let responds = async |addr: SocketAddr| if addr.is_ipv4() { Some(addr) } else { std::future::pending().await };
    assert_eq!(first_success(addrs, responds).await, Some("10.0.0.1:7981".parse().unwrap()));
    assert_eq!(started.elapsed(), HEAD_START);
    // Immediate failures add no delay.
    let refused = async |_: SocketAddr| None::<()>;
    assert_eq!(first_success(vec!["10.0.0.1:1".parse().unwrap(); 3], refused).await, None);
    assert_eq!(started.elapsed(), HEAD_START);
}

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn seed_is_resolved_again_until_it_responds_and_after_it_moves() {
    let [first, second]: [SocketAddr; 2] = ["10.0.0.1:7981", "[2001:db8::2]:7981"].map(|text| text.parse().unwrap());
    let zone = Zone {
        started: Instant::now(),
        entries: Arc::new(vec![(60 * SECOND, vec![first]), (120 * SECOND, vec![second])]),
        listeners: Arc::new(vec![(first, "s", 119 * SECOND), (second, "s2", 1_000 * SECOND)]),
        lookups: Arc::default(),
        seen: Arc::default(),
    };
    let following = tokio::spawn(follow("seed.example".parse().unwrap(), zone.clone()));
    sleep(180 * SECOND).await;
    following.abort();

    let lookups = zone.lookups.lock().unwrap().clone();
    let failed_lookups = lookups.iter().filter(|at| **at < 60 * SECOND).count();
    assert!((120..=125).contains(&failed_lookups), "{failed_lookups} look-ups in the minute without an address");
    assert!(lookups.windows(2).take(failed_lookups).all(|pair| pair[1] - pair[0] <= EAGER_RETRY.0));
    let seen = zone.seen.lock().unwrap().clone();
    let (at, node, addr) = seen.first().unwrap();
    assert!(*at >= 60 * SECOND && *at <= 60 * SECOND + EAGER_RETRY.0, "{at:?}");
    assert_eq!((node.as_str(), *addr), ("s", first));
    // The seed stopped before its DNS record changed.
    let (at, node, addr) = seen.iter().find(|(_, _, addr)| *addr != first).unwrap();
    assert!(*at >= 120 * SECOND && *at <= 120 * SECOND + CHECK_INTERVAL + RETRY.1, "{at:?}");
    assert_eq!((node.as_str(), *addr), ("s2", second));
}

#[tokio::test(start_paused = true)]
async fn nodes_converge_on_the_lowest_responding_address_of_a_seed() {
    let at = |host: u8| SocketAddr::from(([10, 0, 0, host], 7981));
    for listed in [vec![5, 4, 3, 2, 1], vec![3, 1, 5, 2, 4], (1..=5).rev().chain(6..=20).collect()] {
        let zone = Zone {
            started: Instant::now(),
            entries: Arc::new(vec![(Duration::ZERO, listed.into_iter().map(at).collect())]),
            listeners: Arc::new(
                [(2, "b"), (3, "c"), (4, "d"), (5, "e")].map(|(host, name)| (at(host), name, 1_000 * SECOND)).into(),
            ),
            lookups: Arc::default(),
            seen: Arc::default(),
        };
        let following = tokio::spawn(follow("agents.example".parse().unwrap(), zone.clone()));
        sleep(6 * LOOKUP_INTERVAL).await;
        following.abort();
        let seen: Vec<SocketAddr> = zone.seen.lock().unwrap().iter().map(|(_, _, addr)| *addr).collect();
        assert!(seen.len() > 2 && seen[0] != at(2) && seen[1..].iter().all(|addr| *addr == at(2)), "{seen:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn seed_warning_is_repeated_when_the_cause_changes() {
    let [silent, stranger]: [SocketAddr; 2] = ["10.0.0.1:7981", "10.0.0.2:7981"].map(|text| text.parse().unwrap());
    let zone = Zone {
        started: Instant::now(),
        entries: Arc::new(vec![(Duration::ZERO, vec![silent]), (SECOND, vec![stranger])]),
        listeners: Arc::new(vec![(stranger, "stranger", 1_000 * SECOND)]),
        lookups: Arc::default(),
        seen: Arc::default(),
    };
    let mut warned = None;
    for expected in ["does not respond", "certificate"] {
        assert_eq!(find(&"seed.example".parse().unwrap(), &zone, &mut warned).await, None);
        assert!(warned.unwrap().ends_with(expected), "{warned:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lookups_of_a_name_that_never_resolves_slow_down() {
    let (entries, listeners, lookups, seen) = Default::default();
    let zone = Zone { started: Instant::now(), entries, listeners, lookups, seen };
    let following = tokio::spawn(follow("seed.example".parse().unwrap(), zone.clone()));
    sleep(180 * SECOND).await;
    following.abort();
    assert_eq!(zone.lookups.lock().unwrap().iter().filter(|at| **at > 120 * SECOND).count(), 12);
}

#[test]
fn a_host_that_resolves_its_own_name_to_loopback_knows_itself() {
    for (host, found, bound, expected) in [
        ("gpu-0", "127.0.1.1", "10.0.0.5", "10.0.0.5"),
        ("gpu-0", "127.0.0.1", "10.0.0.5", "10.0.0.5"),
        ("gpu-0", "127.0.1.1", "127.0.0.1", "127.0.0.1"),
        ("gpu-0", "127.0.1.1", "0.0.0.0", "127.0.1.1"),
        ("gpu-1", "10.0.0.6", "10.0.0.5", "10.0.0.6"),
        ("localhost", "127.0.0.1", "10.0.0.5", "127.0.0.1"),
        ("127.0.1.1", "127.0.1.1", "127.0.0.1", "127.0.1.1"),
    ] {
        assert_eq!(unalias(host, found.parse().unwrap(), bound.parse().unwrap()).to_string(), expected);
    }
}
