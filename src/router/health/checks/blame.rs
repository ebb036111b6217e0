//! Finds the smallest set of faulty endpoints and pairs (*culprits*) that explains the convicted cases, and excludes
//! them. A culprit is excluded even if it is the last endpoint, because a client can retry after an error, but cannot
//! recognise a wrong answer.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use seam_engines::copy_prompt::PromptKind;

use super::check::{CheckMode, CheckTarget};
use super::results::NotExcluded;
use super::state::{Blame, Case, Checker, Checks, Conviction, Culprit, PassRate};
use crate::engines::{EndpointId, Engine, Target};

impl<C: Deref<Target = Checks>> Checker<'_, C> {
    /// Derives the culprits, the exclusions and the findings from the cases.
    pub(super) fn assign_blame(&mut self)
    where
        C: DerefMut,
    {
        let mut excluded = BTreeSet::new();
        let mut blames = Vec::new();
        for (conviction, culprit) in self.find_culprits() {
            if self.is_being_narrowed(conviction.subject, culprit) {
                continue;
            }
            let not_excluded = self.obstacle(conviction, culprit);
            if not_excluded.is_none() {
                excluded.insert(culprit);
            }
            blames.push(Blame { conviction, culprit, not_excluded });
        }

        self.checks.verdicts.excluded = excluded;
        self.checks.culprits = blames.iter().map(|blame| blame.culprit).collect();
        self.update_findings(&blames);
    }

    /// Whether open cases may still show that one rank is at fault, and not the whole pair.
    fn is_being_narrowed(&self, subject: CheckTarget, culprit: Culprit) -> bool {
        let has_ranks = |id: &EndpointId| self.engines.by_id(id.engine).is_some_and(|it| it.endpoints.len() > 1);
        let is_open = |(&(other, kind), case): (&(CheckTarget, PromptKind), &Case)| {
            let is_neighbour = other.prefill == subject.prefill || other.target == subject.target;
            is_neighbour && case.conviction.is_none() && self.checks.is_followed_up(other, kind)
        };
        matches!(culprit, Culprit::Pair(..))
            && !self.checks.culprits.contains(&culprit)
            && subject.endpoints().any(has_ranks)
            && self.checks.cases.iter().any(is_open)
    }

    /// Finds the culprits by a greedy set cover, and returns them in order of conviction. Each comes with its first
    /// conviction, preferably one for a kind of prompt that the model passes reliably.
    pub(super) fn find_culprits(&self) -> Vec<(Conviction, Culprit)> {
        let convictions = self.checks.cases.iter().filter_map(|(&(subject, kind), case)| {
            case.conviction.map(|(at, last_pass)| Conviction { at, last_pass, subject, kind })
        });
        let mut open = Vec::from_iter(convictions);
        let mut found = Vec::new();
        open.sort_unstable();
        while let Some(culprit) = self.best_explanation(&open) {
            let explained = open.iter().filter(|it| culprit.explains(it.subject));
            found.extend(explained.min_by_key(|it| !self.rate_of(**it).is_reliable()).map(|first| (*first, culprit)));
            open.retain(|it| !culprit.explains(it.subject));
        }
        found.sort_unstable();
        found
    }

    fn best_explanation(&self, open: &[Conviction]) -> Option<Culprit> {
        if let Some(alone) = open.iter().find(|it| it.subject.prefill.is_none()) {
            return Some(Culprit::Endpoint(alone.subject.target));
        }
        let mut sides = BTreeMap::<(EndpointId, bool), Vec<(EndpointId, &Conviction)>>::new();
        for (from, it) in open.iter().filter_map(|it| Some((it.subject.prefill?, it))) {
            sides.entry((from, true)).or_default().push((it.subject.target, it));
            sides.entry((it.subject.target, false)).or_default().push((from, it));
        }
        let guilty = sides.iter().filter(|(side, failed)| self.is_guilty(**side, failed));
        match guilty.max_by_key(|(_, failed)| failed.len()) {
            Some(((id, true), _)) => Some(Culprit::Sender(*id)),
            Some(((id, false), _)) => Some(Culprit::Receiver(*id)),
            None => {
                open.first().and_then(|it| Some(Culprit::Pair(it.subject.prefill?.engine, it.subject.target.engine)))
            }
        }
    }

    /// Whether one side of an endpoint's KV transfers is at fault: the sending side if `is_prefill` is set, and
    /// otherwise the receiving side. `failed` lists the partners with which the endpoint has failed checks.
    fn is_guilty(&self, (id, is_prefill): (EndpointId, bool), failed: &[(EndpointId, &Conviction)]) -> bool {
        let Some(engine) = self.engines.by_id(id.engine) else { return false };
        let passed_at = |id, is_prefill, it: &Conviction| {
            if is_prefill { self.checks.of(id).sent_at[it.kind] } else { self.checks.of(id).received_at[it.kind] }
        };
        let has_passed = |(_, it): &(_, &Conviction)| passed_at(id, is_prefill, it) > it.at;
        if self.checks.culprits.contains(&if is_prefill { Culprit::Sender(id) } else { Culprit::Receiver(id) }) {
            // After a side recovers, its cases close one at a time. Keep blaming the side meanwhile, so that the
            // remaining cases are not mistaken for faulty pairs.
            let has_failed_since = |it: &Conviction| {
                let case = self.checks.cases.get(&(it.subject, it.kind));
                case.is_some_and(|case| case.passes == 0 && case.checked_at > passed_at(id, is_prefill, it))
            };
            return !failed.iter().any(|it| has_passed(it) && has_failed_since(it.1));
        }
        let failed = Vec::from_iter(failed.iter().filter(|it| !has_passed(it)));
        let Some((first, _)) = failed.first() else { return false };
        let is_partner = |it: &&Engine| if is_prefill { engine.sends_to(it) } else { it.sends_to(engine) };
        let partners = Vec::from_iter(self.engines.iter().filter(is_partner));
        // Check whether a partner has since passed with another engine. If one has, the failures cannot be explained by
        // all the partners being faulty themselves.
        let has_right_partner = failed.iter().any(|(other, it)| passed_at(*other, !is_prefill, it) > it.at);
        let fails_with_all =
            self.check_partners(engine, is_prefill).all(|it| failed.iter().any(|(other, _)| other.engine == it.id));
        match partners[..] {
            // With only one partner engine, a faulty side can be told from a faulty pair only by comparing ranks.
            [only] if only.endpoints.len() == 1 => engine.endpoints.len() > 1,
            [_] => failed.iter().any(|(other, _)| other != first),
            _ => (fails_with_all || has_right_partner) && failed.iter().any(|(other, _)| other.engine != first.engine),
        }
    }

    fn rate_of(&self, Conviction { subject, kind, .. }: Conviction) -> PassRate {
        self.checks.cases.get(&(subject, kind)).map(|case| self.checks.rate(&case.model, kind)).unwrap_or_default()
    }

    /// The reason not to exclude a culprit, if there is one.
    fn obstacle(&self, conviction: Conviction, culprit: Culprit) -> Option<NotExcluded> {
        let mut engines = conviction.subject.endpoints().filter_map(|id| self.engines.by_id(id.engine));
        // Apply hysteresis, so that a pass rate near the threshold does not make a faulty endpoint flap in and out of
        // service.
        let rate = self.rate_of(conviction);
        let is_reliable = rate.is_reliable() || self.checks.verdicts.excludes(culprit) && !rate.is_hopeless();
        if self.checks.mode != CheckMode::Enforce {
            Some(NotExcluded::Observing)
        } else if engines.any(|engine| engine.status.is_balancer) {
            Some(NotExcluded::Balancer)
        } else if !is_reliable {
            Some(NotExcluded::WeakModel)
        } else {
            None
        }
    }

    /// The error message for a request on these endpoints, if one of them or their pair is excluded for wrong output.
    pub(crate) fn wrong_output(&self, prefill: Option<&Target>, target: &Target) -> Option<String> {
        // If the request selected no rank, it may be running on any of them. It is then affected only if all ranks give
        // wrong output.
        let ranks = self.engines.by_id(target.endpoint.engine)?.ranks().map(|(id, _)| id);
        let mut culprits = ranks.filter(|id| *id == target.endpoint || target.rank.is_none()).map(|id| {
            let subject = CheckTarget { prefill: prefill.map(|it| it.endpoint), target: id };
            Culprit::all_of(subject).find(|it| self.checks.verdicts.excluded.contains(it))
        });
        let culprit = culprits.next()??;
        if culprits.any(|other| other.is_none()) {
            return None;
        }
        let name = |id| self.engines.by_id(id).map_or("", |engine| engine.contact.name.as_str());
        Some(match culprit {
            Culprit::Endpoint(id) | Culprit::Sender(id) | Culprit::Receiver(id) => {
                format!("the output check found that {} gives wrong output", name(id.engine))
            }
            Culprit::Pair(from, to) => {
                format!(
                    "the output check found that KV transfers from {} to {} give wrong output",
                    name(from),
                    name(to)
                )
            }
        })
    }
}
