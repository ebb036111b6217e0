//! Meshes that are joined by flags and one secret.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use super::*;

const FREE_MESH_PORT: &str = "--set mesh.bind=127.0.0.1:0 --set mesh.size=local";

fn new_secret() -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_seamctl")).arg("secret").output().unwrap();
    assert!(output.status.success());
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

/// A gateway or an agent with a secret file of its own.
struct Member {
    process: Gateway,
    name: String,
    /// Its flags, except for seeds.
    flags: String,
    secret_file: PathBuf,
    _dir: TempDir,
}

impl Member {
    async fn gateway(name: &str, secrets: &str, more: &str) -> Self {
        Self::start(name, secrets, "--port 0", more).await
    }

    async fn agent(name: &str, secrets: &str, (role, engine): (&str, &Engine), more: &str) -> Self {
        Self::start(name, secrets, &format!("--role {role} --engine {}", engine.url()), more).await
    }

    async fn start(name: &str, secrets: &str, kind: &str, more: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let secret_file = dir.path().join("secret");
        fs::write(&secret_file, secrets).unwrap();
        let flags = format!(
            "{kind} {FREE_MESH_PORT} --set api.bind=127.0.0.1:0 --set node.name={name} --secret-file {}",
            secret_file.display()
        );
        let process = Gateway::start(&format!("{flags} {more}")).await;
        Self { process, name: name.to_owned(), flags, secret_file, _dir: dir }
    }

    /// The `--seed` flag with which other members join through this one.
    fn seed(&self) -> String {
        format!("--seed {}", mesh_addr(&self.process))
    }

    /// Rewrites the secret file and waits until the running process has reloaded it.
    async fn set_secrets(&self, secrets: &str) {
        let changes = || self.process.log().matches("the cluster secret changed").count();
        let before = changes();
        fs::write(&self.secret_file, secrets).unwrap();
        until("the secrets are reloaded", async || changes() > before).await;
    }

    async fn restart(&mut self, secrets: &str, more: &str) {
        self.process.stop().await;
        fs::write(&self.secret_file, secrets).unwrap();
        self.process = Gateway::start(&format!("{} {more}", self.flags)).await;
    }

    async fn api(&self, route: &str) -> Vec<Value> {
        get(&self.process.url("Console", "/"), route).await.unwrap().json().as_array().unwrap().clone()
    }

    /// The generation and sequence number of `other`'s node record, as verified by this member.
    async fn record_of(&self, other: &Self) -> Option<(u64, u64)> {
        let records = self.api("/v1/records").await;
        let record = records.iter().find(|record| record["origin"] == *other.name && record["kind"] == "node")?;
        Some((record["generation"].as_u64()?, record["seq"].as_u64()?))
    }

    async fn is_in_mesh_with(&self, other: &Self) -> bool {
        self.api("/v1/members").await.iter().any(|it| it["node"] == *other.name && it["state"] != "down")
    }
}

fn mesh_addr(process: &Gateway) -> String {
    only_line(&process.banner(), "Mesh").split_whitespace().nth(1).unwrap().to_owned()
}

/// Waits until every member has verified the current node record of every other member.
async fn converge(members: &[&Member]) {
    for origin in members {
        until("the origin has its own record", async || origin.record_of(origin).await.is_some()).await;
        let current = origin.record_of(origin).await;
        for member in members {
            let what = format!("{} has the record of {}", member.name, origin.name);
            until(&what, async || member.record_of(origin).await >= current).await;
        }
    }
}

/// Runs `work` while requests go through `gateway`, none of which may fail.
async fn under_load(gateway: &Member, work: impl Future<Output = ()>) {
    let is_done = Cell::new(false);
    let load = async {
        while !is_done.get() {
            gateway.process.complete().await;
        }
        gateway.process.complete().await;
    };
    tokio::join!(load, async {
        work.await;
        is_done.set(true);
    });
}

#[tokio::test]
async fn agents_join_by_flags_and_serve_a_split_request() {
    let secret = new_secret();
    let (prefill, decode) = (engine(Kind::Sglang, Role::Prefill), engine(Kind::Sglang, Role::Decode));
    let gateway = Member::gateway("g", &secret, "").await;
    let p0 = Member::agent("p0", &secret, ("prefill", &prefill), &gateway.seed()).await;
    let line = format!("--role decode --engine {} {FREE_MESH_PORT} {}", decode.url(), gateway.seed());
    let mut d0 = Gateway::spawn_with(&format!("{line} --set api.bind=127.0.0.1:0"), &[("SEAM_SECRET", &secret)]);
    gateway.process.wait_until_up(2).await;
    assert_eq!(gateway.process.complete().await, format!("{}>{}", prefill.name(), decode.name()));
    let has_path =
        async || p0.api("/v1/paths").await.iter().any(|path| path["health"]["sample_count"].as_u64() > Some(0));
    until("the prefill host probes its path to the decode host", has_path).await;

    d0.stop().await;
    assert_eq!(fs::read_dir(d0.dir.path().join("home")).unwrap().count(), 0);
    assert!(!d0.log().contains("ERROR") && !d0.log().contains("/var/lib"), "{}", d0.log());
    for process in [&gateway.process, &p0.process, &d0] {
        assert!(!(process.log() + &process.banner()).contains(&secret[6..]));
    }
}

#[tokio::test]
async fn a_killed_agent_without_a_data_directory_rejoins_under_its_name() {
    let (secret, worker) = (new_secret(), worker());
    let gateway = Member::gateway("g", &secret, "").await;
    let same_port = format!("--set mesh.bind={} --set rails=[] {}", ports::free(), gateway.seed());
    let mut agent = Member::agent("d0", &secret, ("both", &worker), &same_port).await;
    converge(&[&gateway, &agent]).await;
    for more in [same_port, gateway.seed()] {
        let before = gateway.record_of(&agent).await.map(|(generation, _)| generation);
        agent.process.signal(Signal::KILL);
        agent.process.exit_code().await;
        agent.process = Gateway::start(&format!("{} {more}", agent.flags)).await;
        let is_back = async || gateway.record_of(&agent).await.map(|(generation, _)| generation) > before;
        until("the gateway knows the new process", is_back).await;
        gateway.process.wait_until_up(1).await;
        assert_eq!(gateway.process.complete().await, worker.name());
    }
}

#[tokio::test]
async fn a_wrong_secret_or_cluster_name_is_named_on_both_sides() {
    let (secret, worker) = (new_secret(), worker());
    for (theirs, more, cause) in
        [(new_secret(), "", "wrong secret"), (secret.clone(), "--set node.cluster=other", "wrong cluster name")]
    {
        let gateway = Member::gateway("g", &secret, "").await;
        let stranger = Member::agent("d0", &theirs, ("both", &worker), &format!("{more} {}", gateway.seed())).await;
        for member in [&gateway, &stranger] {
            until(cause, async || member.process.log().contains(cause)).await;
            assert_eq!(member.api("/v1/members").await.len(), 1);
        }
    }
}

#[tokio::test]
async fn a_passphrase_is_refused_with_the_reason() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("secret");
    fs::write(&path, "hunter2\n").unwrap();
    let line = format!("{FREE_PORTS} {FREE_MESH_PORT}");
    let from_file = Gateway::spawn(&format!("{line} --secret-file {}", path.display()));
    let from_env = Gateway::spawn_with(&line, &[("SEAM_SECRET", "hunter2")]);
    for (mut process, status, origin) in [(from_file, 1, path.as_path()), (from_env, 2, Path::new("SEAM_SECRET"))] {
        assert_eq!(process.exit_code().await, Some(status));
        let message = only_line(&process.log(), "guessed offline");
        assert!(message.contains(origin.to_str().unwrap()) && !message.contains("hunter2"), "{message}");
    }
}

#[tokio::test]
async fn running_agents_rotate_the_secret_without_a_failed_request() {
    let (old, new, workers) = (new_secret(), new_secret(), [worker(), worker(), worker()]);
    let gateway = Member::gateway("g", &old, "").await;
    let agent = Member::agent("d0", &old, ("both", &workers[0]), &gateway.seed()).await;
    let left_behind = Member::agent("old", &old, ("both", &workers[2]), &gateway.seed()).await;
    gateway.process.wait_until_up(2).await;
    converge(&[&gateway, &agent, &left_behind]).await;

    for secrets in [format!("{old} {new}"), format!("{new} {old}"), new.clone()] {
        under_load(&gateway, async {
            agent.set_secrets(&secrets).await;
            converge(&[&gateway, &agent]).await;
            gateway.set_secrets(&secrets).await;
            converge(&[&gateway, &agent]).await;
        })
        .await;
    }
    under_load(&gateway, async {
        for member in [&gateway, &agent] {
            until("the member with the old secret is out of the mesh", async || {
                !member.is_in_mesh_with(&left_behind).await
            })
            .await;
            until("the member with the old secret has lost its peers too", async || {
                !left_behind.is_in_mesh_with(member).await
            })
            .await;
        }
    })
    .await;

    // On a busy machine, the gateway may first stop using that member's engine for another reason.
    let is_final = |detail: &str| detail.starts_with("its agent is gone, and") && !detail.contains("nothing proves");
    let is_abandoned = |engine: &Value| engine["name"] == "old" && is_final(engine["detail"].as_str().unwrap());
    until("the gateway stops using that member's engine", async || {
        gateway.api("/v1/engines").await.iter().any(is_abandoned)
    })
    .await;

    let newcomer = Member::agent("d1", &new, ("both", &workers[1]), &agent.seed()).await;
    converge(&[&gateway, &agent, &newcomer]).await;
}

#[tokio::test]
async fn rolling_restarts_rotate_the_secret() {
    let (old, new, worker) = (new_secret(), new_secret(), worker());
    let mut gateway = Member::gateway("g", &old, "").await;
    let mut agent = Member::agent("d0", &old, ("both", &worker), &gateway.seed()).await;
    for secrets in [format!("{old} {new}"), format!("{new} {old}"), new.clone()] {
        for restarts_gateway in [false, true] {
            let (member, seed) = if restarts_gateway { (&mut gateway, &agent) } else { (&mut agent, &gateway) };
            member.restart(&secrets, &seed.seed()).await;
            converge(&[&gateway, &agent]).await;
            gateway.process.wait_until_up(1).await;
            assert_eq!(gateway.process.complete().await, worker.name());
        }
    }
}

#[tokio::test]
async fn certificates_are_renewed_even_while_the_secret_file_is_broken() {
    let (secret, worker) = (new_secret(), worker());
    let gateway = Member::gateway("g", &secret, "--set tls.renew_every=1s").await;
    let more = format!("--set tls.renew_every=1s {}", gateway.seed());
    let agent = Member::agent("d0", &secret, ("both", &worker), &more).await;
    gateway.process.wait_until_up(1).await;
    fs::write(&agent.secret_file, &secret[..20]).unwrap();
    until("the file is refused", async || agent.process.log().contains("found 14 digits")).await;

    let renewals = || agent.process.log().matches("renewed the mesh certificate").count();
    let (before, record) = (renewals(), agent.record_of(&agent).await);
    under_load(&gateway, until("the certificate is renewed three times", async || renewals() >= before + 3)).await;
    until("the gateway has the new certificate", async || gateway.record_of(&agent).await > record).await;
    only_line(&agent.process.log(), "failed to reload");
    for member in [&gateway, &agent] {
        let metrics = get(&member.process.url("Console", "/"), "/metrics").await.unwrap();
        let mut refusals = metrics.text().lines().filter(|line| line.contains("reason=\"bad_"));
        assert!(refusals.all(|line| line.ends_with(" 0")), "{}", metrics.text());
    }
}

#[tokio::test]
async fn the_engine_of_a_killed_agent_with_an_accepted_secret_still_serves() {
    let (secret, worker) = (new_secret(), worker());
    let gateway = Member::gateway("g", &secret, "").await;
    let agent = Member::agent("d0", &secret, ("both", &worker), &gateway.seed()).await;
    gateway.process.wait_until_up(1).await;
    agent.process.signal(Signal::KILL);
    until("the gateway has verified that the engine is the same process", async || {
        gateway.process.log().contains("the same process still answers")
    })
    .await;
    assert_eq!(gateway.process.complete().await, worker.name());
}

#[tokio::test]
async fn another_process_is_refused_before_a_silent_agent_is_declared_down() {
    let (secret, worker) = (new_secret(), worker());
    // At this size, the mesh needs at least 12 s to declare a member down.
    let gateway = Member::gateway("g", &secret, "--set mesh.size=wan --set gateway.wait=100ms").await;
    let more = format!("--set mesh.size=wan {}", gateway.seed());
    let agent = Member::agent("d0", &secret, ("both", &worker), &more).await;
    gateway.process.wait_until_up(1).await;
    agent.process.signal(Signal::STOP);
    worker.restart().await.unwrap();

    let body = json!({"model": "tiny", "prompt": "Hello", "max_tokens": 1});
    let complete = async || post(&gateway.process.origin(), "/v1/completions", &body).await.unwrap().status;
    // Once the report is stale, either a request's own check or the periodic one finds the other process first.
    let cause = "and another process answers at its address";
    until("the report is stale", async || complete().await == 503 && gateway.process.log().contains(cause)).await;
    let before = worker.requests("/v1/completions");
    assert_eq!((complete().await, worker.requests("/v1/completions")), (503, before));
}
