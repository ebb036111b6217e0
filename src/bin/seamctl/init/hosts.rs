//! Issues certificates for a list of hosts, and finds this host's certificate in a directory.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use seam_io::net::NodeIdentity;
use seam_io::net::certs::{CA_CERT, cluster_of, file_names, init_ca, issue};
use seam_types::model::NodeName;

use crate::exit::Failure;
use crate::shell::quote;

pub(super) const DEFAULT_CLUSTER: &str = "seam";
/// Maximum number of names in one message.
const NAMED: usize = 8;

/// The certificate directory after `issue_all`, with a report of the changes.
pub(super) struct Issued {
    pub(super) dir: PathBuf,
    pub(super) text: String,
    /// A host that still needs its files copied to it.
    new: NodeName,
    /// A host that `new` can use as its seed.
    seed: NodeName,
}

/// Issues a certificate for each of `hosts` that has none under `out`, so that the list can be extended later.
pub(super) fn issue_all(out: &Path, cluster: Option<&str>, hosts: &[String]) -> Result<Issued, Failure> {
    let name = |typed: &str| match typed.parse::<NodeName>() {
        Ok(name) if file_names(&name)[0] == CA_CERT => {
            Err(anyhow!("--hosts: found {typed:?}, which is reserved for the CA"))
        }
        name => name.map_err(|error| anyhow!("--hosts: {error}")),
    };
    let names = hosts.iter().flat_map(|hosts| hosts.split_whitespace()).map(name);
    let names = names.collect::<Result<Vec<_>, _>>().map_err(Failure::usage)?;
    let first = names
        .first()
        .cloned()
        .ok_or_else(|| Failure::usage(anyhow!("--hosts: found no name, allowed host names such as gpu-0,gpu-1")))?;
    let authority = out.join("authority");
    let dir = out.join("certs");
    // Hosts that already had certificates are assumed to be running.
    let seed = names_in(&dir).into_iter().next().unwrap_or_else(|| first.clone());
    let new = names.iter().find(|name| !has(&dir, name)).cloned().unwrap_or(first);
    let mut text = String::new();
    let [own, handed_out] = [&authority, &dir].map(|dir| std::fs::read(dir.join(CA_CERT)).ok());
    if handed_out.is_some() && handed_out != own {
        let dir = dir.display();
        let authority = authority.display();
        return Err(Failure::usage(anyhow!(
            "--hosts: {dir} was issued by a CA that is not in {authority}; restore that CA"
        )));
    }
    if own.is_some() {
        cluster_in(&authority, cluster)?;
    } else if out.join(CA_CERT).exists() {
        return Err(Failure::usage(anyhow!(
            "--hosts: found {}, from a cluster whose CA is not here; add hosts where the CA is, or start a new \
             cluster with another --out",
            out.join(CA_CERT).display()
        )));
    } else {
        let made = init_ca(&authority, cluster.unwrap_or(DEFAULT_CLUSTER)).map_err(Failure::usage)?;
        let _ = writeln!(
            text,
            "wrote {}, for a new cluster (keep it here and secret: it can issue certificates for any host)",
            made.key.display()
        );
    }
    for name in &names {
        let [cert, key] = file_names(name);
        let verb = if has(&dir, name) {
            "kept"
        } else {
            issue(&authority, &dir, name, &[]).map(|_| "wrote").map_err(Failure::failed)?
        };
        let _ = writeln!(text, "{verb} {} and {key}", dir.join(cert).display());
    }
    Ok(Issued { dir, text, new, seed })
}

impl Issued {
    pub(super) fn next(&self, is_in_pod: bool) -> String {
        let Self { new, seed, .. } = self;
        let [cert, key] = file_names(new);
        if is_in_pod {
            return format!(
                "Next: mount each agent's three files in its pod ({CA_CERT}, {cert} and {key} for {new}), and \
                 configure it there:\n  seamctl init --role ROLE --seed {seed} --certs DIR --out /etc/seam\n"
            );
        }
        let files = [CA_CERT, &cert, &key].map(|file| quote(&self.dir.join(file))).join(" ");
        format!(
            "Next: copy its three files to each host, and configure it there:\n  scp {files} {new}:\n  \
             sudo seamctl init --role ROLE --seed {seed} --certs . --out /etc/seam\n"
        )
    }
}

/// Returns the agent's name and cluster from a usable certificate in `dir`.
pub(super) fn identity(
    dir: &Path,
    name: Option<&NodeName>,
    usual: &[String; 2],
    cluster: Option<&str>,
) -> Result<(NodeName, String), Failure> {
    let cluster = cluster_in(dir, cluster)?;
    let name = own_name(dir, name, usual)?;
    let [cert, key] = file_names(&name).map(|file| dir.join(file));
    NodeIdentity::load(&cluster, &name, &dir.join(CA_CERT), &cert, &key).map_err(Failure::usage)?;
    Ok((name, cluster))
}

/// Returns the cluster of the CA in `dir`. Fails if it differs from `requested`, the value of `--cluster`.
fn cluster_in(dir: &Path, requested: Option<&str>) -> Result<String, Failure> {
    let cluster = cluster_of(dir).map_err(Failure::usage)?;
    match requested.filter(|requested| *requested != cluster) {
        Some(requested) => {
            let ca = dir.join(CA_CERT);
            Err(Failure::usage(anyhow!(
                "--cluster: found {requested:?}, but {} belongs to the cluster {cluster:?}",
                ca.display()
            )))
        }
        None => Ok(cluster),
    }
}

/// Chooses this agent's certificate in `dir`, and returns its name. If `requested` (`--name`) is given, the certificate
/// must have that name. Otherwise this picks the only certificate in `dir`, or else the one with a default name from
/// `usual`.
fn own_name(dir: &Path, requested: Option<&NodeName>, usual: &[String; 2]) -> Result<NodeName, Failure> {
    let there = names_in(dir);
    let own = usual.iter().filter_map(|name| name.parse().ok()).find(|name| there.contains(name));
    let found = match (requested, there.as_slice()) {
        (Some(requested), _) => there.contains(requested).then(|| requested.clone()),
        (None, [only]) => Some(only.clone()),
        (None, _) => own,
    };
    found.ok_or_else(|| {
        let wanted = requested.map_or(usual[0].as_str(), NodeName::as_str);
        let mut names: Vec<&str> = there.iter().map(NodeName::as_str).take(NAMED).collect();
        names.extend((there.len() > NAMED).then_some("…"));
        let has = if there.is_empty() {
            String::new()
        } else {
            format!("choose one with --name ({}), or ", names.join(", "))
        };
        Failure::usage(anyhow!(
            "--certs {}: found no {wanted}.pem with {wanted}-key.pem; {has}create them with \
             `seamctl init --hosts {wanted}` on the host that has the CA",
            dir.display()
        ))
    })
}

fn has(dir: &Path, name: &NodeName) -> bool {
    file_names(name).iter().all(|file| dir.join(file).exists())
}

pub(super) fn names_in(dir: &Path) -> Vec<NodeName> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten().filter(|file| file.file_name() != CA_CERT);
    let names = files.filter_map(|file| file.file_name().to_str()?.strip_suffix(".pem")?.parse().ok());
    let mut names: Vec<NodeName> = names.filter(|name| has(dir, name)).collect();
    names.sort();
    names
}
