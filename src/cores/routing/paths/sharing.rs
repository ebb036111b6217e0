//! Gateways send each other their samples, and each judges for itself. A gateway sends only its own samples and numbers
//! them, so none counts twice.

use super::baseline;
use super::baseline::{MIN_SAMPLES, OWN_SAMPLES, Reference, Size};
use super::evidence::MEMORY;
use super::part::End;
use super::sample::{Outcome, Sample, SharedEnd, SharedSample};
use crate::cores::routing::fleet::{Fleet, PeerUpdate};

use crate::base::core::Mono;

/// The most samples that wait to be sent, and the most gateways whose samples are taken.
const MAX_SHARED: usize = 1_024;

impl Fleet {
    /// Takes a sample of this gateway's own.
    pub(super) fn publish(&mut self, sample: Sample) {
        let paths = &mut self.paths;
        // A timely transfer matters only after a late one.
        if paths.evidence.len() > 0 || !matches!(sample.outcome, Outcome::Timely { .. }) {
            let outbox = &mut paths.exchange.outbox;
            outbox.push_back((outbox.back().map_or(1, |(last, _)| last + 1), sample));
            if outbox.len() > MAX_SHARED {
                outbox.pop_front();
            }
        }
        if paths.add_sample(sample, sample.began) {
            paths.judge_soon(self.now);
        }
    }

    /// Adds the samples of KV transfers that follow `cursor` to an update, and returns the number that the peer has
    /// missed. `cursor` starts as 0, so a gateway that joins gets the recent past.
    pub fn share_samples(&self, cursor: &mut u64, update: &mut PeerUpdate) -> usize {
        let outbox = &self.paths.exchange.outbox;
        let Some(((first, _), (last, _))) = outbox.front().zip(outbox.back()) else { return 0 };
        let known = std::mem::replace(cursor, *last);
        if known == 0 && self.paths.evidence.suspects.is_empty() {
            // The samples that ended a fault may be those of a third gateway.
            return 0;
        }
        let name = |end: End| {
            let contact = &self.engines.by_id(end.engine)?.contact;
            Some(SharedEnd { engine: contact.name.clone(), process: contact.process, rank: end.rank })
        };
        let new = outbox.iter().skip((known + 1).saturating_sub(*first) as usize);
        for &(sequence, Sample { transfer, path, began, outcome }) in new {
            if let Some((from, to)) = name(path.from).zip(name(path.to)).filter(|_| self.now.since(began) < MEMORY) {
                update.samples.push(SharedSample {
                    sequence,
                    transfer,
                    from,
                    to,
                    age_ms: self.now.ms_since(began),
                    outcome,
                });
            }
        }
        if known == 0 { 0 } else { first.saturating_sub(known + 1) as usize }
    }

    pub(crate) fn adopt_samples(&mut self, shared: &[SharedSample]) {
        let mut is_urgent = false;
        for shared in shared.iter().take(MAX_SHARED) {
            let (taken, gateway) = (&mut self.paths.exchange.taken, shared.transfer.gateway);
            match taken.get(&gateway) {
                Some((last, _)) if shared.sequence <= *last => {}
                None if taken.len() >= MAX_SHARED => self.paths.dropped += 1,
                Some(_) | None => {
                    taken.insert(gateway, (shared.sequence, self.now));
                    is_urgent |= self.adopt(shared).unwrap_or(false);
                }
            }
        }
        if is_urgent {
            self.paths.judge_soon(self.now);
        }
    }

    /// Returns whether the sample may change a state at once; `None` if its engines are not known here.
    fn adopt(&mut self, shared: &SharedSample) -> Option<bool> {
        let &SharedSample { transfer, ref from, ref to, age_ms, mut outcome, .. } = shared;
        if let Outcome::Late(late) | Outcome::Revised(late) = &mut outcome {
            late.took = late.took.min(MEMORY);
        }
        let find = |end: &SharedEnd| {
            let engine = self.engines.named(&end.engine).filter(|engine| engine.contact.process == end.process)?;
            engine.endpoints.get(usize::from(end.rank.unwrap_or(0))).map(|_| engine)
        };
        let path = find(to)?.path_from(find(from)?.end(from.rank), to.rank);
        let has_baseline = self.paths.models.get(&path.model).is_some_and(|it| it.samples.len() >= MIN_SAMPLES);
        let record = self.paths.record_mut(path)?;
        match outcome {
            Outcome::Timely { .. } => self.mark_connected(path),
            // Without a baseline, this gateway would take any test for timely.
            Outcome::Late(late) if !has_baseline && record.samples.len() == 0 && late.reference != Reference::None => {
                let (size, ms) = (Size { tokens: late.tokens, beside_tokens: 0 }, late.usual.as_millis() as u64);
                let usual = baseline::Sample { pair: path.pair(), size, ms };
                (0..MIN_SAMPLES).for_each(|_| record.samples.add(usual, OWN_SAMPLES));
            }
            Outcome::Late(_) | Outcome::Revised(_) | Outcome::Withdrawn => {}
        }
        let began = Mono(self.now.0.saturating_sub(age_ms.saturating_mul(1_000_000)));
        // The other gateway's next test is then due first, so that one gateway's tests serve all.
        Some(self.paths.add_sample(Sample { transfer, path, began, outcome }, self.now))
    }
}
