//! What follows where an engine fails a request, or none can serve it.

use std::collections::BTreeSet;

use super::{Again, Failure, Life, NO_PAIR, RETRY_AFTER_S, Step};
use crate::core::Mono;
use crate::gateway::{Chosen, Fleet, Why};
use crate::model::NodeName;

/// Engines that may fail one request, one after the other: it begins anew twice.
const MAX_FAILURES: u32 = 3;

impl Life {
    /// An engine failed it: another way, while there is one.
    pub(super) fn fail(
        &mut self,
        now: Mono,
        fleet: &mut Fleet,
        node: &NodeName,
        prefill: Option<&NodeName>,
        failure: &Failure,
        split: bool,
    ) -> Step {
        if let (Failure::Hidden(words), Some(prefill)) = (failure, prefill) {
            // Neither the decode host nor the request has to do with it.
            self.note(|this| this.failed = Some(words.clone()));
            fleet.hands_over_nothing(now, prefill);
            return self.again(now, fleet, Again::Room { split });
        }
        self.note(|this| this.failed = Some(format!("{node}: {failure}")));
        let is_prefill = split && prefill.is_none();
        let again = match (failure, prefill) {
            // It is asked again once it has had time.
            (Failure::Busy(_), _) => {
                fleet.is_busy(now, node);
                return self.elsewhere(now, fleet, Again::Room { split });
            }
            (Failure::NoKv | Failure::Hidden(_), _) => {
                fleet.hands_over_nothing(now, node);
                Again::Room { split }
            }
            // Nothing goes on from there: one engine says the same.
            (Failure::Absent(_), _) if is_prefill => return self.alone(now, fleet, Why::NoPrefill),
            (Failure::Absent(_), _) => Again::Room { split },
            (Failure::Unable(_), prefill) => {
                fleet.erred(now, node, prefill);
                Again::Retry { split }
            }
            // It has cost nobody anything, so that it takes no turn.
            (Failure::Unreached(_), None) => {
                fleet.failed(now, node);
                Again::Room { split }
            }
            (Failure::Unreached(_) | Failure::Broken(_) | Failure::Lost(_), _) => {
                fleet.failed(now, node);
                Again::Retry { split }
            }
        };
        let is_together = fleet.pairing(node).is_some_and(|pairing| pairing.connector.is_together());
        if let (Failure::Unable(_), Some(prefill), true) = (failure, prefill, is_together) {
            // A decode engine says so too where it cannot reach its prefill engine.
            self.failed_pairs.push((prefill.clone(), node.clone()));
        } else if let Some(failed) = self.failed.get_mut(usize::from(!is_prefill)) {
            failed.insert(node.clone());
        }
        // What an engine does not have was no fault of this request's way.
        self.failures += u32::from(matches!(again, Again::Retry { .. }) || matches!(failure, Failure::Unreached(_)));
        if self.failures >= MAX_FAILURES {
            let message = format!("{MAX_FAILURES} engines failed this request, the last was {node}: {failure}");
            return self.refuse(502, "engines_failed", message, Some(RETRY_AFTER_S));
        }
        self.again(now, fleet, again)
    }

    /// The decode hosts that are not tried again with this prefill host.
    pub(super) fn passed_from(&self, prefill: &NodeName) -> BTreeSet<NodeName> {
        let pairs = self.failed_pairs.iter().filter(|(from, _)| from == prefill);
        pairs.map(|(_, decode)| decode).chain(&self.failed[1]).cloned().collect()
    }

    /// Another decode host for KV that one was to fetch and has not heard of.
    pub(super) fn instead(
        &mut self,
        now: Mono,
        fleet: &mut Fleet,
        prefill: &Chosen,
        node: &NodeName,
        failure: &Failure,
    ) -> Option<Chosen> {
        if !matches!(failure, Failure::Unreached(_))
            || prefill.connector.is_together()
            || self.failures + 1 >= MAX_FAILURES
        {
            return None;
        }
        let mut passed = self.failed[1].clone();
        passed.insert(node.clone());
        let host = fleet.decode(now, &self.ask, &prefill.node, &passed, false)?;
        fleet.failed(now, node);
        self.failures += 1;
        self.failed[1] = passed;
        self.note(|this| this.failed = Some(format!("{node}: {failure}")));
        self.try_anew();
        self.note(|this| {
            (this.prefill, this.prefill_why) = (Some(prefill.node.clone()), "it has computed the prompt".to_owned());
        });
        Some(host)
    }

    pub(super) fn unknown(&mut self, now: Mono, fleet: &Fleet) -> Step {
        let known: Vec<String> = fleet.models().into_iter().take(20).map(|model| model.id).collect();
        match (&self.ask.model, known.is_empty() || fleet.is_new(now)) {
            (Some(model), false) => {
                let message = format!("the model `{model}` does not exist here; known are {}", known.join(", "));
                self.refuse(404, "model_not_found", message, None)
            }
            _ => self.nobody(fleet),
        }
    }

    pub(super) fn nobody(&mut self, fleet: &Fleet) -> Step {
        let troubles = fleet.troubles();
        let troubles = if troubles.is_empty() { troubles } else { format!(" ({troubles})") };
        let message = format!(
            "no engine that could serve this request is up{troubles}: the logs of their agents and `seamctl doctor` say \
             why"
        );
        self.refuse(503, "no_engine", message, Some(RETRY_AFTER_S))
    }

    pub(super) fn not_alone(&mut self, fleet: &Fleet, why: Why) -> Step {
        let cause = match fleet.needs_pair(&self.ask) {
            true => "no engine in SGLang's mode null is up",
            false => "gateway.local is false",
        };
        if self.rules.local && self.failures > 0 {
            let last = self.tries.iter().rev().find_map(|this| this.failed.as_deref()).unwrap_or_default();
            let message = format!("no other pair of engines is left after {last}");
            return self.refuse(502, "engines_failed", message, Some(RETRY_AFTER_S));
        }
        let what = match why {
            Why::CannotSplit if self.rules.local && fleet.knows_alone(&self.ask) => return self.nobody(fleet),
            Why::CannotSplit => {
                let what = self.ask.whole.unwrap_or("it cannot be split");
                let message = format!("this request needs one engine for all of it, since {what}, and {cause}");
                return self.refuse(400, "cannot_split", message, None);
            }
            Why::NoPrefill => "no prefill engine can compute its prompt",
            Why::NoPath if fleet.fetches_nothing(&self.ask) => NO_PAIR,
            Why::NoPath | Why::Short => "no path leads to a decode host with room",
        };
        let message = format!("{what}, and {cause}: no decode engine may do it alone");
        self.refuse(503, "no_way", message, Some(RETRY_AFTER_S))
    }
}
