//! The library behind `seamctl`'s commands that set up, check, query and demonstrate agents.

pub mod client;
pub mod demo;
pub mod doctor;
pub mod examine;
pub mod setup;
