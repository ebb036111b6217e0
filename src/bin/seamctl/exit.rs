//! Errors and exit statuses: 0 for success, 1 for a failed operation, 2 for bad usage or input.

use std::io::{ErrorKind, Write};
use std::process::ExitCode;

use seam_tools::client::ClientError;
use seam_types::causes::with_causes;

/// The explanation of exit statuses at the end of `--help`.
pub(crate) const STATUSES: &str = "Exit status: 0 on success; 1 if the operation or a check \
    failed; 2 for bad usage or input, such as a FILE that cannot be read or an --out that cannot \
    be written. Signals have their usual effect.";

/// An error with its exit status.
pub(crate) struct Failure {
    status: u8,
    error: anyhow::Error,
}

impl Failure {
    /// Bad usage or input: exit status 2.
    pub(crate) fn usage(error: impl Into<anyhow::Error>) -> Self {
        Self { status: 2, error: error.into() }
    }

    /// A failed operation: exit status 1.
    pub(crate) fn failed(error: impl Into<anyhow::Error>) -> Self {
        Self { status: 1, error: error.into() }
    }

    pub(crate) fn report(self) -> ExitCode {
        eprintln!("seamctl: {}", with_causes(self.error.as_ref()));
        ExitCode::from(self.status)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match &error {
            ClientError::BadUrl { .. } | ClientError::NoAuthority(_) => Self::usage(error),
            ClientError::Refused { problem, .. } if problem.status == 400 => Self::usage(error),
            ClientError::Unreachable { .. } => Self::failed(
                anyhow::Error::from(error)
                    .context("is the agent running? Set its address with --agent URL or SEAM_AGENT"),
            ),
            ClientError::Refused { problem, .. } if problem.status == 401 => Self::failed(
                anyhow::Error::from(error).context("pass the agent's token with --token-file FILE or SEAM_TOKEN_FILE"),
            ),
            ClientError::Untrusted { .. } => Self::failed(anyhow::Error::from(error).context(
                "does this system trust the CA of the agent's certificate? Pass another CA with --ca FILE or SEAM_CA",
            )),
            _ => Self::failed(error),
        }
    }
}

/// Writes to standard output. If the pipe is closed, the process exits quietly.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => Err(Failure::failed(anyhow::anyhow!("failed to write to standard output: {error}"))),
    }
}

/// Writes `value` as JSON, one line.
pub(crate) fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    let mut text = serde_json::to_string(value).map_err(Failure::failed)?;
    text.push('\n');
    print(&text)
}
