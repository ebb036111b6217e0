//! The probe intervals and timeouts that the health rules depend on.

use super::live::MIN_BULK_WIRE_MS;

/// Maximum jitter of the probe interval, in either direction, as a fraction of it.
pub(crate) const JITTER: f64 = 0.2;
/// A probe times out after this many intervals, within the bounds below.
pub(crate) const DEADLINE_INTERVALS: u32 = 4;
/// The shortest deadline of a probe, in milliseconds.
pub const MIN_DEADLINE_MS: u64 = 250;
/// The longest deadline of a probe, and that of every bulk probe, in milliseconds.
pub const MAX_DEADLINE_MS: u64 = 2_000;
/// A path that is not proven yet (one with too few samples to be judged) is probed this many times as often as other
/// paths, but not more often than [`MIN_SPACING_MS`] allows.
pub(crate) const UNPROVEN_RATE: u32 = 4;
/// The shortest time between two probes of a path that is not proven yet, in milliseconds.
pub(crate) const MIN_SPACING_MS: u64 = 250;
/// Maximum wire time of a bulk probe, in milliseconds: twice the minimum for a bandwidth sample.
pub(crate) const BULK_WIRE_MS: f64 = 2.0 * MIN_BULK_WIRE_MS;
/// The size of a probe that screens a path for a collapse, in bytes. It takes 20 ms at 100 Mb/s.
pub const SCREENING_BYTES: u32 = 256 * 1024;
