//! The files that the manual shows.

use std::process::Command;

use seam::agent::Agent;
use seam::config::Config;

use crate::common::until;
use crate::mesh::{PLAIN, plain};
use crate::vllm::client::post;
use crate::vllm::{Engine, Fabric, Options, expected_text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_role_starts_from_its_shortest_file_and_together_they_split_a_request() {
    let files = include_str!("../../docs/engines.md").split("```toml\n").skip(1);
    let files: Vec<&str> = files.map(|rest| rest.split_once("```").unwrap().0).collect();
    let decode = files[0].replace("prefill", "decode");
    let (dir, fabric) = (tempfile::tempdir().unwrap(), Fabric::new());
    let certs = |words: &[&str]| {
        let done = Command::new(env!("CARGO_BIN_EXE_seamctl")).arg("certs").args(words).current_dir(&dir).output();
        assert!(done.unwrap().status.success(), "{words:?}");
    };
    certs(&["init", "ca"]);
    let (mut agents, mut engines) = (Vec::<Agent>::new(), Vec::new());
    for (name, file) in [("prefill-0", files[0]), ("decode-0", &decode), ("gateway-0", files[2])] {
        certs(&["issue", "ca", name, "--out", name]);
        // Only folders and addresses are others here.
        let (own, engine) = (dir.path().join(name), Engine::start(&fabric, Options::default()).await);
        let file = file.replace("/etc/seam", own.to_str().unwrap()).replace("http://127.0.0.1:8000", &engine.url());
        let here = |line| if str::starts_with(line, "bind") { "bind = \"127.0.0.1:0\"" } else { line };
        let mut config = Config::from_toml(&file.lines().map(here).collect::<Vec<_>>().join("\n"), name).unwrap();
        config.mesh.seeds = agents.iter().map(|agent| agent.mesh_addr().unwrap().to_string()).collect();
        config.node.data_dir = own.join("data");
        config.api.bind.set_port(0);
        agents.push(Agent::start(config).await.unwrap());
        engines.push(engine);
    }
    let gateway = format!("http://{}", agents[2].gateway_addr().unwrap());
    until("a request is split", async || {
        let reply = post(&gateway, PLAIN, &plain(0)).await.unwrap();
        fabric.fetched() > 0 && reply.status == 200 && reply.choice(0) == expected_text(&plain(0))
    })
    .await;
    for agent in agents {
        agent.shutdown().await;
    }
}
