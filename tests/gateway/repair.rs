//! Planned work: a host goes through the runbook, and orders hold whatever restarts.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::seq::SliceRandom as _;
use rand_chacha::ChaCha8Rng;
use seam_config::source::ConfigSource;
use seam_daemon::Agent;
use seam_findings::{Level, Overview};
use seam_router::EngineRole::{Decode, Prefill};
use seam_tools::client::Client;
use tempfile::TempDir;

use crate::direct::aggregated;
use crate::engines::{Engine, Engines, Leg, expected_text, options};
use crate::mesh::{GATEWAY, Host, Mesh, PLAIN, end, plain};
use crate::support::common::until;
use crate::support::http::{get, post};

/// Runs a command that must succeed, and returns all that it prints.
pub(crate) async fn seamctl(host: &Host, words: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(words.split(' ')).arg("--agent").arg(format!("http://{}", host.agent.api_addr()));
    let done = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    let text = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
    assert!(done.status.success(), "{words}: {text}");
    text
}

async fn assert_prints(host: &Host, words: &str, expected: &str) {
    let text = seamctl(host, words).await;
    assert!(text.contains(expected), "{words}: {text}");
}

async fn assert_serves(url: &str, number: usize) {
    let reply = post(url, PLAIN, &plain(number)).await.unwrap();
    assert_eq!(reply.status, 200, "{}", reply.text());
    assert_eq!(reply.choice(0), expected_text(&plain(number)));
}

/// The clients' requests that have reached an engine.
fn requests(engine: &Engine) -> u64 {
    [Leg::Prefill, Leg::Decode, Leg::Aggregated].map(|leg| engine.legs(leg)).iter().sum()
}

async fn await_ready(gateway: &Host) {
    until("the gateway is ready", async || get(&gateway.url(), "/readiness").await.unwrap().status == 200).await;
}

/// Stops a member and removes its stored orders, so that only its peers can tell it of them.
async fn stop_and_forget(mesh: &Mesh, host: Host) {
    let file = mesh.dir.path().join(host.agent.node().as_str()).join("orders.json");
    host.ends().await;
    _ = std::fs::remove_file(file);
}

/// A sysfs tree with one NIC.
struct Nic(TempDir);

impl Nic {
    fn set_state(&self, state: &str) {
        let port = self.0.path().join("class/infiniband/mlx5_0/ports/1");
        std::fs::create_dir_all(&port).unwrap();
        std::fs::write(port.join("state"), state).unwrap();
    }

    /// Starts the agent of d1, whose engine uses this NIC.
    async fn boot(&self, mesh: &mut Mesh, engine: &Arc<Engine>) -> Host {
        let (sysfs, url) = (self.0.path(), engine.url());
        let more = format!(
            "[nics]\nsysfs = {sysfs:?}\n[[engines]]\nname = 'd1'\nurl = '{url}'\nrole = 'decode'\nnics = ['mlx5_0']"
        );
        let (agent, client) = mesh.agent("d1", "decode", &more).await;
        Host { agent, engine: Some(engine.clone()), client }
    }
}

fn nic_finding(mesh: &Overview) -> Option<(Level, Option<&str>)> {
    mesh.findings.iter().find(|it| it.text.starts_with("mlx5_0 on d1")).map(|it| (it.level, it.alert.as_deref()))
}

/// Checks that both the findings and the series behind the alerts treat d1 as planned work.
async fn assert_no_alert(members: [&Host; 3], state: &str) {
    for member in members {
        member.shows(&format!(r#"seam_drained{{host="d1",state="{state}"}} 1"#)).await;
        assert!(!member.client.text("/metrics").await.unwrap().contains(r#"seam_path_severity{peer="d1""#));
        let about_d1 =
            |mesh: &Overview| mesh.findings.iter().any(|it| it.level != Level::Notice && it.text.contains("d1"));
        member.sees("all findings about d1 are notices", |mesh| !about_d1(mesh)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_is_drained_rebooted_repaired_checked_and_returned_under_load() {
    let (mut mesh, nic) = (Mesh::new(), Nic(TempDir::new().unwrap()));
    nic.set_state("4: ACTIVE");
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let engine = mesh.engines.start(options());
    let d1 = nic.boot(&mut mesh, &engine).await;
    let (g0, g1) = (mesh.gateway().await, mesh.gateway_with("g1", "").await);
    tokio::join!(g0.knows(3), g1.knows(3));

    let (balancer, sent) = (RefCell::new(vec![g0.url(), g1.url()]), Cell::new(0));
    let clients = async {
        loop {
            let Some(url) = balancer.borrow().iter().cycle().nth(sent.get()).cloned() else { return };
            assert_serves(&url, sent.get()).await;
            sent.set(sent.get() + 1);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let await_traffic = async || {
        let goal = sent.get() + 6;
        until("more requests are served", async || sent.get() >= goal).await;
    };
    let operator = async {
        until("d1 gets requests", async || requests(&engine) > 0).await;
        nic.set_state("1: DOWN");
        d1.shows(r#"seam_nic_fault{nic="mlx5_0",kv="true"} 1"#).await;
        g1.sees("the fault alerts", |mesh| nic_finding(mesh) == Some((Level::Warning, Some("SeamNicFault")))).await;

        // An operator who returns the host too early is warned.
        seamctl(&g0, "drain d1").await;
        assert_prints(&g0, "undrain d1", "d1 still has a fault: mlx5_0 on d1 is down").await;
        assert_prints(&g0, "drain d1 --for 3days --reason cable --wait", "you can stop it").await;
        let before = requests(&engine);
        assert_no_alert([&g0, &g1, &p0], "alive").await;

        // A patch job reboots the host, and the gateway that gave the order restarts meanwhile.
        assert_prints(&d1, "drain", "an order also applies").await;
        engine.kill().await;
        stop_and_forget(&mesh, d1).await;
        balancer.borrow_mut().remove(0);
        await_traffic().await;
        stop_and_forget(&mesh, g0).await;
        let g0 = mesh.gateway().await;
        g0.await_up(2).await;
        balancer.borrow_mut().push(g0.url());
        assert_no_alert([&g0, &g1, &p0], "absent").await;
        engine.restart().await.unwrap();
        let d1 = nic.boot(&mut mesh, &engine).await;
        g0.sees("the fault is still shown", |mesh| nic_finding(mesh) == Some((Level::Notice, None))).await;
        assert_prints(&d1, "undrain", "an order remains: d1 is drained until").await;
        assert_no_alert([&g0, &g1, &p0], "alive").await;

        nic.set_state("4: ACTIVE");
        d1.shows(r#"seam_nic_fault{nic="mlx5_0",kv="true"} 0"#).await;
        g1.knows(3).await;
        assert_prints(&g1, "check d1", "1 pair passed").await;
        g1.sees("the fault is gone", |mesh| nic_finding(mesh).is_none()).await;
        await_traffic().await;
        assert_eq!(requests(&engine), before, "no request reaches a drained host");

        let text = seamctl(&g1, "undrain d1").await;
        assert!(text.contains("This ends an earlier order") && !text.contains("mlx5_0"), "{text}");
        until("d1 gets requests again", async || requests(&engine) > before).await;
        until("its alerts apply again", async || !p0.client.text("/metrics").await.unwrap().contains("seam_drained{"))
            .await;
        balancer.borrow_mut().clear();
        (g0, d1)
    };
    let ((), (g0, d1)) = tokio::join!(clients, Box::pin(operator));
    end([g0, g1, p0, d0, d1]).await;
}

/// Starts a gateway from a file, so that it can be reloaded. It polls the engines `a` and `b` itself.
async fn polling_gateway(mesh: &Mesh, name: &str, engines: &[Arc<Engine>; 2]) -> Host {
    let (dir, seed) = (mesh.dir.path().display(), mesh.seed.map(|it| format!("'{it}'")).unwrap_or_default());
    let [a, b] = engines.each_ref().map(|engine| engine.url());
    let text = format!(
        "[node]\nname = '{name}'\nroles = ['router']\ndata_dir = '{dir}/{name}'\n[api]\nbind = '127.0.0.1:0'\n\
         [mesh]\nbind = '127.0.0.1:0'\nseeds = [{seed}]\nsize = 'local'\n[tls]\ndev = true\ndev_dir = '{dir}/ca'\n\
         {GATEWAY}policy = 'round_robin'\n\
         [[engines]]\nname = 'a'\nurl = '{a}'\nrole = 'both'\n[[engines]]\nname = 'b'\nurl = '{b}'\nrole = 'both'\n"
    );
    let file = PathBuf::from(format!("{dir}/{name}.toml"));
    std::fs::write(&file, text).unwrap();
    let agent = Agent::start(ConfigSource::file(&file).load().unwrap()).await.unwrap();
    let client = Client::new(&format!("http://{}", agent.api_addr()), None).unwrap();
    Host { agent, engine: None, client }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hosts_drain_outlasts_its_agent_on_a_restarted_gateway_and_on_a_new_one() {
    let mut mesh = Mesh::new();
    let engines = [(); 2].map(|()| mesh.engines.start(aggregated()));
    let gateway = polling_gateway(&mesh, "g0", &engines).await;
    mesh.seed = gateway.agent.mesh_addr();
    let host = mesh.beside("gpu0", "decode", engines[0].clone(), "").await;
    until("the agent has taken over", async || gateway.engines().await.iter().any(|it| it.agent.is_some())).await;
    seamctl(&gateway, "drain gpu0 --for 1h").await;
    let file = mesh.dir.path().join("g0/orders.json");
    until("the host's engine is stored", async || std::fs::read_to_string(&file).is_ok_and(|it| it.contains("\"a\"")))
        .await;
    end([host, gateway]).await;

    mesh.seed = None;
    let restarted = polling_gateway(&mesh, "g0", &engines).await;
    mesh.seed = restarted.agent.mesh_addr();
    let new = polling_gateway(&mesh, "g1", &engines).await;
    for gateway in [&restarted, &new] {
        await_ready(gateway).await;
        for number in 0..4 {
            assert_serves(&gateway.url(), number).await;
        }
        assert_eq!(requests(&engines[0]), 0, "{}", gateway.agent.node());
    }
    let host = mesh.beside("gpu0", "decode", engines[0].clone(), "").await;
    until("the agent is back", async || restarted.engines().await.iter().any(|it| it.agent.is_some())).await;
    seamctl(&restarted, "undrain gpu0").await;
    for gateway in [&restarted, &new] {
        until("the drain has ended", async || gateway.engines().await.iter().all(|it| !it.draining)).await;
    }
    end([host, restarted, new]).await;
}

/// In this fixture, the gateway g0 stored a drain of d1, and an order that takes the path from p0 to d0 out of service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_starts_from_the_data_dir_of_0_8_and_obeys_its_orders() {
    let mut mesh = Mesh::new();
    let data_dir = mesh.dir.path().join("g0");
    std::fs::create_dir(&data_dir).unwrap();
    for entry in std::fs::read_dir("tests/data/data-dir-2743c37").unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), data_dir.join(entry.file_name())).unwrap();
    }
    // An order lasts for at most a week, so postpone the stored expiry to make the test independent of the date.
    let file = data_dir.join("orders.json");
    let mut stored: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    for item in stored["orders"].as_array_mut().unwrap() {
        item["until_ms"] = u64::MAX.into();
    }
    std::fs::write(&file, stored.to_string()).unwrap();

    let engine = mesh.engines.start(aggregated());
    let more = format!("[[engines]]\nname = 'd1'\nurl = '{}'\nrole = 'both'\n", engine.url());
    let gateway = mesh.gateway_with("g0", &more).await;
    until("d1 is drained", async || gateway.engines().await.iter().any(|it| it.draining)).await;
    let overview: Overview = gateway.client.get("/v1/mesh").await.unwrap();
    let mut reasons: Vec<&str> = overview.orders.iter().map(|line| line.order.reason.as_str()).collect();
    reasons.sort_unstable();
    assert_eq!(reasons, ["cable", "repair"]);
    gateway.ends().await;
}

#[derive(Clone, Copy, Debug)]
enum Event {
    DrainTheOther,
    Shorten,
    LocalDrainAndUndrain,
    Reload,
    RestartOne,
    RestartAll,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_holds_from_the_first_request_after_any_event() {
    use Event::{DrainTheOther, LocalDrainAndUndrain, Reload, RestartAll, RestartOne, Shorten};
    let mut events = [DrainTheOther, Shorten, LocalDrainAndUndrain, Reload, RestartOne, RestartAll].repeat(2);
    events.shuffle(&mut ChaCha8Rng::seed_from_u64(1));

    let mut mesh = Mesh::new();
    let (names, engines) = (["a", "b"], [(); 2].map(|()| mesh.engines.start(aggregated())));
    let mut other = polling_gateway(&mesh, "g0", &engines).await;
    mesh.seed = other.agent.mesh_addr();
    let mut gateway = polling_gateway(&mesh, "g1", &engines).await;
    let (mut drained, mut before) = (0, 0);
    seamctl(&gateway, "drain a --for 7days").await;
    for (step, event) in events.iter().enumerate() {
        let (name, other_name) = (gateway.agent.node().clone(), other.agent.node().clone());
        match event {
            DrainTheOther => {
                seamctl(&gateway, &format!("undrain {}", names[drained])).await;
                until("both gateways agree", async || other.engines().await.iter().all(|it| !it.draining)).await;
                drained = 1 - drained;
                seamctl(&gateway, &format!("drain {} --for 7days", names[drained])).await;
                before = requests(&engines[drained]);
            }
            Shorten => {
                let command = format!("drain {} --for {}h", names[drained], 24 - step);
                assert_prints(&gateway, &command, "This shortens an earlier order").await;
            }
            LocalDrainAndUndrain => {
                seamctl(&gateway, "drain").await;
                assert_prints(&gateway, "undrain", "except on drained engines").await;
            }
            Reload => _ = gateway.agent.reload_same_source().await.unwrap(),
            RestartOne => {
                stop_and_forget(&mesh, gateway).await;
                mesh.seed = other.agent.mesh_addr();
                gateway = polling_gateway(&mesh, name.as_str(), &engines).await;
            }
            RestartAll => {
                end([gateway, other]).await;
                mesh.seed = None;
                gateway = polling_gateway(&mesh, name.as_str(), &engines).await;
                mesh.seed = gateway.agent.mesh_addr();
                other = polling_gateway(&mesh, other_name.as_str(), &engines).await;
            }
        }
        for host in [&gateway, &gateway, &other, &other] {
            await_ready(host).await;
            assert_serves(&host.url(), step).await;
        }
        assert_eq!(requests(&engines[drained]), before, "after {:?}", &events[..=step]);
        std::mem::swap(&mut gateway, &mut other);
    }
    end([gateway, other]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pairs_of_engines_without_agents_are_taken_out_under_every_policy() {
    for policy in ["seam", "round_robin", "random"] {
        let mocks = Engines::default();
        let [p0, p1, d0, d1] = [(); 4].map(|()| mocks.start(options()));
        let roles = [(&*p0, Prefill), (&*p1, Prefill), (&*d0, Decode), (&*d1, Decode)];
        let gateway = Host::direct(&roles, &[&format!("gateway.policy={policy}")]).await;
        let views = gateway.engines().await;
        let name = |engine: &Engine| views.iter().find(|it| it.url == engine.url()).unwrap().name.clone();
        for (from, to, rail) in [(&p0, &d0, ""), (&p0, &d1, "/engine/nixl"), (&p1, &d0, "/rank2-rank3")] {
            let command = format!("take-out {}>{}{rail}", name(from), name(to));
            assert_prints(&gateway, &command, "set node.data_dir to keep orders").await;
        }
        for number in 0..4 {
            assert_serves(&gateway.url(), number).await;
        }
        assert_eq!([&p0, &p1, &d0, &d1].map(|engine| requests(engine)), [0, 4, 0, 4], "{policy}");
        seamctl(&gateway, &format!("put-back {}>{}/engine/nixl", name(&p0), name(&d0))).await;
        seamctl(&gateway, &format!("take-out {}>{}", name(&p1), name(&d1))).await;
        assert_serves(&gateway.url(), 4).await;
        assert_eq!([&p0, &p1, &d0, &d1].map(|engine| requests(engine)), [1, 4, 1, 4], "{policy}");
        gateway.ends().await;
    }
}
