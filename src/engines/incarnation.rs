//! Distinguishes an engine process from a later one at the same address, using `/metrics`, which needs no key.
//!
//! This guards against accidents, such as a pod that inherits an IP address. It is not authentication: anyone who can
//! read the engine's metrics can replay them.

use serde::{Deserialize, Serialize};

use super::{EngineKind, series};

/// The identity of an engine process, as its metrics show it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Incarnation {
    /// A digest of values that are fixed when the process starts, and differ between starts; 0 if it has none.
    pub start: u64,
    /// The number of prompt tokens that the process has served. If there is no `start`, this count reveals a new
    /// process, because a new process counts from zero again.
    pub tokens: u64,
}

impl Incarnation {
    pub fn read(kind: EngineKind, metrics: &str) -> Self {
        let adapter = kind.adapter();
        let start = series::values(metrics, adapter.start_metric).map(f64::to_bits).fold(0, u64::wrapping_add);
        let tokens = if start == 0 { series::values(metrics, adapter.token_counter).sum::<f64>() as u64 } else { 0 };
        Self { start, tokens }
    }

    /// Whether nothing distinguishes this process from another.
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// Whether `later` was read from the same process. Without `start`, this relies on the token counter, which must be
    /// read often enough that a successor cannot catch up in between.
    pub fn is_continued_by(self, later: Self) -> bool {
        !self.is_unknown() && later.start == self.start && later.tokens >= self.tokens
    }

    /// Whether `later` was certainly read from another process.
    pub fn is_replaced_by(self, later: Self) -> bool {
        self.start != 0 && later.start != 0 && self.start != later.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_same(kind: EngineKind, earlier: &str, later: &str) -> bool {
        Incarnation::read(kind, earlier).is_continued_by(Incarnation::read(kind, later))
    }

    #[test]
    fn vllm_is_known_by_the_start_time_of_its_process() {
        let page = |started: &str, tokens: u32| {
            format!(
                "# TYPE process_start_time_seconds gauge\nprocess_start_time_seconds {started}\n\
                 vllm:prompt_tokens_total{{engine=\"0\"}} {tokens}.0\n"
            )
        };
        assert!(is_same(EngineKind::Vllm, &page("1.79792782181e+09", 0), &page("1.79792782181e+09", 9)));
        assert!(!is_same(EngineKind::Vllm, &page("1.79792782181e+09", 0), &page("1.79792782182e+09", 9)));
    }

    #[test]
    fn sglang_is_known_by_the_duration_of_its_startup() {
        let phase =
            |name, seconds| format!("sglang:startup_time_seconds{{model_name=\"m\",phase=\"{name}\"}} {seconds}\n");
        let weights = phase("load_weight", "3.2512");
        let total = phase("scheduler_e2e", "41.0983");
        let first = format!("{weights}{total}");
        assert!(is_same(EngineKind::Sglang, &first, &format!("{total}{weights}")));
        assert!(!is_same(EngineKind::Sglang, &first, &(weights + &phase("scheduler_e2e", "41.0984"))));
    }

    #[test]
    fn an_engine_with_several_api_servers_is_known_by_a_counter_that_does_not_fall() {
        let page = |tokens: u32| {
            format!("vllm:prompt_tokens_total{{engine=\"0\"}} {tokens}\nvllm:prompt_tokens_total{{engine=\"1\"}} 0\n")
        };
        let found = [499, 500, 501].map(|tokens| is_same(EngineKind::Vllm, &page(500), &page(tokens)));
        assert_eq!(found, [false, true, true]);
        assert!(!is_same(EngineKind::Vllm, &page(0), &page(0)), "every new engine has served nothing");
    }

    #[test]
    fn a_page_without_these_series_proves_nothing() {
        let page =
            "# HELP process_start_time_seconds 5\nprocess_start_time_seconds_max 5\nmy_process_start_time_seconds 5";
        assert!(Incarnation::read(EngineKind::Vllm, page).is_unknown());
        assert!(!is_same(EngineKind::Vllm, page, page));
    }
}
