//! `seamctl journal`: reads agents' journals without replaying them.

mod cat;
mod export;
mod verify;

use clap::Subcommand;

use crate::exit::Failure;

/// The subcommands of `seamctl journal`.
#[derive(Subcommand)]
pub(crate) enum Journal {
    /// Print every entry as one JSON object per line.
    Cat(cat::Cat),
    /// Print a gateway's requests as a trace in Mooncake's format, for `seamctl compare --trace`.
    Export(export::Export),
    /// Verify all checksums, without replaying anything.
    Verify(verify::Verify),
}

impl Journal {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self {
            Self::Cat(cat) => cat.run(),
            Self::Export(export) => export.run(),
            Self::Verify(verify) => verify.run(),
        }
    }
}
