//! `seamctl secret` and `seamctl certs`: create the credentials for joining a mesh.

use std::path::PathBuf;

use clap::Subcommand;
use seam_io::net::certs::{CertsError, init_ca, issue};
use seam_io::net::secret::Secrets;
use seam_types::model::{InvalidName, NodeName};

use crate::exit::{Failure, print};

pub(crate) const SECRET_EXAMPLES: &str = "Examples:\n  \
    (umask 077; seamctl secret > seam.secret)\n  \
    seam-agent --host 0.0.0.0 --secret-file seam.secret\n  \
    seam-agent --role decode --engine http://127.0.0.1:8000 --seed GATEWAY --secret-file seam.secret\n\n\
    Anyone who has the secret can join under any name. See docs/security.md.";

pub(crate) fn print_secret() -> Result<(), Failure> {
    let secret = Secrets::generate()
        .map_err(|error| Failure::failed(anyhow::anyhow!("failed to generate a secret: {error}")))?;
    print(&format!("{secret}\n"))
}

/// The subcommands of `seamctl certs`.
#[derive(Subcommand)]
pub(crate) enum Certs {
    /// Create a cluster's CA.
    Init {
        /// The directory to write the CA's files to.
        dir: PathBuf,
        /// The cluster's name, as in `node.cluster`.
        #[arg(long, default_value = "seam")]
        cluster: String,
    },
    /// Issue a certificate for one agent.
    Issue {
        /// The CA's directory.
        dir: PathBuf,
        /// The agent's name, as in `node.name`.
        #[arg(value_parser = typed)]
        name: (String, NodeName),
        /// An additional host name or IP address; repeatable.
        #[arg(long, value_name = "HOST")]
        san: Vec<String>,
        /// The output directory [default: the CA's directory].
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
                    "wrote {}\nwrote {} (keep it secret: it can issue certificates for any host)\n\
                     Next: seamctl certs issue {} NAME\n",
                    made.cert.display(),
                    made.key.display(),
                    dir.display()
                ))
            }
            Self::Issue { dir, name: (typed, node), san, out } => {
                let made = issue(&dir, out.as_ref().unwrap_or(&dir), &node, &san).map_err(failure)?;
                let short = if typed == node.as_str() { "" } else { &format!("{typed}\nis {node} in the mesh\n") };
                print(&format!(
                    "{short}wrote {}\nwrote {}\nNext: add them to the agent's configuration:\n\n\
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

/// Parses a node name, and also returns the text as typed.
fn typed(text: &str) -> Result<(String, NodeName), InvalidName> {
    Ok((text.to_owned(), text.parse()?))
}

fn failure(error: CertsError) -> Failure {
    Failure::failed(error)
}
