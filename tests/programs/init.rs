//! `seamctl init` and `seamctl files`, run in an empty directory.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use seam_config::{Config, Credentials};
use seam_types::model::Role;
use tempfile::TempDir;

/// Runs `seamctl` and returns its exit status and combined output.
fn seamctl(dir: &TempDir, args: &str) -> (i32, String) {
    seamctl_with(dir, args, &[])
}

fn seamctl_with(dir: &TempDir, args: &str, env: &[(&str, &str)]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(args.split(' ')).current_dir(dir).env("HOME", dir.path()).stdin(Stdio::null());
    // The tests themselves may run in a pod.
    command.env_remove("KUBERNETES_SERVICE_HOST").envs(env.iter().copied());
    let done = command.output().unwrap();
    (done.status.code().unwrap(), String::from_utf8([done.stdout, done.stderr].concat()).unwrap())
}

fn done(dir: &TempDir, args: &str) -> String {
    let (status, output) = seamctl(dir, args);
    assert_eq!(status, 0, "{args}: {output}");
    output
}

fn config(dir: &TempDir, out: &str) -> Config {
    Config::load(&dir.path().join(out).join("agent.toml")).unwrap()
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(dir).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// A free port, on which no engine listens.
fn no_engine() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

#[test]
fn two_agents_on_one_machine_share_only_a_ca() {
    let (dir, port) = (TempDir::new().unwrap(), no_engine());
    let output = done(&dir, &format!("init --role Prefill,gateway --engine {port} --cluster try --out p"));
    assert!(
        output.contains("; not responding") && output.contains("  seam-agent --config p/agent.toml &\n"),
        "{output}"
    );
    let output = done(&dir, &format!("init --engine localhost:{port}/v1 --port 7991 --seed localhost --out d"));
    assert!(output.ends_with("  seamctl status --all --agent http://127.0.0.1:7990\n"), "{output}");
    let (first, second) = (config(&dir, "p"), config(&dir, "d"));
    assert_eq!(
        (&first.node.roles[..], &second.node.roles[..]),
        (&[Role::Prefill, Role::Router][..], &[Role::Decode][..])
    );
    assert_eq!(first.credentials(), Credentials::Dev { dir: dir.path().join(".local/state/seam/dev-ca") });
    assert_eq!(first.credentials(), second.credentials());
    assert_eq!(first.node.cluster, "try");
    assert_ne!(first.node.name, second.node.name);
    assert_ne!(first.node.data_dir, second.node.data_dir);
    assert_eq!(second.engine.unwrap().url.to_string(), format!("http://localhost:{port}"));
    assert_eq!((first.gateway.unwrap().bind.to_string(), second.gateway), ("127.0.0.1:7985".to_owned(), None));
}

#[test]
fn hosts_can_be_added_and_each_gets_only_its_own_key() {
    let dir = TempDir::new().unwrap();
    done(&dir, "init --hosts a,b --cluster prod");
    let key = fs::read(dir.path().join("certs/b-key.pem")).unwrap();
    let output = done(&dir, "init --hosts b c");
    assert!(output.starts_with("kept ./certs/b.pem and b-key.pem\nwrote ./certs/c.pem and c-key.pem\n"), "{output}");
    assert!(
        output.contains("c-key.pem c:\n") && output.contains(" --seed a "),
        "a new host uses an earlier one as its seed: {output}"
    );
    assert_eq!(names(dir.path()), ["authority", "certs"]);
    done(&dir, "init --role gateway --name b --address 192.0.2.2 --certs certs --out b");
    let own = dir.path().join("b");
    assert_eq!(names(&own), ["agent.toml", "b-key.pem", "b.pem", "ca.pem", "seam-agent.service"]);
    assert_eq!(fs::read(own.join("b-key.pem")).unwrap(), key);
    assert_eq!(fs::metadata(own.join("b-key.pem")).unwrap().permissions().mode() & 0o777, 0o600);
    // The only certificate in the directory supplies the node's identity.
    done(&dir, "init --role gateway --address 192.0.2.3 --out b --force");
    let config = config(&dir, "b");
    assert_eq!((config.node.name.as_str(), config.node.cluster.as_str()), ("b", "prod"));
    assert_eq!(config.tls.key, Some(own.join("b-key.pem")));
    assert_eq!(fs::read(own.join("b-key.pem")).unwrap(), key);
    let (status, output) = seamctl(&dir, "init --hosts d --out b");
    assert!(status == 2 && output.contains("found b/ca.pem, from a cluster whose CA is not here"), "{output}");
}

#[test]
fn a_host_without_certificates_is_told_how_to_get_them() {
    let dir = TempDir::new().unwrap();
    let output = done(&dir, "init --role gateway --name front --address 192.0.2.2 --seed 192.0.2.1");
    assert!(output.contains("  seamctl init --hosts front\n"), "the suggested command names no cluster: {output}");
    assert_eq!(config(&dir, ".").tls.cert, Some(dir.path().join("front.pem")));
}

#[test]
fn the_next_steps_in_a_pod_need_no_host_tools() {
    let dir = TempDir::new().unwrap();
    let in_pod = |args| {
        let (status, output) = seamctl_with(&dir, args, &[("KUBERNETES_SERVICE_HOST", "127.0.0.1")]);
        assert_eq!(status, 0, "{output}");
        let next = output.split_once("Next:").unwrap().1.to_owned();
        assert!(["scp", "sudo", "useradd", "systemctl"].iter().all(|tool| !next.contains(tool)), "{next}");
        next
    };
    let next = in_pod("init --hosts a");
    assert!(next.contains("(ca.pem, a.pem and a-key.pem for a)"), "{next}");
    let next = in_pod("init --role gateway --address 192.0.2.2 --certs certs --out a");
    assert_eq!(next, "\n  seam-agent --config a/agent.toml\n  seamctl status --all\n");
}

#[tokio::test]
async fn an_engine_that_was_started_for_the_other_role_is_refused() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let args = format!("init --role decode --engine {}", listener.local_addr().unwrap());
    let engine = axum::Router::new().fallback(|| async { r#"{"disaggregation_mode": "prefill"}"# });
    tokio::spawn(axum::serve(listener, engine).into_future());
    let (status, output) = tokio::task::spawn_blocking(move || seamctl(&TempDir::new().unwrap(), &args)).await.unwrap();
    assert!(status == 2 && output.contains("was started for prefill; use --role prefill"), "{output}");
}

#[test]
fn invalid_input_is_reported_and_nothing_is_written() {
    let dir = TempDir::new().unwrap();
    done(&dir, "init --hosts a,b");
    done(&dir, "init --role gateway --out taken");
    done(&dir, "init --hosts a --out other");
    fs::copy(dir.path().join("certs/ca.pem"), dir.path().join("other/certs/ca.pem")).unwrap();
    fs::write(dir.path().join("other/a-key.pem"), "somebody's").unwrap();
    let before = fs::read(dir.path().join("taken/agent.toml")).unwrap();
    for (args, expected) in [
        ("--role gateway --out taken --port 7991", "taken/agent.toml exists already; --force"),
        ("--role gateway --certs certs --name a --out other", "other/a-key.pem exists already; --force"),
        ("--role gateway --certs other/certs", "other/certs/a.pem"),
        ("--hosts a --out other", "other/certs was issued by a CA that is not in other/authority"),
        ("--role both", "allowed prefill, decode, gateway"),
        ("--role gateway --engine 8000", "--engine needs --role prefill or decode"),
        ("--role gateway --seed http://a", "allowed a host's name or IP address"),
        ("--role gateway --address 0.0.0.0", "allowed one IP address or name of this host"),
        ("--role gateway --port 80", "allowed a whole number, 1025 to 63000"),
        ("--role gateway --set gateway.wiat=1s --out new", "gateway.wiat: unknown key"),
        (
            "--role gateway --set mesh.seeds=[\"a\"] --out new",
            "--set: found mesh.seeds, which other keys are derived from",
        ),
        ("--role gateway --certs nowhere", "nowhere/ca.pem: No such file"),
        ("--role gateway --certs certs --name c", "found no c.pem with c-key.pem; choose one with --name (a, b)"),
        (
            "--role gateway --certs certs --cluster prod",
            "--cluster: found \"prod\", but certs/ca.pem belongs to the cluster",
        ),
        ("--hosts c,d/e", "--hosts: "),
        ("--hosts ca", "--hosts: found \"ca\""),
    ] {
        let (status, output) = seamctl(&dir, &format!("init {args}"));
        assert!(status == 2 && output.contains(expected), "{args}: {status}, {output}");
    }
    assert_eq!(names(dir.path()), ["authority", "certs", "other", "taken"]);
    assert_eq!(names(&dir.path().join("certs")).len(), 5);
    assert_eq!(fs::read(dir.path().join("taken/agent.toml")).unwrap(), before);
}

#[test]
fn the_bundled_files_match_their_sources() {
    let dir = TempDir::new().unwrap();
    for (what, source) in [
        ("dashboard", "testbed/monitoring/grafana/seam.json"),
        ("unit", "configs/seam-agent.service"),
        ("config", "configs/seam.toml"),
    ] {
        assert_eq!(done(&dir, &format!("files {what}")), fs::read_to_string(source).unwrap());
    }
    assert_eq!(done(&dir, "files alerts --out rules"), "wrote rules/rules.yml\nwrote rules/alerts.yml\n");
    assert_eq!(
        fs::read(dir.path().join("rules/alerts.yml")).unwrap(),
        fs::read("testbed/monitoring/prometheus/alerts.yml").unwrap()
    );
    done(&dir, "files K8s --out base");
    assert_eq!(names(&dir.path().join("base")), names(Path::new("configs/k8s")));
}

/// The text of every file below `dir`, by its relative path.
fn tree(dir: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for name in names(dir) {
        let path = dir.join(&name);
        if path.is_dir() {
            files.extend(tree(&path).into_iter().map(|(inner, text)| (format!("{name}/{inner}"), text)));
        } else {
            files.insert(name, fs::read_to_string(path).unwrap());
        }
    }
    files
}

#[test]
fn the_helm_chart_is_written_whole_and_has_the_programs_version() {
    let dir = TempDir::new().unwrap();
    done(&dir, "files helm --out charts/seam");
    let (written, source) = (tree(&dir.path().join("charts/seam")), tree(Path::new("configs/helm/seam")));
    assert_eq!(written.keys().collect::<Vec<_>>(), source.keys().collect::<Vec<_>>());
    assert!(written == source);
    let version = env!("CARGO_PKG_VERSION");
    assert!(written["Chart.yaml"].contains(&format!("\nversion: {version}\nappVersion: \"{version}\"\n")));

    let (status, output) = seamctl(&dir, "files helm");
    assert!(status == 2 && output.contains("--out DIR"), "{status}, {output}");
}
