//! Says in words why a path is avoided, for `explain` and for findings.

use std::fmt;

use super::Assessment;
use crate::paths::Paths;
use crate::paths::estimates::{Exposure, PathCondition, Suspect};
use crate::paths::observation::{Late, Reference, Symptom};
use crate::paths::part::{End, Side, pairs_from};

impl fmt::Display for Late {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tokens = self.tokens;
        let took_ms = self.took.as_millis();
        let usual_ms = self.usual.as_millis();
        match self.symptom {
            Symptom::Failed => {
                return write!(f, "the decode engine failed to fetch {tokens} tokens");
            }
            Symptom::Slow => write!(f, "{tokens} tokens took {took_ms} ms")?,
            Symptom::Overdue | Symptom::Hanging => write!(f, "{tokens} tokens took over {took_ms} ms")?,
        }
        match self.reference {
            Reference::Past => write!(f, ", against {usual_ms} ms before"),
            Reference::Peers => write!(f, ", against {usual_ms} ms on other pairs"),
            Reference::Compute => write!(f, ", against {usual_ms} ms to compute them"),
            Reference::None => Ok(()),
        }
    }
}

impl fmt::Display for Suspect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_steady() {
            return self.example.fmt(f);
        }
        write!(f, "one in {:.0} ", (1.0 / self.harm.late_share).max(2.0))?;
        match self.example.symptom {
            Symptom::Failed => f.write_str("fails")?,
            Symptom::Hanging => f.write_str("hangs")?,
            Symptom::Slow | Symptom::Overdue if self.harm.delay.as_secs() == 0 => {
                write!(f, "stalls for about {} ms", self.harm.delay.as_millis().next_multiple_of(10))?;
            }
            Symptom::Slow | Symptom::Overdue => write!(f, "stalls for about {:.1} s", self.harm.delay.as_secs_f64())?,
        }
        write!(f, ": {} of the last {}", self.paths.len(), self.harm.transfers)
    }
}

impl fmt::Display for Exposure<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let condition = if self.condition == PathCondition::Gray { "gray" } else { "suspect" };
        write!(f, "its KV path is {condition}: {}", self.suspect)
    }
}

impl Assessment<'_> {
    /// Why the path is avoided; `None` if it is not.
    pub fn describe(&self) -> Option<String> {
        if let Some(fault) = self.link_fault() {
            return Some(format!("its KV path is gray: the network {}", fault.text));
        }
        let is_off_turn = self.paths.transfers.inquiries.other_turn(self.path).is_some();
        match self.worst() {
            None if is_off_turn => Some("another sender's KV path to it is being tested".to_owned()),
            worst => worst.map(|it| it.to_string()),
        }
    }
}

impl Paths {
    /// Why a prefill engine's paths are avoided.
    pub(crate) fn describe_sender(&self, end: End) -> Option<String> {
        match self.estimates.link_faults().range(pairs_from(end.engine)).next() {
            Some((_, fault)) => Some(format!("its KV path to {} is gray: the network {}", fault.to, fault.text)),
            None => self.estimates.exposures_of_end(Side::Prefill, end).next().map(|it| it.to_string()),
        }
    }
}
