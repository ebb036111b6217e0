//! The mesh's record store: verifies each member's records, and keeps the newest version until it expires.

mod body;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use seam_types::core::{Mono, Now};
use seam_types::model::{Generation, NodeName, NodeRecord};

use super::identity::{PublicKey, key_of};
use super::summary::{BUCKETS, BucketSet, Entry, Summary};
use super::wire::{Aged, Envelope, MAX_RECORD, MAX_RUMOUR, MAX_SYNC, OriginDigest, RecordKind};
use super::{MAX_CHUNKS, MAX_ORIGINS, Refusal};
pub(crate) use body::Body;
pub use body::chunk_paths;

/// Upper limit of a record's TTL, in milliseconds.
const MAX_TTL_MS: u64 = 600_000;
/// A sequence number may be at most this far beyond the last one seen.
const MAX_SEQ_STEP: u64 = 1 << 32;
/// Maximum bytes that an envelope adds to its body.
const ENVELOPE_OVERHEAD: usize = 192;

/// Bytes of a message available for the names of wanted records; the rest wait for the next exchange.
const WANT_BUDGET: usize = MAX_SYNC / 16;
/// Maximum bytes per wanted record, excluding the origin's name.
const WANT_OVERHEAD: usize = 5;
/// Maximum bytes per version in a digest, excluding the origin's name.
const VERSION_OVERHEAD: usize = 25;

/// Every record that this node keeps, its own included.
#[derive(Debug)]
pub(crate) struct Records {
    cluster: String,
    ca_der: Vec<u8>,
    origins: BTreeMap<NodeName, Origin>,
    expiries: BTreeSet<(Mono, NodeName, RecordKind)>,
    /// The hash summary of the unexpired records.
    summary: Summary,
}

/// An origin's public key, with the node record that contained it.
type Key = (PublicKey, Arc<NodeRecord>);

/// One origin's records, all from one incarnation.
#[derive(Debug)]
struct Origin {
    generation: Generation,
    node: Option<Key>,
    held: BTreeMap<RecordKind, Held>,
}

#[derive(Debug)]
struct Held {
    seq: u64,
    /// The record, or `None` once it has expired. `seq` is kept even then, so that the record cannot be replayed.
    envelope: Option<Envelope>,
    /// The estimated time at which it was written.
    written: Mono,
    expires: Option<Mono>,
}

impl Held {
    /// Returns the summary entry, unless the record has expired.
    fn entry(&self) -> Option<Entry> {
        let envelope = self.envelope.as_ref()?;
        Some(Entry::of_record(&envelope.origin, envelope.kind, (envelope.generation, envelope.seq)))
    }
}

impl Records {
    pub(crate) fn new(cluster: String, ca_der: Vec<u8>) -> Self {
        Self { cluster, ca_der, origins: BTreeMap::new(), expiries: BTreeSet::new(), summary: Summary::default() }
    }

    /// Verifies certificates against these concatenated CAs from now on.
    pub(crate) fn set_cas(&mut self, ca_der: &[u8]) {
        self.ca_der = ca_der.to_vec();
    }

    /// Stores another node's record if it is newer than the known one and its signature verifies. `live_generation` is
    /// the origin's generation if it is a live member. Returns `None` for a version that is already known.
    pub(crate) fn accept(
        &mut self,
        now: Now,
        live_generation: Option<Generation>,
        aged: Aged,
    ) -> Result<Option<Body>, Refusal> {
        let Aged { age_ms, envelope } = aged;
        let age_ms = counted_age_ms(age_ms, envelope.ttl_ms)?;
        let live_generation = live_generation.ok_or(Refusal::UnknownOrigin)?;
        if envelope.generation < live_generation {
            return Err(Refusal::Stale);
        }
        if envelope.generation > live_generation {
            return Err(Refusal::UnknownOrigin);
        }
        let known = self.origins.get(&envelope.origin).filter(|origin| origin.generation == live_generation);
        let last = known.and_then(|origin| origin.held.get(&envelope.kind)).map_or(0, |held| held.seq);
        if envelope.seq == last && last > 0 {
            return Ok(None);
        }
        if envelope.seq <= last {
            return Err(Refusal::Stale);
        }
        if envelope.seq - last > MAX_SEQ_STEP {
            return Err(Refusal::SequenceJump);
        }
        let is_chunk = |kind: &&RecordKind| matches!(kind, RecordKind::Paths(_));
        let chunks = known.map_or(0, |origin| origin.held.keys().filter(is_chunk).count());
        if is_chunk(&&envelope.kind) && last == 0 && chunks >= MAX_CHUNKS {
            return Err(Refusal::TooManyChunks);
        }
        if known.is_none() && self.origins.len() >= MAX_ORIGINS && !self.origins.contains_key(&envelope.origin) {
            return Err(Refusal::TooManyOrigins);
        }

        let (body, node) = self.verify(now, known, &envelope)?;
        let written = Mono(now.mono.0.saturating_sub(age_ms.saturating_mul(1_000_000)));
        let expires = written.plus_ms(u64::from(envelope.ttl_ms).min(MAX_TTL_MS));
        self.store(envelope, written, Some(expires), node);
        Ok(Some(body))
    }

    /// Stores one of this node's own records, with the same TTL as others use. It is refreshed before it expires.
    pub(crate) fn store_own(&mut self, now: Now, envelope: Envelope) -> Result<(), Refusal> {
        let node = match envelope.kind {
            RecordKind::Node => self.verify(now, None, &envelope)?.1,
            RecordKind::Load | RecordKind::Paths(_) | RecordKind::Host => Body::decode(&envelope).map(|_| None)?,
        };
        let expires = now.mono.plus_ms(u64::from(envelope.ttl_ms));
        self.store(envelope, now.mono, Some(expires), node);
        Ok(())
    }

    /// Removes all records of an origin.
    pub(crate) fn drop_origin(&mut self, name: &NodeName) {
        if let Some(origin) = self.origins.remove(name) {
            for (kind, held) in origin.held {
                self.toggle(held.entry());
                if let Some(expires) = held.expires {
                    self.expiries.remove(&(expires, name.clone(), kind));
                }
            }
        }
    }

    /// Adds an entry to the summary, or removes it.
    fn toggle(&mut self, entry: Option<Entry>) {
        if let Some(entry) = entry {
            self.summary.toggle(entry);
        }
    }

    /// Expires the records whose TTL has passed, and returns their keys.
    pub(crate) fn expire(&mut self, now: Mono) -> Vec<(NodeName, RecordKind)> {
        let mut expired = Vec::new();
        while let Some(first) = self.expiries.first().filter(|(due, ..)| *due <= now).cloned() {
            self.expiries.remove(&first);
            let (_, name, kind) = first;
            if let Some(origin) = self.origins.get_mut(&name) {
                if kind == RecordKind::Node {
                    origin.node = None;
                }
                if let Some(held) = origin.held.get_mut(&kind) {
                    let entry = held.entry();
                    held.envelope = None;
                    held.expires = None;
                    self.toggle(entry);
                }
            }
            expired.push((name, kind));
        }
        expired
    }

    pub(crate) fn next_expiry(&self) -> Option<Mono> {
        self.expiries.first().map(|(due, ..)| *due)
    }

    /// Returns the node record of `origin`.
    pub(crate) fn node(&self, origin: &NodeName) -> Option<&Arc<NodeRecord>> {
        self.origins.get(origin)?.node.as_ref().map(|(_, record)| record)
    }

    /// Returns every unexpired record, with its age in milliseconds.
    pub(crate) fn iter(&self, now: Mono) -> impl Iterator<Item = (&Envelope, u64)> {
        self.origins.values().flat_map(move |origin| {
            origin.held.values().filter_map(move |held| Some((held.envelope.as_ref()?, now.ms_since(held.written))))
        })
    }

    pub(crate) fn summary(&self) -> &Summary {
        &self.summary
    }

    /// Lists the known record versions in `buckets`, starting at bucket `first`, as far as they fit `budget` bytes.
    /// Also returns the buckets that were included.
    pub(crate) fn digest(&self, buckets: BucketSet, first: usize, budget: usize) -> (BucketSet, Vec<OriginDigest>) {
        let entry =
            |name: &NodeName, generation, kind, held: &Held| Entry::of_record(name, kind, (generation, held.seq));
        let mut sizes = [0_usize; BUCKETS];
        for (name, origin) in &self.origins {
            for (kind, held) in &origin.held {
                if let Some(size) = sizes.get_mut(entry(name, origin.generation, *kind, held).bucket()) {
                    *size += name.as_str().len() + VERSION_OVERHEAD;
                }
            }
        }
        let mut left = budget;
        let fits = |one: &BucketSet| {
            let size = usize::try_from(one.0.trailing_zeros()).ok().and_then(|index| sizes.get(index));
            let rest = size.and_then(|size| left.checked_sub(*size));
            left = rest.unwrap_or(left);
            rest.is_some()
        };
        let chosen = buckets.from(first).take_while(fits).fold(BucketSet::default(), BucketSet::with);
        let digest = |(name, origin): (&NodeName, &Origin)| {
            let chosen = |(kind, held): (&RecordKind, &Held)| {
                entry(name, origin.generation, *kind, held).is_in(chosen).then_some((*kind, held.seq))
            };
            let seqs: Vec<_> = origin.held.iter().filter_map(chosen).collect();
            (!seqs.is_empty()).then(|| OriginDigest { origin: name.clone(), generation: origin.generation, seqs })
        };
        (chosen, self.origins.iter().filter_map(digest).collect())
    }

    /// Compares with a peer's `digest` of `buckets`. Returns the records that the peer lacks, up to `budget` bytes, and
    /// the names of the records of which the peer has a newer version, up to [`WANT_BUDGET`] bytes. Node records are
    /// requested first, because their keys verify the others.
    pub(crate) fn compare(
        &self,
        now: Mono,
        buckets: BucketSet,
        digest: &[OriginDigest],
        budget: usize,
    ) -> (Vec<Aged>, Vec<(NodeName, RecordKind)>) {
        let mut want = Vec::new();
        let mut theirs = BTreeMap::new();
        for entry in digest.iter().take(MAX_ORIGINS) {
            let mine = self.origins.get(&entry.origin);
            for (kind, seq) in entry.seqs.iter().take(MAX_CHUNKS + 3) {
                theirs.insert((&entry.origin, *kind), (entry.generation, *seq));
                let known = mine.and_then(|origin| Some((origin.generation, origin.held.get(kind)?.seq)));
                if known < Some((entry.generation, *seq)) {
                    want.push((entry.origin.clone(), *kind));
                }
            }
        }
        want.sort_by_key(|(_, kind)| *kind);
        let mut left = WANT_BUDGET;
        let fits = |(name, _): &(NodeName, RecordKind)| {
            let rest = left.checked_sub(name.as_str().len() + WANT_OVERHEAD);
            left = rest.unwrap_or(0);
            rest.is_some()
        };
        want = want.into_iter().take_while(fits).collect();
        let newer = self.origins.iter().flat_map(|(name, origin)| {
            origin.held.iter().map(move |(kind, held)| ((name, *kind), (origin.generation, held.seq), held))
        });
        let newer = newer.filter(|((name, kind), version, _)| {
            Entry::of_record(name, *kind, *version).is_in(buckets)
                && theirs.get(&(*name, *kind)).is_none_or(|known| known < version)
        });
        (within(now, newer.map(|(.., held)| held), budget), want)
    }

    /// Returns the named records, up to `budget` bytes.
    pub(crate) fn take(&self, now: Mono, wanted: &[(NodeName, RecordKind)], budget: usize) -> Vec<Aged> {
        let held = wanted.iter().filter_map(|(name, kind)| self.origins.get(name)?.held.get(kind));
        within(now, held, budget)
    }

    /// Verifies a record's size, content and signature. A node record carries its own key.
    fn verify(&self, now: Now, known: Option<&Origin>, envelope: &Envelope) -> Result<(Body, Option<Key>), Refusal> {
        let limit = match envelope.kind {
            RecordKind::Node | RecordKind::Host => MAX_RECORD,
            RecordKind::Load | RecordKind::Paths(_) => MAX_RUMOUR,
        };
        if envelope.kind.form().encode(envelope).map_err(|_| Refusal::TooLarge)?.len() > limit {
            return Err(Refusal::TooLarge);
        }
        let body = Body::decode(envelope)?;
        let node = match &body {
            Body::Node(record) => {
                let key = key_of(&self.ca_der, &self.cluster, &envelope.origin, &record.certificate, now.wall_ms);
                Some((key.ok_or(Refusal::BadCertificate)?, Arc::clone(record)))
            }
            Body::Load(_) | Body::Paths(_) | Body::Host(_) => None,
        };
        let key = match &node {
            Some((key, _)) => *key,
            None => known.and_then(|origin| origin.node.as_ref()).ok_or(Refusal::UnknownKey)?.0,
        };
        let bytes = envelope.signed_bytes(&self.cluster).map_err(|_| Refusal::TooLarge)?;
        if key.verifies(&envelope.signature.0, &bytes) { Ok((body, node)) } else { Err(Refusal::BadSignature) }
    }

    fn store(&mut self, envelope: Envelope, written: Mono, expires: Option<Mono>, node: Option<Key>) {
        let name = envelope.origin.clone();
        if self.origins.get(&name).is_some_and(|origin| origin.generation != envelope.generation) {
            self.drop_origin(&name);
        }
        let generation = envelope.generation;
        let origin = self.origins.entry(name.clone()).or_insert_with(|| Origin {
            generation,
            node: None,
            held: BTreeMap::new(),
        });
        if node.is_some() {
            origin.node = node;
        }
        let kind = envelope.kind;
        let held = Held { seq: envelope.seq, envelope: Some(envelope), written, expires };
        let entry = Entry::of_record(&name, kind, (generation, held.seq));
        let old = origin.held.insert(kind, held);
        self.toggle(Some(entry));
        if let Some(old) = old {
            self.toggle(old.entry());
            if let Some(expires) = old.expires {
                self.expiries.remove(&(expires, name.clone(), kind));
            }
        }
        if let Some(expires) = expires {
            self.expiries.insert((expires, name, kind));
        }
    }
}

/// Returns the age to assume for a relayed record. The age that the relay claims cannot be verified, so it is capped at
/// half the TTL. The origin refreshes the record within the remaining half (`core/own.rs`). If the relay claims that
/// the record has expired, the record is rejected without storing its version, so that another peer can still supply
/// it.
fn counted_age_ms(age_ms: u32, ttl_ms: u32) -> Result<u64, Refusal> {
    let ttl_ms = u64::from(ttl_ms).min(MAX_TTL_MS);
    let age_ms = u64::from(age_ms);
    if age_ms >= ttl_ms { Err(Refusal::Stale) } else { Ok(age_ms.min(ttl_ms / 2)) }
}

/// Returns the unexpired records in `held`, up to `budget` bytes in total.
fn within<'a>(now: Mono, held: impl Iterator<Item = &'a Held>, budget: usize) -> Vec<Aged> {
    let mut left = budget;
    let mut records = Vec::new();
    for held in held {
        let Some(envelope) = &held.envelope else { continue };
        let Some(rest) = left.checked_sub(envelope.body.0.len() + ENVELOPE_OVERHEAD) else { break };
        left = rest;
        let age_ms = u32::try_from(now.ms_since(held.written)).unwrap_or(u32::MAX);
        records.push(Aged { age_ms, envelope: envelope.clone() });
    }
    records
}

#[cfg(test)]
mod tests;
