//! Replay of simulated nodes' journals: missing, torn and altered data is detected.

mod command;
mod damage;
mod differences;
mod format;
mod history;
mod random;
mod recorder;
mod verified;
