//! Keeps the recent late transfers, and derives the state of each part from them.
//!
//! ```text
//!          a fault has a probability of 5 %            its odds reach 1,000 to 1 or more, and engines confirm it
//! CLEAR ─────────────────────────────────▶ SUSPECT ───────────────────────────────────────────────▶ GRAY
//!   ▲ ◀── below 5 %, or none late for 60 s ───┘                                                       │
//!   └──────────────────────── timely transfers bring the probability below 5 % ───────────────────────┘
//! ```
//!
//! A timely transfer only increments counters, and only for parts that a late transfer has crossed. Memory and work are
//! therefore bounded by the number of late transfers, however many pairs there are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::blame::{Attribution, Candidate, apportion};
use super::cusum::Event;
use super::harm::Harm;
use super::reach::Reach;
use super::suspect::{PathCondition, Suspect};
use crate::paths::observation::{Late, Severity, Symptom, TransferId};
use crate::paths::part::{Pair, Part, Path};
use crate::paths::scales::{LARGE_TOKENS, MEMORY, MIN_SAMPLES, TEST_TOKENS};

#[cfg(test)]
mod tests;

const SUSPECT_PROBABILITY: f64 = 0.05;
/// The odds at which a steady fault makes its part gray, and is reported as a finding.
const FINDING_ODDS: f64 = 1_000.0;
/// A suspect is cleared this long after its last late transfer. Traffic avoids suspects, so the evidence to clear one
/// might otherwise never arrive.
const SUSPECT_FOR: Duration = Duration::from_secs(60);
/// The longest stall that counts as one event, however many transfers it delays.
const ONE_STALL: Duration = Duration::from_secs(2);
/// The fleet's noise is measured over this many transfers.
const NOISE_WINDOW: u64 = 1_000;
/// The maximum number of late transfers that are kept for one gray part.
const MAX_OF_PART: usize = 32;
/// The maximum number of late transfers that are kept in total.
const MAX_LATE: usize = 512;
/// A fabric fault is assumed to affect all pairs once this many transfers in a row have been late.
const LATE_EVERYWHERE: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Cause {
    Unknown,
    Fault(Part),
    /// This part caused the delay, but has since recovered. The transfer counts as evidence again only if the part has
    /// a similar delay.
    Repaired(Part),
}

/// How the transfers of one rank of a multi-rank engine have fared since a fault began. The variants are ordered from
/// worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RankOutlook {
    Late,
    Unknown,
    Timely,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    id: TransferId,
    path: Path,
    began: Mono,
    late: Late,
    cause: Cause,
    /// The number of earlier transfers that the same stall may have delayed.
    stalled_with: u32,
    /// The start of the stall that delayed this transfer. It is later than `began` if the transfer was still blocked
    /// after an earlier transfer's stall had ended.
    stalled_at: Mono,
    /// The total number of transfers when this entry was added.
    transfers: u64,
    /// For each part of the path, the number of timely transfers when this entry was added.
    timely: Vec<u64>,
    /// The partly faulty engines whose faults cannot explain this transfer, because it used one of their ranks that
    /// seemed unaffected. The blame then moves to the path's other end, which is how a bad sender is told from a bad
    /// receiver.
    spared_by: Vec<Part>,
}

/// Counts a part's timely transfers. Only those that could have revealed the part's fault are counted.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Tally {
    timely: u64,
    /// The timely transfers on pairs without a late one, since the last time that such a pair was late.
    timely_on_other_pairs: u64,
    /// See [`Late::revealing_tokens`].
    revealing_tokens: u64,
    last_late: Mono,
    /// Which sections the fault affects. Empty unless the part is the fabric or an engine.
    reach: Reach,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Evidence {
    /// The late transfers, oldest first.
    entries: Vec<Entry>,
    tallies: BTreeMap<Part, Tally>,
    transfers: u64,
    /// The result of the last `update`.
    pub(super) suspects: BTreeMap<Part, Suspect>,
    /// The number of late transfers that were dropped early for lack of space.
    pub(super) dropped: u64,
    /// The models with a decode rank that loses fetches, and that may run in lockstep with other ranks.
    #[serde(default)]
    pub(super) recomputing_models: BTreeSet<u64>,
}

impl Entry {
    fn seen_at(&self) -> Mono {
        self.began.plus(self.late.took)
    }

    /// Returns the section (pair or rank) of `part` that this late transfer counts against. If the transfer's rank
    /// seemed unaffected, the delay must be confirmed to count. An unconfirmed delay may have another cause: after a
    /// failed fetch, an engine recomputes the prompt, which delays healthy transfers too.
    fn late_section(&self, part: Part) -> Option<Part> {
        if self.late.is_confirmed || !self.spared_by.contains(&part) { part.section_on(self.path) } else { None }
    }

    fn add_to_reach(&self, tallies: &mut BTreeMap<Part, Tally>) {
        for part in self.path.parts() {
            if let Some((tally, section)) = tallies.get_mut(&part).zip(self.late_section(part)) {
                tally.reach.add_late(section, self.began, self.id);
            }
        }
    }
}

impl Evidence {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn condition(&self, part: Part) -> PathCondition {
        self.suspects.get(&part).map_or(PathCondition::Clear, |suspect| suspect.condition)
    }

    pub(super) fn add_timely(&mut self, path: Path, began: Mono, tokens: u64) {
        self.transfers += 1;
        if self.tallies.is_empty() {
            return;
        }
        let is_other_pair = !self.tallies.contains_key(&Part::Pair(path.pair()));
        for part in path.parts() {
            let Some(tally) = self.tallies.get_mut(&part) else { continue };
            let is_large = tokens >= tally.revealing_tokens.min(TEST_TOKENS.1) * 3 / 4;
            // A small transfer may be timely despite the fault, so normally only large ones count. Once the last late
            // transfer is old, count small ones too, because they may be the only evidence available.
            let counts_from = if is_large { tally.last_late } else { tally.last_late.plus(SUSPECT_FOR) };
            let mut counts = began >= counts_from;
            if let Some(section) = part.section_on(path) {
                counts &= !self.suspects.get(&part).is_some_and(|suspect| tally.reach.spares(part, suspect, section));
                if is_large {
                    tally.reach.add_timely(section, began);
                }
            }
            tally.timely += u64::from(counts);
            tally.timely_on_other_pairs += u64::from(is_large && is_other_pair);
        }
    }

    /// Whether the section's most recent transfer was late; `None` if it has had no transfer since the part's fault
    /// began.
    pub(super) fn is_section_late(&self, part: Part, section: Part) -> Option<bool> {
        self.tallies.get(&part)?.reach.is_late(section, self.suspects.get(&part)?.since)
    }

    pub(super) fn rank_outlook(&self, engine: Part, rank: Part, since: Mono) -> RankOutlook {
        let Some(Tally { reach, .. }) = self.tallies.get(&engine) else { return RankOutlook::Unknown };
        let Some(timely_at) = reach.timely_since(rank, since) else {
            return if reach.is_late(rank, since) == Some(true) { RankOutlook::Late } else { RankOutlook::Unknown };
        };
        // Require two late transfers, because a single one may be noise or the fault of the other end.
        let late = self.entries.iter().filter(|it| it.began >= timely_at && it.path.crosses(rank));
        if late.count() > 1 { RankOutlook::Late } else { RankOutlook::Timely }
    }

    /// Whether `part` is a partly faulty engine in which this path's rank seems unaffected, because the rank's most
    /// recent transfer was timely.
    fn has_spared(&self, part: Part, path: Path) -> bool {
        let is_partial = !part.is_fabric() && self.suspects.get(&part).is_some_and(|it| it.is_partial);
        is_partial && part.section_on(path).is_some_and(|rank| self.is_section_late(part, rank) == Some(false))
    }

    pub(super) fn last_late(&self, pair: Pair) -> Option<Mono> {
        self.entries.iter().filter(|it| it.path.pair() == pair).map(|it| it.began).max()
    }

    pub(super) fn add_late(&mut self, id: TransferId, path: Path, began: Mono, late: Late) {
        // A failure may be reported twice: once from the transfer's own polls, and once by the group test.
        if self.entries.iter().any(|it| it.id == id) {
            return self.revise(id, late);
        }
        if self.entries.len() >= MAX_LATE {
            let unexplained = self.entries.iter().position(|it| !matches!(it.cause, Cause::Fault(_)));
            self.entries.remove(unexplained.filter(|at| *at < MAX_LATE / 2).unwrap_or(0));
            self.dropped += 1;
        }
        let stall = self.entries.iter().skip_while(|it| !self.may_have_stalled(it, path, began));
        let stalled_with = stall.filter(|it| it.path.shares_nic_with(path)).count() as u32;
        let spared_by = path.parts().filter(|part| self.has_spared(*part, path)).collect();
        let is_other_pair = !self.tallies.contains_key(&Part::Pair(path.pair()));
        let count = |part: Part| {
            let new = Tally {
                timely: 0,
                timely_on_other_pairs: 0,
                revealing_tokens: late.revealing_tokens(),
                last_late: began,
                reach: Reach::default(),
            };
            let tally = self.tallies.entry(part).or_insert(new);
            tally.last_late = tally.last_late.max(began);
            if is_other_pair {
                tally.timely_on_other_pairs = 0;
            }
            tally.timely
        };
        let timely = path.parts().map(count).collect();
        self.transfers += 1;
        let cause = Cause::Unknown;
        let transfers = self.transfers;
        let entry =
            Entry { id, path, began, late, cause, stalled_with, stalled_at: began, transfers, timely, spared_by };
        entry.add_to_reach(&mut self.tallies);
        self.entries.push(entry);
    }

    /// Whether the stall that delayed `first` could also delay a transfer on `path` at time `at`. A shared NIC that has
    /// since carried a timely transfer is not stalled.
    fn may_have_stalled(&self, first: &Entry, path: Path, at: Mono) -> bool {
        let has_ended =
            first.late.symptom != Symptom::Overdue && first.late.symptom != Symptom::Hanging && first.seen_at() <= at;
        let has_stalled = |(part, then): (Part, &u64)| {
            let is_shared = part.side().is_some_and(|side| path.end(side) == first.path.end(side));
            is_shared && self.tallies.get(&part).is_some_and(|tally| tally.timely == *then)
        };
        first.stalled_with == 0
            && !has_ended
            && at < first.stalled_at.plus(ONE_STALL)
            && (first.path == path || first.path.parts().zip(&first.timely).any(has_stalled))
    }

    /// Replaces the figures of a late transfer, if it is still kept.
    pub(super) fn revise(&mut self, id: TransferId, late: Late) {
        let Some(known) = self.entries.iter().rfind(|it| it.id == id) else { return };
        // The path must still have been blocked at this time, or the transfer would have ended by now.
        let blocked_at = known.began.plus(late.took.saturating_sub(late.limit));
        let has_outlasted =
            known.stalled_with > 0 && !self.entries.iter().any(|it| self.may_have_stalled(it, known.path, blocked_at));
        if let Some(entry) = self.entries.iter_mut().rfind(|it| it.id == id) {
            entry.late = late;
            if !entry.spared_by.is_empty() {
                entry.add_to_reach(&mut self.tallies);
            }
            if has_outlasted {
                entry.stalled_with = 0;
                entry.stalled_at = blocked_at;
            }
        }
    }

    pub(super) fn withdraw(&mut self, id: TransferId) {
        let Some(at) = self.entries.iter().rposition(|it| it.id == id) else { return };
        let path = self.entries.remove(at).path;
        for part in path.parts() {
            if let Some((tally, section)) = self.tallies.get_mut(&part).zip(part.section_on(path)) {
                tally.reach.withdraw(section, id);
                let earlier =
                    self.entries.iter().rfind(|it| it.path.crosses(part) && it.late_section(part) == Some(section));
                earlier.into_iter().for_each(|it| tally.reach.add_late(section, it.began, it.id));
            }
        }
    }

    pub(super) fn retain_paths(&mut self, exists: impl Fn(Path) -> bool) {
        self.entries.retain(|it| exists(it.path));
        for suspect in self.suspects.values_mut() {
            suspect.confirmed_paths.retain(|path| exists(*path));
        }
    }

    /// The late transfers that were in flight at some time after `at`.
    pub(super) fn late_after(&self, at: Mono) -> impl Iterator<Item = (TransferId, Path, Late)> {
        self.entries.iter().filter(move |it| it.seen_at() > at).map(|it| (it.id, it.path, it.late))
    }

    /// Judges all parts again.
    pub(super) fn update(&mut self, now: Mono) {
        self.entries.retain(|it| matches!(it.cause, Cause::Fault(_)) || now.since(it.seen_at()) < MEMORY);
        let settled = self.settled_hosts();
        let attributions = apportion(&self.candidates(&settled), self.entries.len());
        for entry in self.entries.iter_mut().filter(|it| matches!(it.cause, Cause::Fault(_))) {
            entry.cause = Cause::Unknown;
        }
        let mut judged = Vec::from_iter(
            attributions
                .into_iter()
                .map(|(part, it)| (part, self.suspect(now, part, &it, settled.contains_key(&part)), it)),
        );
        self.keep_gray_without_successor(&mut judged);
        // Timely transfers on an unaffected rank make its engine's pairs look repaired. They say nothing about the
        // faulty ranks, so do not mark those ranks' late transfers as repaired.
        let of_other_ranks =
            judged.iter().filter(|(part, it, _)| !part.is_fabric() && it.as_ref().is_some_and(|it| it.is_partial));
        let unrepaired = BTreeSet::from_iter(of_other_ranks.flat_map(|(.., it)| &it.claim.events).map(|(at, _)| *at));
        let mut suspects = BTreeMap::new();
        let mut obsolete = BTreeSet::new();
        for (part, suspect, attribution) in judged {
            let outcome = match suspect.as_ref().map(|it| it.condition) {
                Some(PathCondition::Gray) => Some((Cause::Fault(part), MAX_OF_PART)),
                None if self.condition(part) == PathCondition::Gray && !attribution.is_runner_up => {
                    Some((Cause::Repaired(part), 2))
                }
                Some(_) | None => None,
            };
            if let Some((cause, kept)) = outcome {
                let newest_first = attribution.claim.events.iter().rev().map(|(at, _)| *at);
                let newest_first = newest_first.filter(|at| cause == Cause::Fault(part) || !unrepaired.contains(at));
                obsolete.extend(newest_first.clone().skip(kept));
                for at in newest_first {
                    self.entries.get_mut(at).into_iter().for_each(|entry| entry.cause = cause);
                }
            }
            if let Some((suspect, tally)) = suspect.zip(self.tallies.get_mut(&part)) {
                tally.revealing_tokens = suspect.revealing_tokens;
                suspects.insert(part, suspect);
            }
        }
        obsolete.into_iter().rev().for_each(|at| _ = self.entries.remove(at));
        self.suspects = suspects;
    }

    /// Keeps a part gray if other parts now explain its lasting fault better, but none of them has enough evidence of
    /// its own yet. The fault would otherwise have no finding while its blame moves.
    fn keep_gray_without_successor(&self, judged: &mut [(Part, Option<Suspect>, Attribution)]) {
        let mut explained = BTreeSet::new();
        for (_, suspect, attribution) in judged.iter() {
            if suspect.as_ref().is_some_and(|it| it.condition == PathCondition::Gray) {
                explained.extend(attribution.claim.events.iter().map(|(at, _)| *at));
            }
        }
        for (part, suspect, Attribution { claim, is_runner_up, .. }) in judged {
            let has_successor = claim.events.iter().any(|(at, _)| explained.contains(at));
            let is_lasting = claim.estimate.lasts > SUSPECT_PROBABILITY;
            if self.condition(*part) == PathCondition::Gray && *is_runner_up && is_lasting && !has_successor {
                let timely = self.tallies.get(part).map_or(0, |tally| tally.timely);
                let timely_since = claim.events.last().map_or(0, |(_, event)| timely.saturating_sub(event.timely));
                *suspect = self.suspects.get(part).map(|known| Suspect { timely_since, ..known.clone() });
            }
        }
    }

    /// The most likely suspect, provided that enough traffic bypasses it to measure the noise from that traffic alone.
    fn main_suspect(&self) -> Option<Part> {
        let suspects = self.suspects.iter().filter(|(_, it)| it.condition == PathCondition::Suspect);
        let (part, suspect) = suspects.max_by(|(_, a), (_, b)| a.probability.total_cmp(&b.probability))?;
        let first = self.entries.iter().find(|it| it.began == suspect.since && it.path.crosses(*part))?;
        let (_, then) = first.path.parts().zip(&first.timely).find(|(own, _)| own == part)?;
        let carried = self.tallies.get(part)?.timely - then + suspect.paths.len() as u64;
        if 3 * carried <= 2 * (self.transfers - first.transfers) { Some(*part) } else { None }
    }

    /// The recent stalls that no gray part explains.
    fn recent_noise(&self) -> impl Iterator<Item = &Entry> + Clone {
        let recent = self.entries.iter().rev().take_while(|it| self.transfers - it.transfers < NOISE_WINDOW);
        recent.filter(|it| it.cause == Cause::Unknown && it.stalled_with == 0)
    }

    /// The probability that noise makes a transfer this late, relative to the chance that a fault does.
    fn noise(&self, severity: Severity, main_suspect: Option<Part>) -> f64 {
        let recent = self.recent_noise().filter(|it| it.late.severity() == severity);
        // A new fault's own transfers must not raise the noise estimate, which would hide the fault. So leave three
        // late transfers out of the count. Also cap the count at three times the number of late transfers that did not
        // cross the main suspect.
        let elsewhere = recent.clone().filter(|it| main_suspect.is_none_or(|part| !it.path.crosses(part)));
        let count = recent.count().saturating_sub(3).min(3 * elsewhere.count());
        let prior = match severity {
            Severity::Slight => 3.0,
            Severity::Clear => 0.75,
            Severity::Extreme => 0.2,
        };
        let rate = (count as f64 + prior) / (self.transfers.min(NOISE_WINDOW) + NOISE_WINDOW / 4) as f64;
        // About half of a fault's late transfers have any one severity.
        (2.0 * rate).min(0.5)
    }

    /// The gray hosts that delay transfers with several partners, and have not been shown to spare another. Each comes
    /// with the index of its first late transfer. By chance, an intermittent fault of a host has long runs on single
    /// pairs, so those pairs and their other ends must not compete for its transfers.
    fn settled_hosts(&self) -> BTreeMap<Part, usize> {
        let mut settled = BTreeMap::new();
        for (&part, suspect) in self.suspects.iter().filter(|(_, it)| it.condition == PathCondition::Gray) {
            let spared = self.tallies.get(&part).map_or(0, |tally| tally.timely_on_other_pairs);
            let spares_a_partner = (1.0 - suspect.harm.late_share).powf(spared as f64) < 1.0 / FINDING_ODDS;
            let mut lost =
                self.entries.iter().filter(|it| it.path.crosses(part) && it.late.is_lost()).map(|it| it.path.pair());
            let is_losing = lost.next().is_some_and(|first| lost.any(|other| other != first));
            if part.side().is_some()
                && suspect.has_several_pairs()
                && !is_losing
                && !spares_a_partner
                && let Some(first) = self.entries.iter().position(|it| it.cause == Cause::Fault(part))
            {
                settled.insert(part, first);
            }
        }
        settled
    }

    /// The parts that are recovering together with a gray part: since its last late transfer, they have been timely at
    /// least as often, and never late. They must not take over its late transfers. A repair makes a steady fault less
    /// likely, so an intermittent fault of these parts would otherwise fit better without any new evidence.
    fn recovering_with(&self, gray: Part) -> Option<Vec<Part>> {
        let last = self.entries.iter().rfind(|it| it.path.crosses(gray))?;
        let late_at = self.tallies.get(&gray)?.last_late;
        let mut timely_since = BTreeMap::new();
        for (part, then) in last.path.parts().zip(&last.timely) {
            if let Some(tally) = self.tallies.get(&part).filter(|tally| tally.last_late <= late_at) {
                timely_since.insert(part, tally.timely - then);
            }
        }
        let of_gray = timely_since.remove(&gray).filter(|timely| *timely > 0)?;
        Some(timely_since.into_iter().filter(|(_, timely)| *timely >= of_gray).map(|(part, _)| part).collect())
    }

    /// Returns the parts that may explain the late transfers. Also drops the tallies that no late transfer needs any
    /// more.
    fn candidates(&mut self, settled: &BTreeMap<Part, usize>) -> Vec<Candidate> {
        let main_suspect = self.main_suspect();
        let [slight, clear, extreme] =
            [Severity::Slight, Severity::Clear, Severity::Extreme].map(|it| self.noise(it, main_suspect));
        let gray = self.suspects.keys().filter(|part| self.condition(**part) == PathCondition::Gray);
        let recovering = BTreeMap::from_iter(gray.filter_map(|part| Some((*part, self.recovering_with(*part)?))));
        let mut of_parts = BTreeMap::<Part, (Vec<(usize, Event)>, bool)>::new();
        for (at, entry) in self.entries.iter().enumerate() {
            let chance = match (entry.stalled_with, entry.late.severity()) {
                (0, Severity::Slight) => slight,
                (0, Severity::Clear) => clear,
                (0, Severity::Extreme) => extreme,
                // Each additional transfer that the same stall delays is weaker evidence.
                (earlier, _) => f64::from(earlier) / f64::from(earlier + 3),
            };
            let is_repaired = matches!(entry.cause, Cause::Repaired(_));
            let host = entry.path.parts().find(|part| settled.contains_key(part));
            for (part, &timely) in entry.path.parts().zip(&entry.timely) {
                let (events, is_unresolved) = of_parts.entry(part).or_default();
                let is_open = match entry.cause {
                    Cause::Unknown => true,
                    Cause::Fault(gray) => recovering.get(&gray).is_none_or(|parts| !parts.contains(&part)),
                    Cause::Repaired(repaired) => repaired == part && self.has_relapsed(part, at),
                };
                if is_open && may_explain(part, entry, host, settled) && !entry.spared_by.contains(&part) {
                    events.push((at, Event { timely, chance }));
                    *is_unresolved = !is_repaired;
                }
            }
        }
        self.tallies.retain(|part, _| of_parts.contains_key(part));
        let open = of_parts.into_iter().filter(|(_, (_, is_unresolved))| *is_unresolved);
        let candidate = |(part, (events, _))| {
            let timely = self.tallies.get(&part)?.timely;
            let is_gray = self.condition(part) == PathCondition::Gray;
            let settled_from = settled.get(&part).copied();
            Some(Candidate { part, events, timely, noise: (slight + clear + extreme) / 2.0, is_gray, settled_from })
        };
        open.filter_map(candidate).collect()
    }

    /// Whether the repaired entry at index `at` was followed by a similar delay on the part. A slight delay is usually
    /// noise, and must not bring back the suspicion of a severe fault. The fabric is exempt, because a healthy sender
    /// would otherwise be blamed for the slight delays that follow its repair.
    fn has_relapsed(&self, part: Part, at: usize) -> bool {
        let Some([repaired, later @ ..]) = self.entries.get(at..) else { return false };
        let was_slight = repaired.late.severity() == Severity::Slight;
        let mut open = later.iter().filter(|it| !matches!(it.cause, Cause::Repaired(_)) && it.path.crosses(part));
        open.any(|it| part.is_fabric() || was_slight || it.late.severity() != Severity::Slight)
    }

    /// Whether the part may only seem faulty because of ranks that run in lockstep. A rank that loses fetches computes
    /// those prompts itself, and all its siblings wait for its steps. The engines' read times include that wait, so
    /// nothing distinguishes it from a slow fabric.
    fn may_be_lockstep(&self, part: Part, harm: Harm) -> bool {
        !harm.is_losing && matches!(part, Part::Fabric { model } if self.recomputing_models.contains(&model))
    }

    fn suspect(&self, now: Mono, part: Part, attribution: &Attribution, is_settled: bool) -> Option<Suspect> {
        let Attribution { probability, ref claim, is_runner_up } = *attribution;
        let Tally { timely, reach, .. } = self.tallies.get(&part)?;
        let timely_after = |(_, event): &(usize, Event)| timely - event.timely;
        let timely_since = timely_after(claim.events.last()?);
        // A late pair is not cleared by testing each of its ends with other partners. So lower the threshold for a pair
        // that has had no timely transfer since. It then becomes suspect sooner, and gets its own test.
        let is_untested_pair = matches!(part, Part::Pair(_)) && timely_since == 0 && !is_runner_up;
        if probability < SUSPECT_PROBABILITY / if is_untested_pair { 4.0 } else { 1.0 } {
            return None;
        }
        let entries = Vec::from_iter(claim.events.iter().filter_map(|(at, _)| self.entries.get(*at)));
        let late_at = entries.iter().map(|it| it.seen_at()).max()?;
        // What looks like an intermittent fault may be a cluster of noise, so require higher odds if unrelated
        // transfers are late too.
        let others = self.recent_noise().filter(|it| entries.iter().all(|own| own.id != it.id)).take(6).count();
        let needed_odds = FINDING_ODDS / claim.estimate.share.powf(others as f64 / 2.0);
        let late = entries.iter().map(|it| &it.late);
        let harm = Harm::of(late.clone(), timely_after(claim.events.first()?));
        let is_found = claim.estimate.log_odds >= needed_odds.ln()
            && probability > 0.5
            && is_confirmed(&entries)
            && !self.may_be_lockstep(part, harm);
        let mut confirmed_paths = Vec::from_iter(entries.iter().filter(|it| it.late.is_confirmed).map(|it| it.path));
        // Remember a settled host's second partner, even if all recent traffic came from the first.
        if is_settled
            && let Some(first) = confirmed_paths.first().map(|it| it.pair())
            && confirmed_paths.iter().all(|it| it.pair() == first)
            && let Some(second) = self.suspects.get(&part)?.confirmed_paths.iter().rfind(|it| it.pair() != first)
        {
            confirmed_paths.insert(0, *second);
        }
        let condition = match self.condition(part) {
            before if !is_runner_up && !confirmed_paths.is_empty() && (is_found || before == PathCondition::Gray) => {
                PathCondition::Gray
            }
            _ if now.since(late_at) < SUSPECT_FOR => PathCondition::Suspect,
            _ => return None,
        };
        let largest = late.clone().map(|it| it.tokens).max()?;
        // Estimate the transfer size that reveals the fault from the large transfers, if there are any. Small ones may
        // have been late only because they queued behind large ones.
        let decisive = late.clone().filter(|it| it.tokens >= LARGE_TOKENS || largest < LARGE_TOKENS);
        let mut sizes = Vec::from_iter(decisive.map(Late::revealing_tokens));
        let middle = (sizes.len() - 1) / 2;
        let first = entries.first()?.began;
        let mut suspect = Suspect {
            condition,
            probability,
            harm,
            if_gray: harm.health(harm.gray_gfs()),
            since: self
                .suspects
                .get(&part)
                .filter(|it| it.condition == PathCondition::Gray)
                .map_or(first, |it| it.since),
            late_at,
            timely_since,
            paths: entries.iter().map(|it| it.path).collect(),
            confirmed_paths,
            // Prefer a failure to a hang as the example. If fetches hang and then fail, the finding would otherwise
            // flip between the two symptoms.
            example: *late.max_by_key(|it| {
                let is_typical = it.is_lost() == harm.is_losing;
                (is_typical, it.is_confirmed, it.symptom == Symptom::Failed, it.symptom != Symptom::Overdue)
            })?,
            revealing_tokens: *sizes.select_nth_unstable(middle).1,
            is_partial: false,
            is_intermittent: false,
        };
        // As hysteresis, a fault that was intermittent counts as steady only once nearly all its transfers are late.
        let was_intermittent =
            self.suspects.get(&part).is_some_and(|it| it.condition == PathCondition::Gray && it.is_intermittent);
        suspect.is_intermittent = !suspect.is_steady() || was_intermittent && harm.late_share < 0.9;
        suspect.is_partial = match part {
            Part::Fabric { .. } => {
                entries.iter().filter(|it| Some(it.began) > reach.timely_at).count() < LATE_EVERYWHERE
            }
            _ => reach.spares_some_rank(part, &suspect),
        };
        Some(suspect)
    }
}

/// Whether `part` competes for a late transfer. `host` is the settled host that the transfer has crossed, if any.
fn may_explain(part: Part, entry: &Entry, host: Option<Part>, settled: &BTreeMap<Part, usize>) -> bool {
    let Some(host) = host else { return true };
    // A lost transfer is another symptom than the host's.
    if entry.late.is_lost() {
        return !settled.contains_key(&part);
    }
    let is_partner = part.side().is_some() && part.side() != host.side();
    settled.contains_key(&part) || !is_partner && !matches!(part, Part::Pair(_))
}

/// Whether at least three transfers were certainly late on their paths, and no single stall explains them.
fn is_confirmed(entries: &[&Entry]) -> bool {
    let open = entries.iter().filter(|it| !matches!(it.cause, Cause::Repaired(_)));
    let starts = open.clone().filter(|it| it.late.is_confirmed).map(|it| it.began);
    let span = starts.clone().max().zip(starts.clone().min()).map(|(last, first)| last.since(first));
    starts.count() >= MIN_SAMPLES && span >= Some(ONE_STALL / 2) && open.filter(|it| it.stalled_with == 0).count() >= 2
}
