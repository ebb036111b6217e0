//! Decodes a record's body and checks that its values are plausible.

use std::sync::Arc;

use seam_types::codec::{self, CodecError};
use seam_types::model::{
    HostRecord, LoadRecord, NodeRecord, ObservedPath, Order, PathHealth, PathId, PathsRecord, RailRecord,
};

use super::super::wire::{Envelope, Form, MAX_RUMOUR, RecordKind, first};
use super::super::{MAX_CHUNKS, Refusal};

/// A record's content.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Body {
    Node(Arc<NodeRecord>),
    Load(LoadRecord),
    Paths(PathsRecord),
    Host(HostRecord),
}

/// Maximum size of a paths record's body, in bytes: the rumour limit less the longest envelope.
const MAX_PATHS_BODY: usize = MAX_RUMOUR - 168;
/// A node has at most this many rails.
const MAX_RAILS: usize = 64;
/// Maximum length of a text field in a host record, in bytes.
const MAX_TEXT_BYTES: usize = 2_048;
/// A rail's address has at most this many bytes.
const MAX_ADDRESS: usize = 256;

impl Body {
    /// Decodes a record's body, and checks that it is valid and that its origin may publish it.
    pub(crate) fn decode(envelope: &Envelope) -> Result<Self, Refusal> {
        let bytes = &envelope.body.0;
        match envelope.kind {
            RecordKind::Node => {
                let record = NodeRecord::from(codec::decode::<first::Node>(bytes).map_err(refusal)?);
                let is_valid_rail = |rail: &RailRecord| {
                    rail.address.len() <= MAX_ADDRESS && rail.bandwidth_gbps.is_finite() && rail.bandwidth_gbps > 0.0
                };
                let is_valid = record.node == envelope.origin
                    && record.rails.len() <= MAX_RAILS
                    && record.rails.iter().all(is_valid_rail);
                if is_valid { Ok(Self::Node(Arc::new(record))) } else { Err(Refusal::Malformed) }
            }
            RecordKind::Load => {
                let record = LoadRecord::from(codec::decode::<first::Load>(bytes).map_err(refusal)?);
                let is_valid = record.soft_fraction > 0.0
                    && record.soft_fraction <= 1.0
                    && record.token_time_ms.is_none_or(is_measure);
                if is_valid { Ok(Self::Load(record)) } else { Err(Refusal::Malformed) }
            }
            RecordKind::Paths(chunk) => {
                let record = PathsRecord::from(codec::decode::<first::Paths>(bytes).map_err(refusal)?);
                if record.chunk != chunk || !record.paths.iter().all(|observed| is_plausible(&observed.health)) {
                    return Err(Refusal::Malformed);
                }
                let own = |path: &PathId| path.source == envelope.origin || path.destination == envelope.origin;
                let own = record.paths.iter().all(|observed| own(&observed.path));
                if own { Ok(Self::Paths(record)) } else { Err(Refusal::ForeignPath) }
            }
            RecordKind::Host => {
                let record: HostRecord = Form::decode(bytes).map_err(refusal)?;
                let engine = record.engine.iter().flat_map(|engine| [&engine.kind, &engine.url]);
                let is_plain =
                    |text: &String| text.len() <= MAX_TEXT_BYTES && text.bytes().all(|byte| byte.is_ascii_graphic());
                let has_valid_reason =
                    |order: &Order| order.reason.len() <= MAX_TEXT_BYTES && !order.reason.contains(char::is_control);
                let is_valid =
                    engine.chain([&record.build]).all(is_plain) && record.orders.iter().all(has_valid_reason);
                if is_valid { Ok(Self::Host(record)) } else { Err(Refusal::Malformed) }
            }
        }
    }
}

fn is_plausible(health: &PathHealth) -> bool {
    let share = |x: f64| is_measure(x) && x <= 1.0;
    share(health.gfs)
        && share(health.mean_drop_rate)
        && is_measure(health.p99_latency_ms)
        && is_measure(health.jitter_ms)
        && health.bandwidth_ratio.is_none_or(share)
}

fn is_measure(x: f64) -> bool {
    x.is_finite() && x >= 0.0
}

fn refusal(error: CodecError) -> Refusal {
    if matches!(error, CodecError::TooLong { .. }) { Refusal::TooLarge } else { Refusal::Malformed }
}

/// Splits an observer's unhealthy paths, in order, into chunks that each fit a record. Paths beyond `MAX_CHUNKS`
/// chunks are dropped.
#[must_use]
pub fn chunk_paths(paths: &[ObservedPath]) -> Vec<PathsRecord> {
    let mut chunks: Vec<PathsRecord> = Vec::new();
    for path in paths {
        if let Some(chunk) = chunks.last_mut() {
            chunk.paths.push(path.clone());
            if codec::encode(&first::Paths::from(chunk.clone())).is_ok_and(|bytes| bytes.len() <= MAX_PATHS_BODY) {
                continue;
            }
            chunk.paths.pop();
        }
        match u16::try_from(chunks.len()) {
            Ok(chunk) if usize::from(chunk) < MAX_CHUNKS => {
                chunks.push(PathsRecord { chunk, paths: vec![path.clone()] });
            }
            _ => break,
        }
    }
    chunks
}

#[cfg(test)]
mod tests {
    use seam_types::model::{BackendKind, NodeName, PathId, RailName};

    use super::*;

    #[test]
    fn impossible_health_is_malformed() {
        let decode_health = |health: PathHealth| {
            let path: PathId = "p0>d0/r0/quic".parse().unwrap();
            let record = PathsRecord { chunk: 0, paths: vec![ObservedPath { path, health }] };
            let envelope = Envelope {
                origin: NodeName::new("p0").unwrap(),
                kind: RecordKind::Paths(0),
                generation: 1,
                seq: 1,
                ttl_ms: 1,
                body: codec::Blob(codec::encode(&first::Paths::from(record.clone())).unwrap()),
                signature: codec::Blob::default(),
            };
            Body::decode(&envelope).map(|body| assert_eq!(body, Body::Paths(record)))
        };
        for ratio in [None, Some(0.0), Some(0.4), Some(1.0)] {
            assert_eq!(
                decode_health(PathHealth { bandwidth_ratio: ratio, ..PathHealth::UNKNOWN }),
                Ok(()),
                "{ratio:?}"
            );
        }
        for wrong in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.1, 1.000_001] {
            for health in [
                PathHealth { bandwidth_ratio: Some(wrong), ..PathHealth::UNKNOWN },
                PathHealth { gfs: wrong, ..PathHealth::UNKNOWN },
                PathHealth { mean_drop_rate: wrong, ..PathHealth::UNKNOWN },
            ] {
                assert_eq!(decode_health(health), Err(Refusal::Malformed), "{health:?}");
            }
        }
        for wrong in [f64::NAN, f64::INFINITY, -0.1] {
            for health in [
                PathHealth { p99_latency_ms: wrong, ..PathHealth::UNKNOWN },
                PathHealth { jitter_ms: wrong, ..PathHealth::UNKNOWN },
            ] {
                assert_eq!(decode_health(health), Err(Refusal::Malformed), "{health:?}");
            }
        }
    }

    #[test]
    fn chunks_hold_every_path_in_order_and_fit_with_the_longest_names() {
        let name = |index: usize| NodeName::new(&format!("{index:0>64}")).unwrap();
        let path = |index| ObservedPath {
            path: PathId {
                source: name(0),
                destination: name(index),
                rail: RailName::new(&"r".repeat(32)).unwrap(),
                backend: BackendKind::Quic,
            },
            health: PathHealth { sample_count: u32::MAX, ..PathHealth::UNKNOWN },
        };
        let paths: Vec<_> = (1..100).map(path).collect();
        let chunks = chunk_paths(&paths);
        assert!(chunks.len() > 10 && chunks.len() <= MAX_CHUNKS);
        let all: Vec<_> = chunks.iter().flat_map(|chunk| chunk.paths.clone()).collect();
        assert_eq!(all, paths);
        for (index, chunk) in chunks.iter().enumerate() {
            assert_eq!(usize::from(chunk.chunk), index);
            let envelope = Envelope {
                origin: name(0),
                kind: RecordKind::Paths(chunk.chunk),
                generation: u64::MAX,
                seq: u64::MAX,
                ttl_ms: u32::MAX,
                body: codec::Blob(codec::encode(&first::Paths::from(chunk.clone())).unwrap()),
                signature: codec::Blob(vec![0; 64]),
            };
            assert!(codec::encode(&envelope).unwrap().len() <= MAX_RUMOUR);
        }
        assert_eq!(chunk_paths(&(1..2_000).map(path).collect::<Vec<_>>()).len(), MAX_CHUNKS);
        assert!(chunk_paths(&[]).is_empty());
    }
}
