//! The time that a handover usually takes, by the model and the length of the prompt.

use std::collections::{BTreeMap, VecDeque};

use super::requests::{Request, Workers};
use crate::base::stats::quantile;

/// The timely handovers that are kept, so that a fault of all paths does not become the usual time.
const REMEMBERED: usize = 1_024;
/// The usual time is this quantile, so most of a fleet's paths may be slow.
const QUANTILE: f64 = 0.25;
/// The least number of handovers that give a usual time, and the number that is taken if there are more.
const MIN_SAMPLES: usize = 8;
const WANTED_SAMPLES: usize = 32;
/// A handover's fixed costs, such as the first step, count like this many tokens.
const FIXED_TOKENS: f64 = 1_024.0;

#[derive(Clone, Copy)]
struct Sample {
    worker: u32,
    /// The prompt was largely cached, so the decode worker may have fetched only a part of it.
    is_warm: bool,
    weight: f64,
    ms: f64,
}

impl Sample {
    fn of(request: &Request) -> Option<Self> {
        let is_warm = 4 * request.new_tokens < 3 * request.tokens;
        Some(Self { worker: request.to.worker, is_warm, weight: weight(request.tokens), ms: request.handover_ms()? })
    }
}

fn weight(tokens: u64) -> f64 {
    tokens as f64 + FIXED_TOKENS
}

#[derive(Default)]
pub(super) struct Usual {
    timely: VecDeque<Sample>,
}

/// The handovers with which those of one batch are compared.
pub(super) struct Comparison {
    /// By model and warmth, in the order of their weights.
    samples: BTreeMap<(u32, bool), Vec<Sample>>,
    /// The milliseconds for each unit of weight, by model and class of weight.
    rates: BTreeMap<(u32, u32), Option<f64>>,
}

impl Usual {
    pub(super) fn remember(&mut self, request: &Request) {
        if self.timely.len() >= REMEMBERED {
            self.timely.pop_front();
        }
        self.timely.extend(Sample::of(request));
    }

    pub(super) fn compare_with(&self, batch: &[Request], workers: &Workers) -> Comparison {
        let mut samples = BTreeMap::<_, Vec<Sample>>::new();
        for sample in self.timely.iter().copied().chain(batch.iter().filter_map(Sample::of)) {
            samples.entry((workers.model_of(sample.worker), sample.is_warm)).or_default().push(sample);
        }
        samples.values_mut().for_each(|samples| samples.sort_by(|a, b| a.weight.total_cmp(&b.weight)));
        Comparison { samples, rates: BTreeMap::new() }
    }
}

impl Comparison {
    /// `None` if the model has had too few handovers. Any prompt may take as long as one that no cache holds.
    pub(super) fn usual_ms(&mut self, model: u32, tokens: u64) -> Option<f64> {
        let own_class = class(weight(tokens));
        let rate = self.rates.entry((model, own_class)).or_insert_with(|| {
            let groups = [false, true].into_iter().filter_map(|is_warm| self.samples.get(&(model, is_warm)));
            groups.filter_map(|samples| rate_in(samples, own_class)).max_by(f64::total_cmp)
        });
        Some((*rate)? * weight(tokens))
    }
}

/// Each doubling has two classes.
fn class(weight: f64) -> u32 {
    (2.0 * libm::log2(weight)) as u32
}

/// The usual rate of a class. One with few samples borrows the nearest of its neighbours'.
fn rate_in(samples: &[Sample], own_class: u32) -> Option<f64> {
    if samples.len() < MIN_SAMPLES {
        return None;
    }
    let first = samples.partition_point(|sample| class(sample.weight) < own_class);
    let end = samples.partition_point(|sample| class(sample.weight) <= own_class);
    let borrowed = WANTED_SAMPLES.saturating_sub(end - first).div_ceil(2);
    let nearest = samples.get(first.saturating_sub(borrowed)..samples.len().min(end + borrowed))?;
    quantile(&mut Vec::from_iter(nearest.iter().map(|sample| sample.ms / sample.weight)), QUANTILE)
}
