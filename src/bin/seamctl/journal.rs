//! `seamctl journal`: reads agents' journals without replaying them.

mod cat;
mod verify;

use clap::Subcommand;

use crate::exit::Failure;

/// The subcommands of `seamctl journal`.
#[derive(Subcommand)]
pub(crate) enum Journal {
    /// Print every entry as one JSON object per line.
    Cat(cat::Cat),
    /// Verify all checksums, without replaying anything.
    Verify(verify::Verify),
}

impl Journal {
    pub(crate) fn run(self) -> Result<(), Failure> {
        match self {
            Self::Cat(cat) => cat.run(),
            Self::Verify(verify) => verify.run(),
        }
    }
}
