//! Describes the benefit and the latency cost of Seam's choices in a replay. The counts in this text have a wider
//! definition than the similar columns of the table that compares the policies, so the numbers can differ. The text
//! therefore also quotes each column's count, and says which requests that column covers.

use seam_lab::replay::Summary;
use seam_sim::baselines::Policy;

use crate::table::count;

pub(super) fn text(summary: &Summary) -> String {
    let row = summary.policy_metrics.iter().find(|(policy, _)| *policy == Policy::Seam).map(|(_, metrics)| metrics);
    let mut text = String::from("What Seam did, and what it cost:\n");
    text.push_str(&format!(
        "  {} of {} got a healthy pool while another candidate was not healthy{}.\n",
        summary.strict_workloads_protected_by_seam,
        count(summary.strict_requests as usize, "strict request"),
        cost(summary.strict_protected_extra_ms, "pool that Seam admits"),
    ));
    if let Some(row) = row {
        text.push_str(&format!(
            "    The column \"strict protected\" counts the {} for which that candidate was admissible.\n",
            row.strict_protected_count
        ));
    }
    text.push_str(&format!(
        "  {} of {} left the admissible healthy pools to strict work and took a degraded one{}.\n",
        summary.headroom_preserved_by_seam,
        count(summary.tolerant_requests as usize, "tolerant request"),
        cost(summary.headroom_preserved_extra_ms, "of those healthy pools"),
    ));
    if let Some(row) = row {
        text.push_str(&format!(
            "    The column \"headroom preserved\" counts the {} for which a healthy pool was soft saturated.\n",
            row.headroom_preserved_count
        ));
    }
    if summary.no_pool_by_seam > 0 {
        text.push_str(&format!(
            "  {} got no pool, because Seam's rules admitted none of the candidates.\n",
            count(summary.no_pool_by_seam as usize, "request")
        ));
    }
    text
}

/// Formats the cost as extra latency, the only cost that a trace row records.
fn cost(extra_ms: Option<f64>, than: &str) -> String {
    match extra_ms {
        Some(extra_ms) if extra_ms < 0.0 => {
            format!(",\n    {:.2} ms faster on average than the fastest {than}", -extra_ms)
        }
        Some(extra_ms) => format!(",\n    {extra_ms:.2} ms slower on average than the fastest {than}"),
        None => String::new(),
    }
}
