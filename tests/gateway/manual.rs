//! The config files shown in the manual, and those that `seamctl init` writes.

use std::path::Path;
use std::process::Command;

use seam_config::Config;
use seam_daemon::Agent;

use crate::engines::{Engines, expected_text, options};
use crate::mesh::{PLAIN, plain};
use crate::support::common::until;
use crate::support::http::post;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_role_starts_from_its_shortest_file_and_together_they_split_a_request() {
    let files = include_str!("../../docs/engines.md").split("```toml\n").skip(1);
    let files: Vec<&str> = files.map(|rest| rest.split_once("```").unwrap().0).collect();
    let decode = files[0].replace("prefill", "decode");
    let (dir, mocks) = (tempfile::tempdir().unwrap(), Engines::default());
    seamctl(dir.path(), "certs init ca").await;
    let (mut agents, mut engines) = (Vec::<Agent>::new(), Vec::new());
    for (name, file) in [("prefill-0", files[0]), ("decode-0", &decode), ("gateway-0", files[2])] {
        seamctl(dir.path(), &format!("certs issue ca {name} --out {name}")).await;
        // Only directories and addresses differ from the manual.
        let (own, engine) = (dir.path().join(name), mocks.start(options()));
        let file = file.replace("/etc/seam", own.to_str().unwrap()).replace("http://127.0.0.1:8000", &engine.url());
        let here = |line| if str::starts_with(line, "bind") { "bind = \"127.0.0.1:0\"" } else { line };
        let mut config = Config::from_toml(&file.lines().map(here).collect::<Vec<_>>().join("\n"), name).unwrap();
        config.mesh.seeds = agents.iter().map(|agent| agent.mesh_addr().unwrap().to_string()).collect();
        config.node.data_dir = own.join("data");
        config.api.bind.set_port(0);
        agents.push(Agent::start(config).await.unwrap());
        engines.push(engine);
    }
    split_a_request(agents, &mocks).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_set_up_by_init_split_a_request() {
    let (dir, mocks) = (tempfile::tempdir().unwrap(), Engines::default());
    seamctl(dir.path(), "init --hosts prefill,decode,gateway --cluster prod").await;
    let (mut agents, mut engines) = (Vec::<Agent>::new(), Vec::new());
    for role in ["prefill", "decode", "gateway"] {
        let engine = mocks.start(options());
        let mut args = format!("init --role {role} --name {role} --certs certs --address 127.0.0.1 --out {role}");
        args += " --set mesh.bind=127.0.0.1:0 --set api.bind=127.0.0.1:0";
        args.extend(agents.iter().map(|agent| format!(" --seed {}", agent.mesh_addr().unwrap())));
        if role == "gateway" {
            seamctl(dir.path(), &format!("{args} --set gateway.bind=127.0.0.1:0")).await;
        } else {
            let output = seamctl(dir.path(), &format!("{args} --engine {}", engine.url())).await;
            assert!(output.contains(&format!("\nengine   vllm at {}\n", engine.url())), "{output}");
        }
        agents.push(Agent::start(Config::load(&dir.path().join(role).join("agent.toml")).unwrap()).await.unwrap());
        engines.push(engine);
    }
    split_a_request(agents, &mocks).await;
}

async fn seamctl(dir: &Path, args: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(args.split(' ')).current_dir(dir);
    let done = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    assert!(done.status.success(), "{args}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

/// Waits until a request is split, then shuts the agents down. The third agent must be the gateway.
async fn split_a_request(agents: Vec<Agent>, mocks: &Engines) {
    let gateway = format!("http://{}", agents[2].gateway_addr().unwrap());
    until("a request is split", async || {
        let reply = post(&gateway, PLAIN, &plain(0)).await.unwrap();
        mocks.kv().fetched > 0 && reply.status == 200 && reply.choice(0) == expected_text(&plain(0))
    })
    .await;
    for agent in agents {
        agent.shutdown().await;
    }
}
