//! Who has failed lately, alone or with whom: kept out of the way, and tried again by one request at a time.

use std::collections::BTreeMap;

use crate::core::Mono;
use crate::model::NodeName;

/// A first failure keeps a host out for so long, in milliseconds; each further one for twice as long.
const HOLD_MS: u64 = 1_000;
const MAX_HOLD_MS: u64 = 30_000;
/// So many error answers in a row count against whoever gives them: a single one may be its request's fault.
const ERRORS: u32 = 3;
/// Hosts and pairs that are kept at most; of more the first to be tried again are forgotten.
const MAX_FAILING: usize = 4_096;

/// What can fail.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Who {
    /// An engine, whoever it works with.
    Host(NodeName),
    /// What moves from one engine to another, while both may do well with others.
    Pair {
        /// It computed the prompt.
        prefill: NodeName,
        /// It was to go on.
        decode: NodeName,
    },
}

/// Everybody that has failed and not worked since.
#[derive(Clone, Debug, Default)]
pub(super) struct Breakers(BTreeMap<Who, Failing>);

#[derive(Clone, Copy, Debug)]
struct Failing {
    /// How often it was held.
    times: u32,
    until: Mono,
    /// One request finds out whether it works again.
    is_tried: bool,
    /// Error answers since it worked last.
    errors: u32,
}

impl Breakers {
    /// Whether it is kept out of the way.
    fn is_out(&self, now: Mono, who: &Who) -> bool {
        self.0.get(who).is_some_and(|failing| failing.until > now)
    }

    /// The same of a host. Mostly nobody has failed.
    pub(super) fn is_host_out(&self, now: Mono, node: &NodeName) -> bool {
        !self.0.is_empty() && self.is_out(now, &Who::Host(node.clone()))
    }

    /// The same of a pair.
    pub(super) fn is_pair_out(&self, now: Mono, prefill: &NodeName, decode: &NodeName) -> bool {
        !self.0.is_empty() && self.is_out(now, &Who::Pair { prefill: prefill.clone(), decode: decode.clone() })
    }

    /// A request goes there. If it is the first since a failure, others wait for what becomes of it.
    pub(super) fn tries(&mut self, now: Mono, who: &Who) {
        if let Some(failing) = self.0.get_mut(who).filter(|failing| failing.times > 0) {
            (failing.until, failing.is_tried) = (now.plus_ms(HOLD_MS), true);
        }
    }

    pub(super) fn failed(&mut self, now: Mono, who: Who) {
        if let Who::Pair { prefill, decode } = &who {
            // Of two pairs that share a host, the host is the likelier culprit.
            let held = self.0.iter().filter(|(_, failing)| failing.times > 0).map(|(who, _)| who);
            let others = held.filter_map(|known| match known {
                Who::Pair { prefill: p, decode: d } if p != prefill && d == decode => Some(decode),
                Who::Pair { prefill: p, decode: d } if p == prefill && d != decode => Some(prefill),
                Who::Pair { .. } | Who::Host(_) => None,
            });
            let mut others = others;
            if let Some(shared) = others.next().cloned() {
                self.hold(now, Who::Host(shared));
            }
        }
        self.hold(now, who);
    }

    /// It has answered with an error.
    pub(super) fn erred(&mut self, now: Mono, who: Who) {
        let failing = self.entry(now, who.clone());
        failing.errors = failing.errors.saturating_add(1);
        if failing.errors >= ERRORS {
            self.failed(now, who);
        }
    }

    fn entry(&mut self, now: Mono, who: Who) -> &mut Failing {
        if self.0.len() >= MAX_FAILING && !self.0.contains_key(&who) {
            let first = self.0.iter().min_by_key(|(_, failing)| failing.until).map(|(who, _)| who.clone());
            first.and_then(|first| self.0.remove(&first));
        }
        self.0.entry(who).or_insert(Failing { times: 0, until: now, is_tried: false, errors: 0 })
    }

    fn hold(&mut self, now: Mono, who: Who) {
        let failing = self.entry(now, who);
        let is_tried = std::mem::take(&mut failing.is_tried);
        if failing.until > now && !is_tried {
            // The requests that were there when it failed fail together, and say it once.
            return;
        }
        let hold_ms = (HOLD_MS << failing.times.min(16)).min(MAX_HOLD_MS);
        (failing.times, failing.until) = (failing.times.saturating_add(1), now.plus_ms(hold_ms));
    }

    pub(super) fn worked(&mut self, who: &Who) {
        self.0.remove(who);
    }

    /// Whatever was held against a host is over: it is another process.
    pub(super) fn forget(&mut self, node: &NodeName) {
        self.0.retain(|who, _| match who {
            Who::Host(host) => host != node,
            Who::Pair { prefill, decode } => prefill != node && decode != node,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    fn pair(prefill: &str, decode: &str) -> Who {
        Who::Pair { prefill: node(prefill), decode: node(decode) }
    }

    #[test]
    fn requests_that_fail_together_count_once_and_the_one_that_tries_again_counts() {
        let (mut breakers, who) = (Breakers::default(), Who::Host(node("d0")));
        for _ in 0..30 {
            breakers.failed(Mono(0), who.clone());
        }
        let at = |ms| Mono(0).plus_ms(ms);
        assert!(breakers.is_out(at(999), &who) && !breakers.is_out(at(1_000), &who));
        breakers.tries(at(1_000), &who);
        breakers.failed(at(1_100), who.clone());
        assert!(breakers.is_out(at(3_099), &who) && !breakers.is_out(at(3_100), &who), "for twice as long");
    }

    #[test]
    fn it_is_out_for_longer_each_time_and_tried_by_one_at_a_time() {
        let (mut breakers, who, mut now) = (Breakers::default(), Who::Host(node("d0")), Mono(0));
        for hold_ms in [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
            breakers.failed(now, who.clone());
            assert!(breakers.is_out(now.plus_ms(hold_ms - 1), &who), "{hold_ms}");
            now = now.plus_ms(hold_ms);
            assert!(!breakers.is_out(now, &who), "{hold_ms}");
            breakers.tries(now, &who);
            assert!(breakers.is_out(now, &who), "others wait for what becomes of it");
        }
        breakers.worked(&who);
        assert!(!breakers.is_out(now, &who) && breakers.0.is_empty());
    }

    #[test]
    fn one_bad_request_keeps_nobody_out_and_an_engine_that_errs_again_and_again_is() {
        let (mut breakers, who) = (Breakers::default(), Who::Host(node("d0")));
        for _ in 0..2 {
            breakers.erred(Mono(0), who.clone());
            breakers.tries(Mono(0), &who);
            assert!(!breakers.is_out(Mono(0), &who));
        }
        breakers.worked(&who);
        for is_out in [false, false, true] {
            breakers.erred(Mono(0), who.clone());
            assert_eq!(breakers.is_out(Mono(0), &who), is_out);
        }
    }

    #[test]
    fn two_hosts_that_cannot_reach_each_other_go_on_with_others_until_one_fails_with_more() {
        let mut breakers = Breakers::default();
        breakers.failed(Mono(0), pair("p0", "d0"));
        let out = |breakers: &Breakers, who: &Who| breakers.is_out(Mono(1), who);
        assert!(out(&breakers, &pair("p0", "d0")) && !out(&breakers, &pair("p0", "d1")));
        assert!(!out(&breakers, &Who::Host(node("p0"))) && !out(&breakers, &Who::Host(node("d0"))));
        breakers.failed(Mono(0), pair("p1", "d0"));
        assert!(out(&breakers, &Who::Host(node("d0"))) && !out(&breakers, &Who::Host(node("p0"))));
        breakers.forget(&node("d0"));
        assert!(breakers.0.is_empty());
    }
}
