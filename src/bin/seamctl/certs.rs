//! `seamctl secret` and `seamctl certs`: who may join a mesh.

use std::path::PathBuf;

use clap::Subcommand;
use seam::model::{InvalidName, NodeName};
use seam::net::certs::{CertsError, init_ca, issue};
use seam::unstable::Secrets;

use crate::exit::{Failure, print};

pub(crate) const SECRET_EXAMPLES: &str = "Examples:\n  \
    (umask 077; seamctl secret > seam.secret)\n  \
    seam-agent --host 0.0.0.0 --secret-file seam.secret\n  \
    seam-agent --role decode --engine http://127.0.0.1:8000 --seed GATEWAY --secret-file seam.secret\n\n\
    Whoever holds the secret can join under any name. See docs/security.md.";

pub(crate) fn print_secret() -> Result<(), Failure> {
    let secret = Secrets::generate().map_err(|error| Failure::failed(anyhow::anyhow!("random numbers: {error}")))?;
    print(&format!("{secret}\n"))
}

/// Certificates.
#[derive(Subcommand)]
pub(crate) enum Certs {
    /// Make the certificate authority of a cluster.
    Init {
        /// Where its files go.
        dir: PathBuf,
        /// The cluster, as `node.cluster` in the configuration.
        #[arg(long, default_value = "seam")]
        cluster: String,
    },
    /// Make the certificate of one agent.
    Issue {
        /// Where the certificate authority is.
        dir: PathBuf,
        /// The agent, as `node.name` in its configuration.
        #[arg(value_parser = typed)]
        name: (String, NodeName),
        /// A further host name or IP address; may be repeated.
        #[arg(long, value_name = "HOST")]
        san: Vec<String>,
        /// Where the files go; beside the certificate authority if absent.
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
}

impl Certs {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self {
            Self::Init { dir, cluster } => {
                let made = init_ca(&dir, &cluster).map_err(failure)?;
                print(&format!(
                    "wrote {}\nwrote {} (keep it secret: it lets anyone in)\nNext: seamctl certs issue {} NAME\n",
                    made.cert.display(),
                    made.key.display(),
                    dir.display()
                ))
            }
            Self::Issue { dir, name: (typed, node), san, out } => {
                let made = issue(&dir, out.as_ref().unwrap_or(&dir), &node, &san).map_err(failure)?;
                let short = if typed == node.as_str() { "" } else { &format!("{typed}\nis {node} in the mesh\n") };
                print(&format!(
                    "{short}wrote {}\nwrote {}\nNext: name them in the agent's configuration:\n\n\
                     [tls]\nca = {:?}\ncert = {:?}\nkey = {:?}\n",
                    made.cert.display(),
                    made.key.display(),
                    made.ca.display().to_string(),
                    made.cert.display().to_string(),
                    made.key.display().to_string()
                ))
            }
        }
    }
}

/// A node's name, beside what it was made of.
fn typed(text: &str) -> Result<(String, NodeName), InvalidName> {
    Ok((text.to_owned(), text.parse()?))
}

fn failure(error: CertsError) -> Failure {
    Failure::failed(error)
}
