//! Computes handover statistics for each pair of workers, and statistics for each stage of the time to first token.

use std::collections::BTreeMap;

use seam_findings::series::Histogram;
use seam_router::recorded::{RecordedPaths, Route};

use super::report::{PairFigures, StageFigures, Verdict};
use super::requests::Request;

const MAX_PAIRS: usize = 65_536;
/// The minimum prompt length for computing a time per token. For shorter prompts, fixed overhead dominates the time.
const LARGE_TOKENS: u64 = 1_000;
/// Two workers, or two prompt lengths, are compared only if each has at least this many requests.
const MIN_REQUESTS: u64 = 10;
const STAGES: [&str; 4] = ["queue", "prefill", "handover", "first_token"];

#[derive(Default)]
struct Times {
    histogram: Histogram,
    count: u64,
    sum_ms: f64,
}

impl Times {
    fn add(&mut self, ms: f64) {
        self.histogram.record(ms);
        self.count += 1;
        self.sum_ms += ms;
    }

    /// Returns the quantile, or `None` if there are too few samples for a comparison.
    fn reliable_quantile(&self, share: f64) -> Option<f64> {
        if self.count >= MIN_REQUESTS { self.histogram.quantile(share) } else { None }
    }
}

#[derive(Default)]
struct Pair {
    figures: PairFigures,
    handovers: Histogram,
    per_1000_tokens: Histogram,
}

#[derive(Default)]
pub(super) struct Figures {
    pairs: BTreeMap<(u32, u32), Pair>,
    stages: [Times; STAGES.len()],
    /// Handover times, bucketed by the base-2 logarithm of the number of uncached prompt tokens.
    by_length: BTreeMap<u32, Times>,
    /// Prefill times per 1,000 uncached tokens, keyed by model and prefill worker.
    prefills: BTreeMap<(u32, u32), Times>,
}

impl Figures {
    /// Adds a request to the statistics. Returns `false` if its pair is not counted because the table of pairs is full.
    pub(super) fn add(&mut self, route: Route, request: &Request, verdict: Verdict) -> bool {
        if let Some(handover_ms) = request.handover_ms() {
            let total_ms = request.queue_ms + request.prefill_ms + handover_ms;
            for (times, ms) in self.stages.iter_mut().zip([request.queue_ms, request.prefill_ms, handover_ms, total_ms])
            {
                times.add(ms);
            }
            self.by_length.entry(request.new_tokens.max(1).ilog2()).or_default().add(handover_ms);
        }
        if request.new_tokens >= LARGE_TOKENS {
            let times = self.prefills.entry((route.model, route.from.worker)).or_default();
            times.add(1e3 * request.prefill_ms / request.new_tokens as f64);
        }
        let key = (route.from.worker, route.to.worker);
        if self.pairs.len() >= MAX_PAIRS && !self.pairs.contains_key(&key) {
            return false;
        }
        let pair = self.pairs.entry(key).or_default();
        pair.figures.handovers += 1;
        pair.figures.late += u64::from(verdict == Verdict::Late);
        pair.figures.in_full_worker += u64::from(matches!(verdict, Verdict::FullWorker | Verdict::LostInFullWorker));
        pair.figures.lost += u64::from(verdict == Verdict::Lost);
        if let Some(ms) = request.handover_ms() {
            pair.handovers.record(ms);
            if request.tokens >= LARGE_TOKENS {
                pair.per_1000_tokens.record(1e3 * ms / request.tokens as f64);
            }
        }
        true
    }

    /// Returns the statistics of each pair, sorted by the workers' names.
    pub(super) fn pairs(&self, paths: &RecordedPaths) -> Vec<PairFigures> {
        let mut pairs = Vec::from_iter(self.pairs.iter().map(|((from, to), pair)| PairFigures {
            prefill: paths.worker_name(*from).to_owned(),
            decode: paths.worker_name(*to).to_owned(),
            p50_ms: pair.handovers.quantile(0.5),
            p99_ms: pair.handovers.quantile(0.99),
            p50_ms_per_1000_tokens: pair.per_1000_tokens.quantile(0.5),
            ..pair.figures
        }));
        pairs.sort_by(|a, b| (&a.prefill, &a.decode).cmp(&(&b.prefill, &b.decode)));
        pairs
    }

    pub(super) fn stages(&self) -> Vec<StageFigures> {
        let figures = |(stage, times): (&'static str, &Times)| {
            Some(StageFigures {
                stage,
                p50_ms: times.histogram.quantile(0.5)?,
                p99_ms: times.histogram.quantile(0.99)?,
                mean_ms: times.sum_ms / times.count as f64,
            })
        };
        STAGES.into_iter().zip(&self.stages).filter_map(figures).collect()
    }

    /// Whether long prompts have longer handovers than short prompts. They must, if the handover time includes the KV
    /// transfer. Returns `None` if the prompts are too few, or too similar in length, to tell.
    pub(super) fn do_handovers_grow(&self) -> Option<bool> {
        let quick = self.by_length.iter().filter_map(|(length, times)| Some((length, times.reliable_quantile(0.25)?)));
        let (shortest, short_ms) = quick.clone().next()?;
        let (longest, long_ms) = quick.clone().next_back()?;
        // A handover of less than 1 ms is too short to include a KV transfer and a decode step.
        if long_ms < 1.0 {
            return Some(false);
        }
        if longest - shortest < 2 || 1 << longest < 2 * LARGE_TOKENS {
            return None;
        }
        Some(long_ms >= 1.5 * short_ms)
    }

    /// Finds the prefill workers that take at least twice as long as the fastest worker of their model. Each result
    /// holds the worker, its median time per 1,000 tokens, and the fastest worker's median.
    pub(super) fn slow_prefills(&self) -> Vec<(u32, f64, f64)> {
        let medians = self.prefills.iter().filter_map(|(key, times)| Some((*key, times.reliable_quantile(0.5)?)));
        let mut quickest = BTreeMap::<u32, f64>::new();
        for ((model, _), ms) in medians.clone() {
            quickest.entry(model).and_modify(|least| *least = least.min(ms)).or_insert(ms);
        }
        let compared = medians.filter_map(|((model, worker), ms)| Some((worker, ms, *quickest.get(&model)?)));
        compared.filter(|(_, ms, least)| *ms >= 2.0 * least).collect()
    }
}
