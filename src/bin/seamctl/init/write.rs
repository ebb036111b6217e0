//! Writes the files of a setup, all or none, and prints the next steps.

use std::fmt::Write as _;
use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use rustix::fs::Mode;
use seam_config::Config;
use seam_engines::EngineKind;
use seam_io::net::DEFAULT_MESH_PORT;
use seam_io::net::certs::{CA_CERT, file_names};
use seam_io::text::read_text;
use seam_tools::setup::{CONFIG_FILE, UNIT_FILE, is_hidden};

use super::hosts::DEFAULT_CLUSTER;
use super::is_in_pod;
use super::resolve::{Resolved, is_system_wide};
use crate::exit::Failure;
use crate::output::Output;
use crate::shell::quote;
use crate::table::role_name;

/// The directories in which packages install the unit.
const PACKAGED_UNITS: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];
/// Where to install the binary if it is currently in a home directory, because the systemd unit hides home directories
/// from the service.
const LOCAL_BIN: &str = "/usr/local/bin";

/// Writes the files to `out`. Returns a report of what was detected, what was written, and the next steps.
pub(super) fn write(resolved: &Resolved, out: &Path, force: bool) -> Result<String, Failure> {
    let setup = &resolved.setup;
    let (text, config) = setup.config().map_err(Failure::usage)?;
    let agent = std::env::current_exe().map_err(Failure::failed)?.with_file_name("seam-agent");
    let is_hidden = is_hidden(&agent);
    let program = if is_hidden { Path::new(LOCAL_BIN).join("seam-agent") } else { agent.clone() };
    let mut contents = vec![(CONFIG_FILE, text), (UNIT_FILE, setup.unit(&program, &config.node.data_dir))];
    let [cert, key] = file_names(&setup.name);
    if let Some(certs) = &resolved.certs {
        for name in [CA_CERT, &cert, &key] {
            let path = certs.join(name);
            let unread = |error| Failure::usage(anyhow!("--certs: {}: {error}", path.display()));
            contents.push((name, read_text(&path).map_err(unread)?));
        }
    }
    let differs = |(name, text): &&(&str, String)| {
        out.join(name).exists() && read_text(&out.join(name)).ok().as_ref() != Some(text)
    };
    if !force && let Some((name, _)) = contents.iter().find(differs) {
        return Err(exists(&out.join(name)));
    }
    let is_for_service = is_system_wide(&setup.dir) && rustix::process::geteuid().is_root();
    if is_for_service {
        // The service's user must be able to enter the directories created here.
        rustix::process::umask(Mode::WGRP | Mode::WOTH);
    }
    let is_replaced = out.join(CONFIG_FILE).exists();
    let names: Vec<&str> = contents.iter().map(|(name, _)| *name).collect();
    let output = Output::in_folder(out, &names, &[])?;
    let mut files = Vec::new();
    for (name, text) in &contents {
        let mut file = output.begin_with(if *name == key { 0o600 } else { 0o666 })?;
        let shared = if is_for_service { share(file.as_file(), out, *name == key) } else { Ok(()) };
        shared.and_then(|()| file.write_all(text.as_bytes())).map_err(|error| output.cannot(name, &error))?;
        files.push(file);
    }
    output.finish(files)?;
    let wrote = format!("wrote    {}: {}\n", out.display(), names.join(", "));
    Ok(found(resolved, &config) + &wrote + &next(resolved, &config, out, is_hidden.then_some(agent), is_replaced))
}

pub(super) fn exists(path: &Path) -> Failure {
    Failure::usage(anyhow!("{} exists already; --force overwrites it", path.display()))
}

/// Makes a file readable by the service's user regardless of root's umask. A private key is readable only by its owner
/// and the directory's group.
fn share(file: &std::fs::File, folder: &Path, is_key: bool) -> std::io::Result<()> {
    fchown(file, None, Some(folder.metadata()?.gid()))?;
    file.set_permissions(Permissions::from_mode(if is_key { 0o640 } else { 0o644 }))
}

fn found(Resolved { setup, is_address_found, has_engine, other_ports, .. }: &Resolved, config: &Config) -> String {
    let roles: Vec<&str> = config.node.roles.iter().copied().map(role_name).collect();
    let address_note = if setup.address.is_loopback() {
        ", which other hosts cannot reach"
    } else if *is_address_found {
        " (if other hosts reach it over another network, use --address)"
    } else {
        ""
    };
    let mut text =
        format!("agent    {}, {}, at {}{address_note}\n", config.node.name, roles.join(" and "), setup.address.host);
    let seeds = &config.mesh.seeds;
    let _ = if seeds.is_empty() {
        writeln!(text, "seeds    none: the agent waits until another agent names it with --seed")
    } else {
        writeln!(text, "seeds    {}", seeds.join(", "))
    };
    if let Some(dir) = &setup.throw_away {
        let _ = writeln!(text, "trust    only agents on this machine, through a development CA in {}", dir.display());
    }
    if let Some(engine) = &config.engine {
        let engine_note = match engine.kind {
            _ if *has_engine => "",
            EngineKind::Vllm => "; not responding (to use another engine: --engine URL, --set engine.kind=sglang)",
            EngineKind::Sglang | EngineKind::Openai => "; not responding (to use another engine: --engine URL)",
        };
        let _ = writeln!(text, "engine   {} at {}{engine_note}", engine.kind.as_str(), engine.url);
    }
    if let Some(gateway) = &config.gateway {
        let _ = writeln!(text, "gateway  http://{}/v1", gateway.bind);
    }
    for port in &setup.rdma {
        let _ = writeln!(text, "RDMA     {} at {}: its network is measured too", port.name, port.ip);
    }
    if !other_ports.is_empty() {
        let _ = writeln!(
            text,
            "RDMA     {}: no rail (down, InfiniBand, or no IP address); probed if possible",
            other_ports.join(", ")
        );
    }
    text
}

/// Lists the commands to run next. `hidden` is the agent's binary, if it is in a place where a service cannot run it.
/// If `is_replaced`, an agent may still be running with the previous configuration.
fn next(
    Resolved { setup, certs, .. }: &Resolved,
    config: &Config,
    out: &Path,
    hidden: Option<PathBuf>,
    is_replaced: bool,
) -> String {
    let file = quote(&out.join(CONFIG_FILE));
    let mut steps = Vec::new();
    let can_start = certs.is_some() || setup.throw_away.is_some();
    if !can_start {
        let [cert, key] = file_names(&setup.name);
        let name = &setup.name;
        steps.push("# This agent has no certificate yet. On the host that has, or will have, the CA:".to_owned());
        let cluster =
            if setup.cluster == DEFAULT_CLUSTER { String::new() } else { format!(" --cluster {}", setup.cluster) };
        steps.push(format!("seamctl init --hosts {name}{cluster}"));
        steps.push(format!(
            "# Copy {CA_CERT}, {cert} and {key} here, and repeat this command with --force --certs DIR."
        ));
    } else if is_in_pod() {
        steps.push(format!("seam-agent --config {file}"));
    } else if is_system_wide(&setup.dir) {
        let is_packaged = PACKAGED_UNITS.iter().any(|units| Path::new(units).join(UNIT_FILE).exists());
        steps.extend(hidden.map(|agent| format!("sudo install {} {LOCAL_BIN}", quote(&agent))));
        if !is_packaged {
            steps.push("sudo useradd --system --user-group --no-create-home --shell /usr/sbin/nologin seam".to_owned());
        }
        let [_, key] = file_names(&setup.name).map(|file| out.join(file));
        if key.metadata().is_ok_and(|key| key.gid() == 0) {
            steps.push(format!("sudo chgrp seam {}", quote(&key)));
        }
        let mut unit = "seam-agent".to_owned();
        let mut enabled = if is_packaged { unit.clone() } else { quote(&setup.dir.join(UNIT_FILE)) };
        if setup.dir != Path::new("/etc/seam") {
            // A second agent on a host needs its own unit name.
            unit = format!("seam-agent-{}", setup.name);
            steps.push(format!("sudo cp {} /etc/systemd/system/{unit}.service", quote(&out.join(UNIT_FILE))));
            enabled.clone_from(&unit);
        }
        steps.push(format!("sudo systemctl enable --now {enabled}"));
        steps.extend(is_replaced.then(|| format!("sudo systemctl restart {unit}")));
    } else {
        steps.push(format!("seamctl doctor --config {file}"));
        steps.push(format!("seam-agent --config {file} &"));
    }
    if can_start {
        let agent = if setup.port == DEFAULT_MESH_PORT {
            String::new()
        } else {
            format!(" --agent http://{}", config.api.bind)
        };
        // The service runs as the user seam, and its API serves only that user and root.
        let sudo = if is_system_wide(&setup.dir) && !is_in_pod() { "sudo " } else { "" };
        steps.push(format!("{sudo}seamctl status --all{agent}"));
    }
    format!("Next:\n  {}\n", steps.join("\n  "))
}
