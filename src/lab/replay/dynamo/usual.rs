//! Estimates how long a handover usually takes, given the model and the length of the prompt.

use std::collections::{BTreeMap, VecDeque};

use seam_types::stats::quantile;

use super::requests::{Request, Workers};

/// The number of recent on-time handovers that are kept for comparison. Without them, a fault that slows down all paths
/// would come to look normal.
const REMEMBERED: usize = 1_024;
/// The quantile of handover times that is taken as the usual time. It is low, so that the estimate stays valid even if
/// most of a fleet's paths are slow.
const QUANTILE: f64 = 0.25;
/// The minimum number of handovers from which a usual time is estimated.
const MIN_SAMPLES: usize = 8;
/// The number of handovers that an estimate should be based on. If there are fewer for prompts of a similar length, the
/// handovers with the nearest other lengths are added.
const WANTED_SAMPLES: usize = 32;
/// A handover's fixed overhead, such as the first decode step, expressed as a number of prompt tokens. The prompt
/// length plus this number is called the handover's weight, and the usual time is estimated per unit of weight.
const FIXED_TOKENS: f64 = 1_024.0;

#[derive(Clone, Copy)]
struct Sample {
    worker: u32,
    /// Whether over a quarter of the prompt was cached. If so, the decode worker may have fetched only part of the KV
    /// cache.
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

/// The reference samples that the handovers of one batch are compared with.
pub(super) struct Comparison {
    /// The samples, grouped by model and `is_warm`. Each group is sorted by weight.
    samples: BTreeMap<(u32, bool), Vec<Sample>>,
    /// A cache of the usual rates, in milliseconds per unit of weight, keyed by model and size class.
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
    /// Returns the usual handover time for a prompt of this length, or `None` if the model has had too few handovers.
    /// Partly cached prompts and uncached prompts each have their own usual rate. The slower rate is used, because any
    /// prompt may take as long as an uncached one.
    pub(super) fn usual_ms(&mut self, model: u32, tokens: u64) -> Option<f64> {
        let own_class = class(weight(tokens));
        let rate = self.rates.entry((model, own_class)).or_insert_with(|| {
            let groups = [false, true].into_iter().filter_map(|is_warm| self.samples.get(&(model, is_warm)));
            groups.filter_map(|samples| rate_in(samples, own_class)).max_by(f64::total_cmp)
        });
        Some((*rate)? * weight(tokens))
    }
}

/// Returns the size class of a weight. There are two classes for each doubling of the weight.
fn class(weight: f64) -> u32 {
    (2.0 * libm::log2(weight)) as u32
}

/// Returns the usual rate of a size class. If the class has few samples, the nearest samples of the neighbouring
/// classes are included.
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
