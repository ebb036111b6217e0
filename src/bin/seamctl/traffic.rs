//! The gateways' traffic as `seamctl top` shows it, with the console's figures and names.

use seam_findings::traffic::{Figures, MeshTraffic};

use crate::table::{numbers, or_dash};

/// Maximum models to list, the busiest first.
const MAX_MODELS: usize = 10;

/// A table of each model's traffic in the last minute; empty if there was none.
pub(crate) fn text(traffic: &MeshTraffic) -> String {
    let mut models: Vec<_> = traffic.models.iter().collect();
    if models.is_empty() {
        return String::new();
    }
    models.sort_by(|(_, one), (_, other)| other.requests_per_s.total_cmp(&one.requests_per_s));
    let row = |(model, it): &(&String, &Figures)| {
        let times = |p50: Option<f64>, p99: Option<f64>| {
            or_dash(p50.zip(p99).map(|(p50, p99)| format!("{p50:.0}, {p99:.0} ms")))
        };
        [
            if model.is_empty() { "(no known model)".to_owned() } else { (*model).clone() },
            format!("{:.2}", it.requests_per_s),
            format!("{:.2}", it.errors_per_s),
            times(it.first_token_p50_ms, it.first_token_p99_ms),
            times(it.per_token_p50_ms, it.per_token_p99_ms),
            or_dash(it.cache_hit_ratio.map(|share| format!("{:.0} %", share * 100.0))),
            it.queued.to_string(),
        ]
    };
    let head = [
        "model, in the\nlast minute",
        "requests\nper second",
        "errors\nper second",
        "first token of a\nstream p50, p99",
        "time per token\np50, p99",
        "cache\nhits",
        "longest\nqueue",
    ];
    numbers(head, models.iter().take(MAX_MODELS).map(row)) + "\n"
}
