//! Validates a raw sample and normalises its latency for size, before it reaches a track.

use super::window::Point;
use super::{Discard, Sample, SampleOutcome, Settings};

/// Maximum plausible duration of a sample, in milliseconds (one day). More means a broken clock.
pub(crate) const MAX_ELAPSED_MS: f64 = 86_400_000.0;

/// Minimum wire time for checking a sample's speed, in milliseconds. Below it, measurement noise dominates.
pub(crate) const MIN_WIRE_MS: f64 = 0.1;

/// Maximum bytes that can be queued ahead of a small probe, in the sockets and the NIC. A probe has its own connection,
/// so it waits for those queues but not for the end of a transfer in flight.
pub const RAIL_QUEUE_BYTES: u64 = 4 * 1024 * 1024;

/// A validated sample with its expected wire times.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ValidSample {
    /// The sample, less the wire time of its own and concurrent bytes.
    pub(super) point: Point,
    /// The bytes moved or attempted, in one direction.
    pub(super) size_bytes: u64,
    /// The minimum wire time of those bytes on an idle rail, in milliseconds.
    pub(super) idle_wire_ms: f64,
    /// Set if the sample succeeded but its timing is unreliable. It then shows only that its bytes arrived.
    pub(super) unreliable: Option<Discard>,
}

/// Validates `sample`, and subtracts from its latency the wire time of its own and concurrent bytes at
/// `bandwidth_gbps`.
pub(super) fn validate(settings: &Settings, bandwidth_gbps: f64, sample: &Sample) -> Result<ValidSample, Discard> {
    let valid = |number: f64| number.is_finite() && number >= 0.0;
    if !valid(sample.elapsed_ms) || !valid(sample.late_ms) {
        return Err(Discard::Invalid);
    }
    if sample.elapsed_ms > MAX_ELAPSED_MS {
        return Err(Discard::Implausible);
    }
    let late = is_late(settings, sample);
    if late && sample.outcome != SampleOutcome::Ok {
        return Err(Discard::Late);
    }
    let moved_ms = wire_ms(sample.bytes as f64, bandwidth_gbps);
    // A success cannot be faster than the link allows, although a failure can.
    let too_fast = sample.outcome == SampleOutcome::Ok
        && moved_ms >= MIN_WIRE_MS
        && sample.elapsed_ms < moved_ms / settings.plausible_speed(sample);
    // Compute the sample's wire time at its fair share of the rail. That time is bytes / (bandwidth * bytes / (bytes +
    // inflight)), which equals the wire time of all the bytes together.
    let shared_wire_ms = wire_ms(sample.bytes as f64 + settings.concurrent_bytes(sample) as f64, bandwidth_gbps);
    let size_bytes = sample.bytes.max(sample.attempted_bytes);
    Ok(ValidSample {
        point: Point {
            latency_ms: (sample.elapsed_ms - shared_wire_ms).max(0.0),
            drop_rate: match sample.outcome {
                SampleOutcome::Ok => 0.0,
                SampleOutcome::Lost | SampleOutcome::Failed => 1.0,
            },
            bytes: sample.bytes,
        },
        size_bytes,
        idle_wire_ms: wire_ms(size_bytes as f64, bandwidth_gbps),
        unreliable: if late { Some(Discard::Late) } else { too_fast.then_some(Discard::Implausible) },
    })
}

/// Whether this host's own delay invalidates the sample. A timeout is blamed on this host only if the host stalled for
/// most of the wait. Otherwise a busy host, which stalls for a few milliseconds every second, would never detect a dead
/// path.
pub(super) fn is_late(settings: &Settings, sample: &Sample) -> bool {
    if sample.outcome == SampleOutcome::Ok && !settings.discounts_stalls(sample) {
        return sample.late_ms > settings.max_late_ms;
    }
    sample.late_ms > settings.max_late_ms.max(sample.elapsed_ms / 2.0)
}

/// Returns the wire time of `bytes` on an idle rail, in milliseconds.
pub(super) fn wire_ms(bytes: f64, bandwidth_gbps: f64) -> f64 {
    bytes * 8.0 / (bandwidth_gbps * 1e6)
}

#[cfg(test)]
mod tests {
    use seam_types::model::Profile;

    use super::*;
    use crate::health::SampleKind;

    fn sample(elapsed_ms: f64, bytes: u64) -> Sample {
        Sample {
            path: "p0>d0/r0/quic".parse().unwrap(),
            kind: SampleKind::Probe,
            outcome: SampleOutcome::Ok,
            elapsed_ms,
            bytes,
            attempted_bytes: bytes,
            inflight_bytes: 0,
            late_ms: 0.0,
            taken: None,
        }
    }

    fn point(sample: &Sample) -> Result<Point, Discard> {
        let measured = validate(&Settings::default(), 8.0, sample)?;
        measured.unreliable.map_or(Ok(measured.point), Err)
    }

    #[test]
    fn wire_time_is_not_counted_as_latency() {
        // 8 Gb/s is a megabyte a millisecond.
        assert_eq!(point(&sample(12.0, 10_000_000)).unwrap().latency_ms, 2.0);
        assert_eq!(point(&sample(12.0, 0)).unwrap().latency_ms, 12.0);
        assert_eq!(point(&sample(9.0, 10_000_000)).unwrap().latency_ms, 0.0);
    }

    #[test]
    fn delay_from_other_bytes_in_flight_is_not_counted_as_latency() {
        let shared = Sample { inflight_bytes: 10_000_000, ..sample(22.0, 10_000_000) };
        assert_eq!(point(&shared).unwrap().latency_ms, 2.0);
    }

    #[test]
    fn only_the_mesh_profile_caps_the_bytes_ahead_of_a_small_probe() {
        let mesh = Settings { profile: Profile::Mesh, ..Settings::default() };
        let probe = Sample { inflight_bytes: 1 << 30, ..sample(40.0, 64) };
        let latency = |settings: &Settings, sample: &Sample| validate(settings, 8.0, sample).unwrap().point.latency_ms;
        assert_eq!(latency(&Settings::default(), &probe), 0.0);
        let queue_ms = (RAIL_QUEUE_BYTES + 64) as f64 / 1e6;
        assert!((latency(&mesh, &probe) - (40.0 - queue_ms)).abs() < 1e-9);
        for kind in [SampleKind::Bulk, SampleKind::Transfer, SampleKind::Reported] {
            assert_eq!(latency(&mesh, &Sample { kind, ..probe.clone() }), 0.0, "{kind:?}");
        }
    }

    #[test]
    fn lost_or_failed_sample_counts_as_dropped_with_the_latency_as_measured() {
        for outcome in [SampleOutcome::Lost, SampleOutcome::Failed] {
            let found = point(&Sample { outcome, ..sample(250.0, 0) }).unwrap();
            assert_eq!((found.latency_ms, found.drop_rate), (250.0, 1.0));
        }
    }

    #[test]
    fn invalid_implausible_and_late_samples_are_discarded() {
        for bad in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.001] {
            assert_eq!(point(&sample(bad, 64)), Err(Discard::Invalid));
            assert_eq!(point(&Sample { late_ms: bad, ..sample(1.0, 64) }), Err(Discard::Invalid));
        }
        assert_eq!(point(&sample(86_400_001.0, 64)), Err(Discard::Implausible));
        assert!(point(&sample(86_400_000.0, 64)).is_ok());
        assert_eq!(point(&sample(4.9, 10_000_000)), Err(Discard::Implausible));
        assert!(point(&sample(5.1, 10_000_000)).is_ok());
        assert_eq!(point(&Sample { late_ms: 20.1, ..sample(1.0, 64) }), Err(Discard::Late));
        assert!(point(&Sample { late_ms: 20.0, ..sample(1.0, 64) }).is_ok());
    }

    #[test]
    fn a_missed_deadline_counts_unless_this_host_stalled_for_most_of_it() {
        for outcome in [SampleOutcome::Lost, SampleOutcome::Failed] {
            let missed = |late_ms| point(&Sample { outcome, late_ms, ..sample(700.0, 64) });
            assert_eq!(missed(350.0).unwrap().drop_rate, 1.0);
            assert_eq!(missed(350.1), Err(Discard::Late));
            let refused_at_once = |late_ms| point(&Sample { outcome, late_ms, ..sample(1.0, 64) });
            assert!(refused_at_once(20.0).is_ok());
            assert_eq!(refused_at_once(20.1), Err(Discard::Late));
        }
        assert_eq!(point(&Sample { late_ms: 20.1, ..sample(700.0, 64) }), Err(Discard::Late));
    }

    #[test]
    fn small_samples_and_failures_may_be_faster_than_the_wire() {
        assert!(point(&sample(0.0, 64)).is_ok());
        let refused = Sample { outcome: SampleOutcome::Failed, ..sample(0.2, 10_000_000) };
        assert_eq!(point(&refused).unwrap().drop_rate, 1.0);
    }
}
