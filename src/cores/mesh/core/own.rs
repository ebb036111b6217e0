//! Publishes this node's own records: versions them, has them signed, and refreshes them before they expire.

use std::collections::BTreeMap;

use seam_types::codec::{Blob, Wire};
use seam_types::core::{Mono, Now};
use seam_types::model::{Generation, HostRecord, LoadRecord, NodeRecord, PathsRecord};

use super::super::identity::split_certificate;
use super::super::wire::{Envelope, MAX_RECORD, MAX_RUMOUR, RecordKind, first};
use super::super::{MAX_CHUNKS, Output, Refusal};
use super::MeshCore;

/// TTL of a node or host record, in milliseconds.
const NODE_TTL_MS: u32 = 300_000;
/// TTL of a load or paths record, in milliseconds.
const RUMOUR_TTL_MS: u32 = 60_000;
/// Minimum interval between generation bumps when two nodes claim one name, in milliseconds.
const OUTRANK_EVERY_MS: u64 = 1_000;

/// This node's records.
#[derive(Debug, Default)]
pub(super) struct Own {
    records: BTreeMap<RecordKind, OwnRecord>,
    outranked: Option<Mono>,
}

#[derive(Debug)]
struct OwnRecord {
    body: Vec<u8>,
    seq: u64,
    /// The time of the next refresh; `None` for a chunk that has become empty.
    refresh_at: Option<Mono>,
}

impl Own {
    pub(super) fn due(&self) -> Option<Mono> {
        self.records.values().filter_map(|record| record.refresh_at).min()
    }

    /// Whether a record in this node's name has a version that this node could have written.
    pub(super) fn wrote(&self, envelope: &Envelope, generation: Generation) -> bool {
        let newest = self.records.get(&envelope.kind).map_or(0, |record| record.seq);
        (envelope.generation, envelope.seq) <= (generation, newest)
    }

    pub(super) fn try_outrank(&mut self, now: Now) -> bool {
        let may = self.outranked.is_none_or(|last| now.mono.ms_since(last) >= OUTRANK_EVERY_MS);
        if may {
            self.outranked = Some(now.mono);
        }
        may
    }
}

impl MeshCore {
    pub(super) fn publish_node(&mut self, now: Now, record: &NodeRecord, out: &mut Vec<Output>) {
        let (certificate, cas) = split_certificate(&record.certificate);
        if !cas.is_empty() {
            self.records.set_cas(cas);
        }
        let record = NodeRecord { certificate: certificate.to_vec(), ..record.clone() };
        let known = self.records.node(&self.settings.node);
        let new_key = known.is_some_and(|known| known.certificate != record.certificate);
        self.publish(now, RecordKind::Node, &first::Node::from(record), out);
        if new_key {
            // Records signed with the old key do not verify against the new certificate.
            self.republish_all(now, out);
        }
    }

    pub(super) fn publish_load(&mut self, now: Now, record: &LoadRecord, out: &mut Vec<Output>) {
        self.publish(now, RecordKind::Load, &first::Load::from(record.clone()), out);
    }

    pub(super) fn publish_host(&mut self, now: Now, record: &HostRecord, out: &mut Vec<Output>) {
        self.publish(now, RecordKind::Host, record, out);
    }

    pub(super) fn publish_paths(&mut self, now: Now, chunks: &[PathsRecord], out: &mut Vec<Output>) {
        let mut published = Vec::new();
        for chunk in chunks {
            if usize::from(chunk.chunk) >= MAX_CHUNKS {
                out.push(Output::Refused { reason: Refusal::TooManyChunks, from: None });
                continue;
            }
            published.push(RecordKind::Paths(chunk.chunk));
            self.publish(now, RecordKind::Paths(chunk.chunk), &first::Paths::from(chunk.clone()), out);
        }
        let emptied = |(kind, record): (&RecordKind, &OwnRecord)| match kind {
            RecordKind::Paths(chunk) if record.refresh_at.is_some() && !published.contains(kind) => Some(*chunk),
            _ => None,
        };
        let emptied: Vec<_> = self.own.records.iter().filter_map(emptied).collect();
        for chunk in emptied {
            let kind = RecordKind::Paths(chunk);
            self.publish(now, kind, &first::Paths { chunk, paths: Vec::new() }, out);
            if let Some(record) = self.own.records.get_mut(&kind) {
                record.refresh_at = None;
            }
        }
    }

    /// Republishes all records, after a change of generation or key.
    pub(super) fn republish_all(&mut self, now: Now, out: &mut Vec<Output>) {
        let kinds: Vec<_> = self.own.records.keys().copied().collect();
        for kind in kinds {
            self.request_signature(now, kind, out);
        }
    }

    /// Republishes the records that are due for a refresh.
    pub(super) fn refresh(&mut self, now: Now, out: &mut Vec<Output>) {
        let due = |(kind, record): (&RecordKind, &OwnRecord)| {
            record.refresh_at.is_some_and(|refresh_at| refresh_at <= now.mono).then_some(*kind)
        };
        let due: Vec<_> = self.own.records.iter().filter_map(due).collect();
        for kind in due {
            self.request_signature(now, kind, out);
        }
    }

    pub(super) fn on_signature(
        &mut self,
        now: Now,
        kind: RecordKind,
        seq: u64,
        signature: Blob,
        out: &mut Vec<Output>,
    ) {
        // Ignore the signature unless it is for the version that is currently waiting to be signed.
        let Some(envelope) = self.draft(kind).filter(|draft| draft.seq == seq) else { return };
        let envelope = Envelope { signature, ..envelope };
        let Ok(bytes) = kind.form().encode(&envelope) else { return };
        match self.records.store_own(now, envelope) {
            // Node and host records are too large for rumours, so anti-entropy exchanges spread them.
            Ok(()) if matches!(kind, RecordKind::Node | RecordKind::Host) => {
                self.syncs.hurry_after_change(now, &self.timing)
            }
            Ok(()) => {
                self.membership.spread(&bytes);
            }
            Err(reason) => out.push(Output::Refused { reason, from: None }),
        }
    }

    fn publish<T: Wire>(&mut self, now: Now, kind: RecordKind, record: &T, out: &mut Vec<Output>) {
        let Ok(body) = kind.form().encode(record) else {
            return out.push(Output::Refused { reason: Refusal::TooLarge, from: None });
        };
        let entry = self.own.records.entry(kind).or_insert(OwnRecord { body: Vec::new(), seq: 0, refresh_at: None });
        if entry.body == body && entry.refresh_at.is_some_and(|refresh_at| refresh_at > now.mono) {
            // Unchanged, and a refresh is already scheduled.
            return;
        }
        let before = std::mem::replace(&mut entry.body, body);
        let envelope = self.draft(kind);
        let limit = match kind {
            RecordKind::Node | RecordKind::Host => MAX_RECORD,
            RecordKind::Load | RecordKind::Paths(_) => MAX_RUMOUR,
        };
        if envelope
            .is_none_or(|draft| kind.form().encode(&draft).map_or(usize::MAX, |b| b.len()) + SIGNATURE_OVERHEAD > limit)
        {
            if before.is_empty() {
                self.own.records.remove(&kind);
            } else if let Some(entry) = self.own.records.get_mut(&kind) {
                entry.body = before;
            }
            return out.push(Output::Refused { reason: Refusal::TooLarge, from: None });
        }
        self.request_signature(now, kind, out);
    }

    fn request_signature(&mut self, now: Now, kind: RecordKind, out: &mut Vec<Output>) {
        if let Some(record) = self.own.records.get_mut(&kind) {
            record.seq += 1;
            record.refresh_at = Some(now.mono.plus_ms(u64::from(ttl_ms(kind)) * 2 / 5));
        }
        if let Some(draft) = self.draft(kind)
            && let Ok(bytes) = draft.signed_bytes(&self.settings.cluster)
        {
            out.push(Output::Sign { kind, seq: draft.seq, bytes });
        }
    }

    fn draft(&self, kind: RecordKind) -> Option<Envelope> {
        let record = self.own.records.get(&kind)?;
        Some(Envelope {
            origin: self.settings.node.clone(),
            kind,
            generation: self.membership.identity().generation,
            seq: record.seq,
            ttl_ms: ttl_ms(kind),
            body: Blob(record.body.clone()),
            signature: Blob::default(),
        })
    }
}

/// Maximum bytes that signing adds to a draft, with a margin for longer numbers.
const SIGNATURE_OVERHEAD: usize = 64 + 8;

fn ttl_ms(kind: RecordKind) -> u32 {
    match kind {
        RecordKind::Node | RecordKind::Host => NODE_TTL_MS,
        RecordKind::Load | RecordKind::Paths(_) => RUMOUR_TTL_MS,
    }
}

#[cfg(test)]
mod tests {
    use seam_types::core::Core;
    use seam_types::model::{NodeName, ObservedPath, PathHealth};

    use super::super::super::{Input, MeshSize, Settings};
    use super::*;

    fn chunk(chunk: u16, gfs: f64) -> PathsRecord {
        let path = format!("p0>d{chunk}/r0/quic").parse().unwrap();
        PathsRecord { chunk, paths: vec![ObservedPath { path, health: PathHealth { gfs, ..PathHealth::UNKNOWN } }] }
    }

    #[test]
    fn only_changed_or_expiring_records_are_republished() {
        let mut core = MeshCore::new(Settings {
            node: NodeName::new("p0").unwrap(),
            cluster: "c".to_owned(),
            ca_der: Vec::new(),
            addr: "127.0.0.1:1".parse().unwrap(),
            generation: 7,
            size: MeshSize::Lan,
            seed: 1,
        });
        let mut published = |ms: u64, input: Input| -> Vec<(RecordKind, u64)> {
            let mut out = Vec::new();
            core.step(Now { mono: Mono(0).plus_ms(ms), wall_ms: 1_800_000_000_000 }, input, &mut out);
            let sign = |output| match output {
                Output::Sign { kind, seq, .. } => Some((kind, seq)),
                _ => None,
            };
            out.into_iter().filter_map(sign).collect()
        };
        let publish = |chunks: &[PathsRecord]| Input::PublishPaths(chunks.to_vec());
        let first = RecordKind::Paths(0);
        let second = RecordKind::Paths(1);
        assert_eq!(published(0, publish(&[chunk(0, 0.3), chunk(1, 0.3)])), [(first, 1), (second, 1)]);
        assert_eq!(published(10, publish(&[chunk(0, 0.3), chunk(1, 0.3)])), []);
        assert_eq!(published(20, publish(&[chunk(0, 0.3), chunk(1, 0.5)])), [(second, 2)]);
        assert_eq!(published(30, publish(&[chunk(0, 0.3)])), [(second, 3)], "the removed chunk is published as empty");
        assert_eq!(published(40, publish(&[chunk(0, 0.3)])), []);
        assert_eq!(published(50, publish(&[chunk(0, 0.3), chunk(1, 0.5)])), [(second, 4)]);
        assert_eq!(published(24_010, Input::Tick), [(first, 2)], "refreshed before it expires");
        assert_eq!(published(24_020, publish(&[chunk(0, 0.3), chunk(1, 0.5)])), []);
    }
}
