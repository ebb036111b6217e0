use std::sync::Mutex;

use super::*;

/// A mock resolver with a sequence of responses.
struct Zone(Mutex<Vec<Result<Vec<IpAddr>, String>>>);

impl Zone {
    /// The last response repeats.
    fn new(responses: &[&[&str]]) -> Self {
        let response = |ips: &&[&str]| match ips {
            [] => Err("no such name".to_owned()),
            ips => Ok(ips.iter().map(|ip| ip.parse().unwrap()).collect()),
        };
        Self(Mutex::new(responses.iter().rev().map(response).collect()))
    }
}

impl Resolver for Zone {
    async fn replacement(&self, _: IpAddr, _: Vec<Advertised>) -> Option<IpAddr> {
        self.look_up("").await.ok()?.pop()
    }

    async fn look_up(&self, _: &str) -> Result<Vec<IpAddr>, String> {
        let mut responses = self.0.lock().unwrap();
        if responses.len() > 1 { responses.pop().unwrap() } else { responses[0].clone() }
    }
}

fn config(mesh: &str, rail: &str) -> Config {
    let text = format!(
        r#"
        [node]
        name = "p0"
        roles = ["prefill"]
        [mesh]
        {mesh}
        [tls]
        ca = "/c"
        cert = "/n"
        key = "/k"
        [[rails]]
        name = "r0"
        {rail}
        [arena]
        path = "/dev/shm/x"
        size = "1MiB"
        "#
    );
    Config::from_toml(&text, "p0").unwrap()
}

const EVERYWHERE: &str = "bind = \"0.0.0.0:7981\"\nadvertise = \"p0.example:17981\"";

#[tokio::test(start_paused = true)]
async fn advertised_name_is_resolved_and_shared_by_a_wildcard_rail() {
    let at = |text: &str| text.parse::<SocketAddr>().unwrap();
    // The name has no address at first, and then several: the bound address family wins.
    let zone = Zone::new(&[&[], &[], &["127.0.1.1", "2001:db8::7", "10.0.0.7"]]);
    let advertised = Addresses::resolve(&config(EVERYWHERE, "bind = \"0.0.0.0:7982\""), &zone).await.unwrap();
    assert_eq!(advertised.mesh, Some(at("10.0.0.7:17981")));
    assert_eq!(advertised.rails.values().copied().collect::<Vec<_>>(), [at("10.0.0.7:0")]);

    let nowhere = Addresses::resolve(&config(EVERYWHERE, "bind = \"10.0.0.5:7982\""), &Zone::new(&[&[]])).await;
    assert_eq!(nowhere.unwrap_err().to_string(), "mesh.advertise: p0.example has no address: no such name");
}

#[tokio::test(start_paused = true)]
async fn literal_or_missing_advertise_needs_no_lookup() {
    let rail = "bind = \"10.0.0.5:7982\"";
    let no_names = Zone::new(&[&[]]);
    let advertised = Addresses::resolve(&config("bind = \"10.0.0.5:7981\"", rail), &no_names).await.unwrap();
    assert_eq!(advertised, Addresses::default());
    let mapped = format!("{rail}\nadvertise = \"192.0.2.10:30982\"");
    let advertised = Addresses::resolve(&config("bind = \"10.0.0.5:7981\"", &mapped), &no_names).await.unwrap();
    assert_eq!(advertised.rails.values().copied().collect::<Vec<_>>(), ["192.0.2.10:30982".parse().unwrap()]);
}

#[tokio::test(start_paused = true)]
async fn peers_are_notified_of_a_new_address_but_not_of_a_failed_lookup() {
    let zone = Zone::new(&[&["10.0.0.7"], &["10.0.0.7"], &[], &["10.0.0.7", "10.0.0.8"], &["10.0.0.8"]]);
    let config = Arc::new(config(EVERYWHERE, "bind = \"10.0.0.5:7982\""));
    let advertised = Addresses::resolve(&config, &zone).await.unwrap();
    let started = Instant::now();
    let notifications = Mutex::new(Vec::new());
    let notify = |advertised: &Addresses| {
        notifications.lock().unwrap().push((started.elapsed(), advertised.mesh.unwrap().to_string()))
    };
    let _ = timeout(10 * REFRESH_INTERVAL, follow(watch::Sender::new(config), advertised, zone, notify)).await;
    assert_eq!(*notifications.lock().unwrap(), [(4 * REFRESH_INTERVAL, "10.0.0.8:17981".to_owned())]);
}

#[test]
fn advertised_address_is_kept_while_the_name_resolves_to_it() {
    let ips = |list: &[&str]| list.iter().map(|ip| ip.parse().unwrap()).collect::<Vec<IpAddr>>();
    let both = "::".parse().unwrap();
    let found = ips(&["2001:db8::1", "10.0.0.1", "10.0.0.2"]);
    assert_eq!(choose(&found, both, None), Some(found[0]));
    assert_eq!(choose(&found, both, Some(found[2])), Some(found[2]));
    assert_eq!(choose(&found[..2], both, Some(found[2])), Some(found[0]));
    assert_eq!(choose(&found, "10.0.0.9".parse().unwrap(), None), Some(found[1]));
    // Loopback is used if there is no other address.
    assert_eq!(choose(&ips(&["127.0.1.1"]), both, None), Some(ips(&["127.0.1.1"])[0]));
    assert_eq!(choose(&[], both, None), None);
}

#[tokio::test(start_paused = true)]
async fn only_an_address_that_was_found_follows_the_host() {
    for (is_found, expected) in [(true, "10.0.0.99"), (false, "10.0.0.7")] {
        let mut config = config("bind = '0.0.0.0:7981'\nadvertise = '10.0.0.7'", "bind = '0.0.0.0:7982'");
        config.fallbacks.found_address = is_found;
        let zone = Zone::new(&[&[], &["10.0.0.99"]]);
        let advertised = Addresses::resolve(&config, &zone).await.unwrap();
        let latest = Mutex::new(advertised.clone());
        let running = watch::Sender::new(Arc::new(config));
        let notify = |new: &Addresses| latest.lock().unwrap().clone_from(new);
        let _ = timeout(REFRESH_INTERVAL, follow(running.clone(), advertised, zone, notify)).await;
        let Addresses { mesh, rails } = latest.into_inner().unwrap();
        assert_eq!(Vec::from_iter(mesh.iter().chain(rails.values()).map(|it| it.ip().to_string())), [expected; 2]);
        let engine = running.borrow().advertised(&"http://127.0.0.1:8000".parse().unwrap(), None);
        assert_eq!(engine.to_string(), format!("http://{expected}:8000"));
    }
}
