//! In the decision records of releases up to 0.8, a candidate's `detail` held the gateway's cost as text, and the class's
//! `latency_sla_ms` held its `transfer_sla` if a gateway's estimates were judged.

use std::sync::Arc;

use crate::{Entry, Header, Said, Turn, Unknown};

const COST: &str = "gateway cost ";

/// Reads the candidates' costs from their text. The limit stays where it is, because a record does not say which of the
/// two it holds.
pub(crate) fn convert(entry: &mut Entry) {
    let (Entry::Turn(Turn { said, .. }) | Entry::Unknown(Unknown { said, .. })) = entry else { return };
    for output in said {
        let Said::Decided(record) = output else { continue };
        for candidate in &mut Arc::make_mut(record).candidates {
            let Some((cost_ms, rest)) = candidate.detail.as_deref().and_then(split_cost) else { continue };
            candidate.gateway_cost_ms = Some(cost_ms);
            // A longer text says that the candidate lost to a cheaper one, as it does today.
            if rest.is_empty() {
                candidate.detail = None;
            }
        }
    }
}

fn split_cost(detail: &str) -> Option<(u32, &str)> {
    let (cost_ms, rest) = detail.strip_prefix(COST)?.split_once(" ms")?;
    Some((cost_ms.parse().ok()?, rest))
}

impl Header {
    /// Puts an output of this build into the form in which the segment's writer stored it, so that a replay can compare
    /// it with the stored bytes.
    #[must_use]
    pub fn in_stored_form(&self, mut output: Said) -> Said {
        let minor = self.build.strip_prefix("0.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
        if let Said::Decided(record) = &mut output
            && minor.is_some_and(|minor| minor <= 8)
        {
            let record = Arc::make_mut(record);
            if let Some(transfer_sla_ms) = record.transfer_sla_ms.take() {
                Arc::make_mut(&mut record.workload).latency_sla_ms = transfer_sla_ms;
            }
            for candidate in &mut record.candidates {
                if let Some(cost_ms) = candidate.gateway_cost_ms.take() {
                    candidate.detail.get_or_insert_with(|| format!("{COST}{cost_ms} ms").into());
                }
            }
        }
        output
    }
}
