//! IPv4, IPv6 and dual-stack hosts, advertised at either address family.

use seam_config::Config;
use seam_daemon::Agent;
use seam_tools::client::Client;

use crate::support::in_process::{Host, HostOptions, World, decode_section, request};

/// Starts a host that listens on the unspecified or loopback address `bind` and advertises `advertise`.
async fn start(world: &World, role: &str, (bind, advertise): (&str, &str), seed: Option<&Host>) -> Host {
    let terms = HostOptions::default();
    let decode = if role == "decode" { decode_section(role, terms) } else { String::new() };
    let seeds = seed.map(|seed| format!("\"{}\"", seed.agent.mesh_addr().unwrap())).unwrap_or_default();
    let (text, arena) = world.config(role, role, &decode, terms);
    let text = text
        .replace("seeds = []", &format!("seeds = [{seeds}]\nadvertise = \"{advertise}\""))
        .replace("dev = true", "dev = true\nallow_insecure_dev = true")
        // Leave the API on loopback, since it would need a token elsewhere.
        .replacen("bind = \"127.0.0.1:0\"", &format!("bind = \"{bind}:0\""), 1)
        .replace("backend = \"mock\"\n            bind = \"127.0.0.1:0\"", &format!("bind = \"{bind}:0\""));
    let agent = Agent::start(Config::from_toml(&text, role).unwrap()).await.unwrap();
    let client = Client::new(&format!("http://{}", agent.api_addr()), None).unwrap();
    Host { name: role.to_owned(), agent, client, arena }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_stack_and_dual_stack_hosts_transfer_to_each_other() {
    if std::net::UdpSocket::bind("[::1]:0").is_err() {
        return println!("skipped: this machine has no IPv6");
    }
    for (decode, prefill) in [
        (("[::1]", "::1"), ("[::1]", "::1")),
        // Single-stack hosts with a dual-stack one.
        (("[::]", "127.0.0.1"), ("127.0.0.1", "127.0.0.1")),
        (("[::]", "::1"), ("[::1]", "::1")),
        (("127.0.0.1", "127.0.0.1"), ("[::]", "::1")),
        (("0.0.0.0", "localhost"), ("[::]", "localhost")),
    ] {
        let world = World::new().await;
        let d = start(&world, "decode", decode, None).await;
        let p = start(&world, "prefill", prefill, Some(&d)).await;
        p.settled(1).await;
        let lease = p.route(&request("batch", 9)).await.unwrap().lease;
        let lease = lease.unwrap_or_else(|| panic!("{decode:?} {prefill:?}: no lease"));
        let report = p.transfer(&lease.id, &[(0, 9)]).await.unwrap();
        assert_eq!(report.bytes, 9, "{decode:?} {prefill:?}: {report:?}");
        p.agent.shutdown().await;
        d.agent.shutdown().await;
    }
}
