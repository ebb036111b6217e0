//! Reproduces the prototype's published results, next to those of the mesh profile. Everything here is offline and
//! seeded, and gives the same bytes on any machine.
//!
//! ```text
//! data/ ──▶ episode ──▶ experiments ─┐
//!           scenario ────────────────┼──▶ sheet, chart ──▶ artifacts ──▶ outputs/
//!           history (a replay) ──────┘                     summary
//! ```

pub mod artifacts;
pub mod chart;
pub mod episode;
pub mod experiments;
pub mod history;
pub mod scenario;
pub mod sheet;
mod summary;
