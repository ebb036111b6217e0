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

#[cfg(test)]
mod tests {
    use seam_cores::policy;

    use crate::{Input, Reader};

    use super::*;

    const JOURNAL: &[u8] = include_bytes!("../../../tests/data/journal-2743c37/p0-1799153936828-000000.journal");

    #[test]
    fn stored_costs_are_read_into_the_inputs_and_the_records() {
        let mut requests = 0;
        let mut costs_in_records = 0;
        for entry in Reader::open(JOURNAL).unwrap() {
            let Entry::Turn(turn) = entry.unwrap() else { continue };
            if let Input::Policy(policy::Input::Serve { forecast, .. }) = &turn.input {
                assert!(!forecast.as_ref().unwrap().costs().is_empty());
                requests += 1;
            }
            for output in &turn.said {
                let Said::Decided(record) = output else { continue };
                for candidate in &record.candidates {
                    assert!(candidate.detail.as_deref().and_then(split_cost).is_none_or(|(_, rest)| !rest.is_empty()));
                    costs_in_records += usize::from(candidate.gateway_cost_ms.is_some());
                }
            }
        }
        assert!(requests > 0 && costs_in_records > 0, "{requests} {costs_in_records}");
    }
}
