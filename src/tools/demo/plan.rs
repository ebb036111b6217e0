//! Plans a run: derives each request's class, size and duration from the trace and the options. It is deterministic, so
//! the same options give the same plan.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use seam_io::trace::{KvModel, Mix, TraceRequest};
use seam_types::model::PAGE_BYTES;

use super::Options;

/// The largest request of a run becomes this many bytes; the others shrink by the same factor.
pub(crate) const LARGEST_BYTES: u64 = 1024 * 1024;
/// The size of a KV block, as in a paged prefill engine.
pub(crate) const BLOCK_BYTES: u64 = 256 * 1024;
/// Requests whose KV caches a prefill arena holds at once.
pub(crate) const SLOTS: usize = 16;
/// One output token takes this long at speedup 1.
pub(crate) const TOKEN_TIME_MS: f64 = 20.0;
/// The target mean utilisation of a decode host's session limit.
const TARGET_LOAD: f64 = 0.60;
/// The extra time for which a session occupies capacity, beyond its own duration. It covers the transfer before the
/// session and the delay until the engine reports the session's end, and does not shrink with the playback speed.
const OVERHEAD_MS: f64 = 250.0;
const SESSIONS: (f64, f64) = (4.0, 256.0);
const MIB: u64 = 1024 * 1024;

/// The classes that the demo's requests have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    Batch,
    Interactive,
    Release,
}

impl Class {
    pub(crate) const ALL: [Self; 3] = [Self::Batch, Self::Interactive, Self::Release];

    /// The class's name.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Batch => "batch",
            Self::Interactive => "interactive",
            Self::Release => "release",
        }
    }

    /// Whether the class needs a healthy path: its built-in effective criticality is at least 0.7.
    pub(crate) fn is_strict(self) -> bool {
        matches!(self, Self::Interactive | Self::Release)
    }

    fn draw(mix: &Mix, rng: &mut ChaCha8Rng) -> Self {
        let drawn = mix.draw(rng);
        let is_drawn = |class: &Self| drawn.is_some_and(|name| name.as_str() == class.as_str());
        Self::ALL.into_iter().find(is_drawn).unwrap_or(Self::Batch)
    }
}

/// One request of the run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Planned {
    /// The send time, relative to the start of the stream.
    pub at: Duration,
    pub class: Class,
    /// The transfer size in bytes, after scaling.
    pub kv_bytes: u64,
    /// The duration of the decode session.
    pub session: Duration,
    /// The index of the prefill host that receives the request.
    pub prefill: usize,
}

/// The schedule and sizing of a whole run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Plan {
    pub requests: Vec<Planned>,
    /// The factor by which real KV sizes are scaled down, at least 1.
    pub shrink: f64,
    /// The largest request's true KV bytes.
    pub(crate) largest_true_bytes: u64,
    pub max_sessions: u32,
    /// The mean number of sessions on one decode host.
    pub(crate) mean_sessions: f64,
    pub token_time_ms: f64,
    pub(crate) slot_bytes: u64,
    pub(crate) prefill_arena_bytes: u64,
    pub(crate) decode_arena_bytes: u64,
}

impl Plan {
    /// Plans the run. `trace` must have at least one request.
    pub(crate) fn new(options: &Options, model: KvModel, trace: &[TraceRequest]) -> Self {
        let largest_true_bytes = trace.iter().map(|request| model.kv_bytes(request.input_tokens)).max().unwrap_or(0);
        let shrink = (largest_true_bytes as f64 / LARGEST_BYTES as f64).max(1.0);
        let token_time_ms = TOKEN_TIME_MS / options.speedup;
        let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
        // The built-in requests use the same seed, so switch to another ChaCha stream to get independent random
        // numbers.
        rng.set_stream(1);
        let mix = Mix::default();
        let requests: Vec<_> = trace
            .iter()
            .enumerate()
            .map(|(index, request)| Planned {
                at: millis(request.arrival_ms / options.speedup),
                class: Class::draw(&mix, &mut rng),
                kv_bytes: shrunk(model.kv_bytes(request.input_tokens), shrink),
                session: millis((request.output_tokens as f64 * token_time_ms).max(1.0)),
                prefill: index % options.prefill.max(1),
            })
            .collect();
        let mean_sessions = mean_sessions(&requests) / options.decode.max(1) as f64;
        let max_sessions = (mean_sessions / TARGET_LOAD).ceil().clamp(SESSIONS.0, SESSIONS.1) as u32;
        let largest = requests.iter().map(|request| request.kv_bytes).max().unwrap_or(PAGE_BYTES);
        let mean = requests.iter().map(|request| request.kv_bytes).sum::<u64>() / (requests.len() as u64).max(1);
        let slot_bytes = largest.next_multiple_of(BLOCK_BYTES);
        let busy = 2 * mean * u64::from(max_sessions);
        Self {
            shrink,
            largest_true_bytes,
            max_sessions,
            mean_sessions,
            token_time_ms,
            slot_bytes,
            prefill_arena_bytes: slot_bytes * SLOTS as u64,
            decode_arena_bytes: busy.clamp(8 * slot_bytes, 256 * MIB).next_multiple_of(MIB),
            requests,
        }
    }

    /// The index of the request at which the path turns gray.
    pub(crate) fn fault_index(&self) -> usize {
        self.requests.len() / 4
    }
}

/// Sessions open at once on average, over all hosts (Little's law).
fn mean_sessions(requests: &[Planned]) -> f64 {
    let Some(last) = requests.last() else { return 0.0 };
    let held_ms: f64 = requests.iter().map(|request| request.session.as_secs_f64() * 1_000.0 + OVERHEAD_MS).sum();
    // Make the stream's duration at least the mean duration of one request, because a shorter stream has no meaningful
    // request rate.
    let span_ms = (last.at.as_secs_f64() * 1_000.0).max(held_ms / requests.len() as f64);
    held_ms / span_ms
}

/// Scales a KV size down by `shrink`, to at least one page and at most [`LARGEST_BYTES`].
fn shrunk(bytes: u64, shrink: f64) -> u64 {
    ((bytes as f64 / shrink) as u64).clamp(PAGE_BYTES, LARGEST_BYTES)
}

/// Converts milliseconds to a duration of at most a day; longer gaps are useless here.
fn millis(ms: f64) -> Duration {
    Duration::try_from_secs_f64(ms / 1_000.0).unwrap_or(Duration::MAX).min(Duration::from_secs(86_400))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(arrival_ms: f64, input_tokens: u64, output_tokens: u64) -> TraceRequest {
        TraceRequest { arrival_ms, input_tokens, output_tokens, prefix_hashes: None }
    }

    fn plan(options: &Options, trace: &[TraceRequest]) -> Plan {
        Plan::new(options, options.model, trace)
    }

    #[test]
    fn the_largest_request_fills_one_mebibyte_and_the_smallest_one_page() {
        let trace = [request(0.0, 64_000, 10), request(10.0, 32_000, 10), request(20.0, 1, 10)];
        let plan = plan(&Options::default(), &trace);
        let sizes: Vec<_> = plan.requests.iter().map(|request| request.kv_bytes).collect();
        assert_eq!(sizes, [LARGEST_BYTES, LARGEST_BYTES / 2, PAGE_BYTES]);
        assert_eq!(plan.largest_true_bytes, 64_000 * 131_072);
        assert_eq!(plan.shrink, 8_000.0);
    }

    #[test]
    fn small_requests_are_not_scaled_up() {
        let plan = plan(&Options::default(), &[request(0.0, 4, 10)]);
        assert_eq!((plan.shrink, plan.requests[0].kv_bytes), (1.0, 4 * 131_072));
    }

    #[test]
    fn speedup_divides_arrivals_and_session_lengths() {
        let options = Options { speedup: 10.0, prefill: 2, ..Options::default() };
        let plan = plan(&options, &[request(0.0, 10, 0), request(5_000.0, 10, 300), request(6_000.0, 10, 300)]);
        assert_eq!(plan.requests[1].at, Duration::from_millis(500));
        assert_eq!(plan.requests[1].session, Duration::from_millis(600));
        assert_eq!(plan.requests[0].session, Duration::from_millis(1));
        assert_eq!(plan.requests.iter().map(|request| request.prefill).collect::<Vec<_>>(), [0, 1, 0]);
    }

    #[test]
    fn sessions_are_chosen_for_sixty_percent_load_within_bounds() {
        // 100 requests arrive each second, and each holds a session for 350 ms. On average, 35 sessions are therefore
        // open at once, or 17.5 on each of the two decode hosts.
        let trace: Vec<_> = (0..1_000).map(|index| request(f64::from(index) * 10.01, 10, 5)).collect();
        let options = Options { speedup: 1.0, decode: 2, ..Options::default() };
        let steady = plan(&options, &trace);
        assert!((steady.mean_sessions - 17.5).abs() < 0.1, "{}", steady.mean_sessions);
        assert_eq!(steady.max_sessions, 30);
        assert_eq!(plan(&options, &trace[..1]).max_sessions, 4);
        let burst: Vec<_> = (0..2_000).map(|_| request(0.0, 10, 5)).collect();
        assert_eq!(plan(&options, &burst).max_sessions, 256);
    }

    #[test]
    fn arenas_hold_the_largest_request_and_stay_bounded() {
        let burst: Vec<_> = (0..2_000).map(|_| request(0.0, 100_000, 5)).collect();
        let plan = plan(&Options::default(), &burst);
        assert_eq!(plan.slot_bytes, LARGEST_BYTES);
        assert_eq!(plan.decode_arena_bytes, 256 * MIB);
        assert_eq!(plan.prefill_arena_bytes, 16 * MIB);
    }

    #[test]
    fn the_class_mix_is_seeded_and_near_its_shares() {
        let trace: Vec<_> = (0..10_000).map(|_| request(0.0, 10, 5)).collect();
        let classes = |seed| {
            let plan = plan(&Options { seed, ..Options::default() }, &trace);
            plan.requests.into_iter().map(|request| request.class).collect::<Vec<_>>()
        };
        assert_eq!(classes(1), classes(1));
        assert_ne!(classes(1), classes(2));
        for (class, share) in [(Class::Batch, 4_500), (Class::Interactive, 4_000), (Class::Release, 1_500)] {
            let found = classes(1).iter().filter(|drawn| **drawn == class).count();
            assert!(found.abs_diff(share) < 200, "{class:?}: {found}");
        }
    }

    #[test]
    fn strict_classes_are_those_of_effective_criticality_seven_tenths() {
        for class in Class::ALL {
            let workload =
                seam_types::model::builtin_workloads().into_iter().find(|w| w.name.as_str() == class.as_str());
            assert_eq!(workload.unwrap().effective_criticality() >= 0.7, class.is_strict(), "{class:?}");
        }
    }
}
