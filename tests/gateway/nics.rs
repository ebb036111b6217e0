//! An agent's NICs, from a sysfs tree that the test writes.

use std::path::Path;

use seam::console::Paths;
use serde_json::Value;
use tempfile::TempDir;

use crate::engines::options;
use crate::mesh::{Mesh, end};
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
    d0.shows(r#"seam_nic_fault{nic="mlx5_2"} 0"#).await;
    ["mlx5_0", "mlx5_2"].into_iter().for_each(|device| set_rate(device, "100 Gb/sec (1X NDR)"));
    g0.sees("a finding names the NIC", |mesh| {
        mesh.findings.iter().any(|it| it.text.starts_with("mlx5_2 on d0 runs at 100 of 400 Gb/s since "))
    })
    .await;
    d0.shows(r#"seam_nic_fault{nic="mlx5_2"} 1"#).await;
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
