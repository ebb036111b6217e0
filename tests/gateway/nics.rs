//! An agent's NICs, from a sysfs tree that the test writes.

use std::path::Path;

use seam_findings::Paths;
use seam_types::api::PathLine;
use seam_types::model::PathState;
use serde_json::Value;
use tempfile::TempDir;

use crate::engines::{Engines, Options, options};
use crate::mesh::{Mesh, PLAIN, end, plain};
use crate::support::common::until;

fn write(sysfs: &Path, file: &str, content: &str) {
    let path = sysfs.join("class").join(file);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, content).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_nic_is_named_by_any_member_unless_it_is_ignored() {
    let (mut mesh, sysfs) = (Mesh::new(), TempDir::new().unwrap());
    let set_rate = |device: &str, rate| write(sysfs.path(), &format!("infiniband/{device}/ports/1/rate"), rate);
    for device in ["mlx5_0", "mlx5_1", "mlx5_2"] {
        write(sysfs.path(), &format!("infiniband/{device}/ports/1/state"), "4: ACTIVE");
        set_rate(device, "400 Gb/sec (4X NDR)");
    }
    let nics = format!("[nics]\nsysfs = {:?}\nignore = ['mlx5_0']", sysfs.path());
    let (d0, g0) = (mesh.host_with("d0", "decode", options(), &nics).await, mesh.gateway().await);
    d0.shows(r#"seam_nic_fault{nic="mlx5_2",kv="true"} 0"#).await;
    ["mlx5_0", "mlx5_2"].into_iter().for_each(|device| set_rate(device, "100 Gb/sec (1X NDR)"));
    g0.sees("a finding names the NIC", |mesh| {
        mesh.findings.iter().any(|it| it.text.starts_with("mlx5_2 on d0 runs at 100 of 400 Gb/s since "))
    })
    .await;
    d0.shows(r#"seam_nic_fault{nic="mlx5_2",kv="true"} 1"#).await;
    let overview: Value = g0.documented("/v1/mesh", "Overview").await;
    let listed = overview["nics"]["d0"].as_array().unwrap().iter().map(|nic| (&nic["name"], nic["fault"].is_null()));
    assert!(listed.eq([(&"mlx5_1".into(), true), (&"mlx5_2".into(), false)]), "{overview}");
    end([d0, g0]).await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rail_has_the_bandwidth_of_its_device_unless_one_is_configured() {
    let (mut mesh, sysfs) = (Mesh::new(), TempDir::new().unwrap());
    // The loopback device poses as a physical one.
    write(sysfs.path(), "net/lo/device/vendor", "0x8086");
    write(sysfs.path(), "net/lo/speed", "25000");
    let rail = |name: &str| format!("[[rails]]\nname = '{name}'\ngroup = '{name}'\nbind = '127.0.0.1:0'\n");
    let more = format!("[nics]\nsysfs = {:?}\n{}{}bandwidth_gbps = 40\n", sysfs.path(), rail("r0"), rail("r1"));
    let p0 = mesh.host_with("p0", "prefill", options(), &more).await;
    let d0 = mesh.host_with("d0", "decode", options(), &more).await;
    until("both paths have their bandwidth", async || {
        let Paths { paths, .. } = p0.client.get("/v1/mesh/paths?from=p0").await.unwrap();
        paths.iter().map(|path| path.gbps).eq([25.0, 40.0])
    })
    .await;
    assert_eq!(p0.client.get::<Value>("/v1/mesh").await.unwrap().get("assumed_gbps"), None);
    let p1 = mesh.host_with("p1", "prefill", options(), &format!("[nics]\nsysfs = {:?}", sysfs.path())).await;
    until("the rail on the mesh's address keeps the default", async || {
        p1.client.get::<Value>("/v1/mesh").await.unwrap()["assumed_gbps"]["p1"]["mesh"] == 100.0
    })
    .await;
    end([p0, p1, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_rank_of_a_slow_nic_is_avoided() {
    let (mut mesh, engines, sysfs) = (Mesh::new(), Engines::default(), TempDir::new().unwrap());
    let set_rate = |device: &str, rate| write(sysfs.path(), &format!("infiniband/{device}/ports/1/rate"), rate);
    for device in ["mlx5_0", "mlx5_1"] {
        write(sysfs.path(), &format!("infiniband/{device}/ports/1/state"), "4: ACTIVE");
        set_rate(device, "400 Gb/sec (4X NDR)");
    }
    let decode = engines.start(Options { ranks: 2, ..options() });
    let (url, path) = (decode.url(), sysfs.path());
    let more = format!(
        "[nics]\nsysfs = {path:?}\n[[engines]]\nname = 'd0'\nurl = '{url}'\nrole = 'decode'\nnics = ['mlx5_0', 'mlx5_1']"
    );
    let (d0, client) = mesh.agent("d0", "decode", &more).await;
    let (p0, g0) = (mesh.host("p0", "prefill").await, mesh.gateway().await);
    g0.knows(2).await;
    until("the port has been read", async || client.text("/metrics").await.unwrap().contains("mlx5_0")).await;
    set_rate("mlx5_0", "100 Gb/sec (1X NDR)");
    let fault = "mlx5_0 runs at 100 of 400 Gb/s";
    until("the gateway knows the rank of the NIC", async || {
        let ranks = g0.engines().await.into_iter().filter(|it| it.name.as_str() == "d0").flat_map(|it| it.ranks);
        ranks.map(|rank| rank.nic_fault).eq([Some(fault.to_owned()), None])
    })
    .await;
    for number in 0..4 {
        let reply = g0.ask(PLAIN, &plain(number)).await;
        let why = g0.record(&reply).await.tries.pop().unwrap().decode_why;
        assert!(why.contains("rank 1, ") && why.contains(&format!("avoided d0 rank 0 ({fault})")), "{why}");
    }
    end([p0, g0]).await;
    d0.shutdown().await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_nic_at_either_end_limits_the_paths_over_its_rail() {
    let (mut mesh, trees) = (Mesh::new(), [(); 2].map(|()| TempDir::new().unwrap()));
    let [source, destination] = trees.each_ref().map(|sysfs| {
        write(sysfs.path(), "net/lo/device/vendor", "0x8086");
        write(sysfs.path(), "net/lo/operstate", "up");
        write(sysfs.path(), "net/lo/speed", "100000");
        format!(
            "[nics]\nsysfs = {:?}\n[[rails]]\nname = 'r0'\nbind = '127.0.0.1:0'\n[probe]\nbulk = '0B'\n",
            sysfs.path()
        )
    });
    let p0 = mesh.host_with("p0", "prefill", options(), &source).await;
    let d0 = mesh.host_with("d0", "decode", options(), &destination).await;
    for (host, sysfs, mbps, ratio) in [(&d0, &trees[1], "25000", 0.25), (&p0, &trees[0], "10000", 0.1)] {
        host.shows(r#"seam_nic_fault{nic="lo",kv="true"} 0"#).await;
        write(sysfs.path(), "net/lo/speed", mbps);
        until("the path has the NIC's share of its bandwidth", async || {
            let lines: Vec<PathLine> = p0.client.get("/v1/paths").await.unwrap();
            lines.iter().any(|it| it.health.bandwidth_ratio == Some(ratio) && it.health.state != PathState::Healthy)
        })
        .await;
    }
    end([p0, d0]).await;
}
