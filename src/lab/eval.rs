//! Reproduces the prototype's published results, and shows the results of the mesh profile next to them. Everything
//! here runs offline with fixed seeds, and gives byte-identical output on any machine.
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
